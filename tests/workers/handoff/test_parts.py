"""How a decode rank splits its loads into parts."""

from collections import deque
from unittest import mock

import pytest

from kvferry.layout import DType, Layout
from kvferry.transfer.exchange.messages import Answer, Send
from kvferry.workers.handoff.credits import BlockCredits
from kvferry.workers.handoff.link import Outbox
from kvferry.workers.handoff.memory import ArenaMemory
from kvferry.workers.handoff.receiver import Demand, Incoming, Receiver

LAYOUT = Layout(16, 2, 8, 128, DType.FLOAT16, 16, 256)  # A block has 1 MiB.


class Rank:
    """A receiver on a virtual clock, whose peer has shown that it can serve parts."""

    def __init__(self):
        self.now = 0.0
        self.fills = deque()
        outbox = Outbox(pytest.fail)
        outbox.switch(mock.Mock(send=self.fills.extend))
        self._run = outbox.serial.run
        self._receiver = Receiver(ArenaMemory(), outbox, LAYOUT, mock.Mock(time=lambda: self.now))
        self.load("greeting", 1)
        self.answer(self.fills.popleft())

    def load(self, name, num_blocks, **fields):
        request = Send(name, num_blocks=num_blocks)
        plan = BlockCredits(range(num_blocks), (("peer:1", request),), 0)
        demand = Demand(request, "peer", num_blocks, **fields)
        self._run(self._receiver.load, Incoming(name, plan, (), None, lambda _: None, demand=demand))

    def answer(self, fill, *reports):
        self._run(self._receiver.handle, Answer(fill.id, reports=reports, allows_offset=True))


def count_blocks(fill):
    return (fill.receive.tokens - fill.receive.cached_tokens) // LAYOUT.block_tokens


def test_load_is_one_request_unless_it_is_long_or_loads_have_recently_competed():
    rank = Rank()

    def count_requests(now, *names, num_blocks=16):
        rank.now = now
        for name in names:
            rank.load(name, num_blocks)
        sizes = []
        while rank.fills:
            fill = rank.fills.popleft()
            sizes.append(count_blocks(fill))
            rank.answer(fill)
        assert sum(sizes) == len(names) * num_blocks
        return len(sizes)

    assert [count_requests(0, "a"), count_requests(0, "b")] == [1, 1]
    assert count_requests(1, "c", "d") > 8
    assert count_requests(2, "e") > 8
    assert count_requests(100, "f") == 1
    assert count_requests(101, "g", num_blocks=64) == 6


@pytest.mark.parametrize("stall_seconds", [0.1, 0.2])
def test_link_stays_full_although_the_rank_runs_only_between_stalls(stall_seconds):
    num_blocks = 4000
    block_seconds = 0.004
    report = mock.Mock(queue_seconds=0, transfer_seconds=1, tail_seconds=1)
    rank = Rank()
    rank.load("rival", 1)
    rank.load("long", num_blocks)
    link = deque()
    free_at = 0.0
    while rank.fills or link:
        for fill in rank.fills:
            free_at = max(free_at, rank.now) + count_blocks(fill) * block_seconds
            link.append((free_at, fill))
        rank.fills.clear()
        rank.now += stall_seconds
        while link and link[0][0] <= rank.now:
            rank.answer(link.popleft()[1], report)
    assert num_blocks * block_seconds / free_at > 0.9


def test_packed_load_takes_its_place_by_its_tokens():
    rank = Rank()
    rank.load("packed", 2, num_tokens=1000)
    assert [request.load_tokens for _, request in rank.fills.pop().sources] == [1000]


def test_lone_load_takes_no_turn_if_it_is_brief_on_the_measured_link_and_loads_have_not_competed():
    rank = Rank()

    def takes_turn(name, num_blocks, seconds):
        rank.load(name, num_blocks)
        fill = rank.fills.popleft()
        rank.now += seconds
        rank.answer(fill, mock.Mock(queue_seconds=0))
        return fill.sources[0][1].load_tokens > 0

    assert takes_turn("unmeasured", 2, 0.001)
    assert takes_turn("long", 16, 0.001)
    assert not takes_turn("brief", 2, 0.001)
    rank.load("first", 2)
    rank.load("second", 2)
    assert [fill.sources[0][1].load_tokens > 0 for fill in rank.fills] == [False, True]
    while rank.fills:
        rank.answer(rank.fills.popleft())
    assert takes_turn("after contention", 2, 0.001)
