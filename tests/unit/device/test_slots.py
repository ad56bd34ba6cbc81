"""Staging leases under random schedules."""

import random

import pytest

from kvferry.workers.device.slots import Purpose, SlotTable


def test_pools_that_send_to_each_other_never_deadlock(run_seed):
    """Each receive needs sends from up to three pools, including its own, and prefetches are never released."""
    rng = random.Random(run_seed)
    for _ in range(100):
        tables = [SlotTable(rng.randint(4, 24)) for _ in range(3)]
        leases = {table: [] for table in tables}

        def request(table, purpose, leases=leases):
            leases[table].append(table.request(purpose, rng.randint(1, table.max_lease)))
            return leases[table][-1]

        def transfer(receiver, senders):
            request(senders[0], Purpose.PREFETCH)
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


def test_small_leases_do_not_starve_a_large_one():
    table = SlotTable(8)
    held = [table.request(Purpose.SEND, 1) for _ in range(8)]
    large, small = table.request(Purpose.RECEIVE, 2), table.request(Purpose.SEND, 1)
    assert [table.release(lease) for lease in held[:3]] == [[], [large], [small]]


def test_lease_above_a_quarter_of_the_pool_is_refused():
    with pytest.raises(ValueError, match="1 to 2 slots"):
        SlotTable(11).request(Purpose.SEND, 3)
