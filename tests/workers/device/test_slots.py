"""Staging leases under random schedules."""

import random
from unittest import mock

import pytest

from kvferry.errors import OverloadedError
from kvferry.layout import DType, Layout
from kvferry.transfer.exchange.messages import Send
from kvferry.workers.device.base import HostDevice
from kvferry.workers.device.copier import Copier
from kvferry.workers.device.slots import Purpose, SlotTable
from kvferry.workers.handoff.credits import BlockCredits
from kvferry.workers.handoff.link import Outbox
from kvferry.workers.handoff.memory import StagedMemory
from kvferry.workers.handoff.receiver import Incoming, Receiver


def test_staging_pools_that_send_to_each_other_never_deadlock(run_seed):
    """Each receive needs sends from up to three pools, including its own, and prefetches are never released."""
    rng = random.Random(run_seed)
    for _ in range(100):
        tables = [SlotTable(rng.randint(4, 24)) for _ in range(3)]
        leases = {table: [] for table in tables}
        for table in tables:
            table.expects_receives = rng.random() < 0.5

        def request(table, purpose, leases=leases):
            leases[table].append(table.request(purpose, rng.randint(1, table.max_lease)))
            return leases[table][-1]

        def transfer(receiver, senders):
            request(senders[0], Purpose.PREFETCH)
            if not receiver.reserve_for_receives():
                return
            yield (receive := request(receiver, Purpose.RECEIVE))
            for sender in senders:
                yield (send := request(sender, Purpose.SEND))
                sender.release(send)
            receiver.release(receive)

        awaited = {transfer(rng.choice(tables), rng.sample(tables, rng.randint(1, 3))): None for _ in range(30)}
        while awaited:
            runnable = [task for task, lease in awaited.items() if lease is None or lease.slots]
            assert runnable, "deadlock"
            task = rng.choice(runnable)
            awaited[task] = next(task, None)
            if awaited[task] is None:
                del awaited[task]
            for table in tables:
                held = [slot for lease in leases[table] for slot in lease.slots]
                assert len(held) == len(set(held)) == table.num_slots - table.num_free


def test_small_staging_slot_leases_do_not_starve_a_large_one():
    table = SlotTable(8)
    held = [table.request(Purpose.SEND, 1) for _ in range(8)]
    large = table.request(Purpose.RECEIVE, 2)
    small = table.request(Purpose.SEND, 1)
    assert [table.release(lease) for lease in held[:3]] == [[], [large], [small]]


def test_request_for_more_than_a_quarter_of_the_staging_slots_is_refused():
    with pytest.raises(ValueError, match="1 to 2 slots"):
        SlotTable(11).request(Purpose.SEND, 3)


def test_prefill_rank_refuses_an_incoming_kv_load_while_prefetches_hold_its_staging_slots():
    layout = Layout(1, 2, 1, 2, DType.FLOAT16, 4, 8)
    memory = StagedMemory(Copier(HostDevice()), [], layout)
    outbox = Outbox(pytest.fail)
    outbox.switch(link := mock.Mock())
    receiver = Receiver(memory, outbox, layout)
    table = memory.slots

    def load():
        incoming = Incoming("load", BlockCredits([0, 1], (("peer:1", Send("prompt")),), 2), (), None, lambda _: None)
        outbox.serial.run(receiver.load, incoming)
        return incoming

    table.expects_receives = False
    prefetches = [table.request(Purpose.PREFETCH, 2) for _ in range(4)]
    assert [len(lease.slots) for lease in prefetches] == [2, 2, 2, 0]
    assert isinstance(load().error, OverloadedError)
    table.release(prefetches[0])
    assert not table.request(Purpose.PREFETCH, 1).slots
    assert load().error is None
    [[[[fill]], _]] = link.send.call_args_list
    assert fill.receive.blocks == (0, 1)
