"""Removing disk records in bulk leaves the same index as removing them one by one."""

from concurrent.futures import ThreadPoolExecutor
from random import Random

import numpy as np
import pytest

from kvferry.kvstore.disk.index import DiskIndex
from kvferry.kvstore.disk.record_table import RecordTable
from kvferry.kvstore.disk.records import Record
from kvferry.kvstore.pool.journal import Stored

NUM_SLOTS = 120


def describe(index):
    index.check_invariants()
    keys = index.keys()
    return index.records(), index.num_free, set(index.reported.unmarked), [key in index.reported for key in keys]


@pytest.mark.parametrize("seed", range(4))
def test_bulk_and_single_removals_leave_equal_indexes_that_evict_alike(seed):
    random = Random(seed)
    indexes = bulk, single = [DiskIndex(NUM_SLOTS, quotas={1: NUM_SLOTS // 3}) for _ in range(2)]
    keys = [None]
    for _ in range(8):
        for _ in range(NUM_SLOTS):
            block = Stored(random.randbytes(16), random.choice((None, keys[-1], keys[-1], random.choice(keys))))
            keys.append(block.key)
            tenant = random.randrange(3)
            for index in indexes:
                if index.place(block, 0, tenant) and block.key[0] % 2:
                    index.reported.add(block.key)
        doomed = random.sample(list(single.records().values()), random.randint(1, len(single)))
        position = bulk.journal.position
        for index in indexes:
            index.lock(doomed[0].slot)
        bulk.forget_all(np.array([record.slot for record in doomed]))
        for record in doomed:
            single.forget(record.key)
        assert describe(bulk) == describe(single)
        assert bulk.journal.since(position) == single.journal.since(position)
        for index in indexes:
            index.unlock(doomed[0].slot)


def test_sweep_on_a_thread_lists_every_record_that_stays_while_others_come_and_go():
    table = RecordTable(1 << 20)
    changing, staying = (Record.unpack(slot, bytes([1 + slot % 2]) * 64, 0) for slot in (0, len(table) - 1))
    table.add(staying)

    def sweep():
        return [table.list_used(0, len(table)).tolist() for _ in range(40)]

    with ThreadPoolExecutor(1) as thread:
        listings = thread.submit(sweep)
        while not listings.done():
            table.add(changing)
            table.remove(changing)
    assert all(slots in ([staying.slot], [changing.slot, staying.slot]) for slots in listings.result())
