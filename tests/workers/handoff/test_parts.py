"""A decode rank splits its loads only while they compete."""

from unittest import mock

import pytest

from kvferry.layout import DType, Layout
from kvferry.transfer.exchange.messages import Answer, Request
from kvferry.workers.handoff.credits import BlockCredits
from kvferry.workers.handoff.link import Outbox
from kvferry.workers.handoff.memory import ArenaMemory
from kvferry.workers.handoff.receiver import Demand, Incoming, Receiver

LAYOUT = Layout(16, 2, 8, 128, DType.FLOAT16, 16, 256)  # A block has 1 MiB.


def test_load_is_one_request_unless_loads_have_recently_competed():
    fills = []
    loop = mock.Mock()
    outbox = Outbox(pytest.fail)
    outbox.switch(mock.Mock(send=fills.extend))
    receiver = Receiver(ArenaMemory(), outbox, LAYOUT, loop)

    def count_requests(now, *names):
        loop.time.return_value = now
        fills.clear()
        for name in names:
            request = Request(name, num_blocks=64)
            plan = BlockCredits(range(64), (("peer:1", request),), 0)
            outbox.serial.run(receiver.load, Incoming(name, plan, (), None, lambda _: None, demand=Demand(request, "peer", 64)))
        for fill in fills:
            outbox.serial.run(receiver.handle, Answer(fill.id, allows_offset=True))
        assert sum(fill.receive.tokens - fill.receive.cached_tokens for fill in fills) == len(names) * 64 * 16
        return len(fills)

    assert [count_requests(0, "a"), count_requests(0, "b")] == [1, 1]
    assert count_requests(1, "c", "d") > 10
    assert count_requests(2, "e") > 10
    assert count_requests(100, "f") == 1
