"""The disk tier below an adaptive pool, on generated sessions whose best strategy is known."""

from kvferry.kvstore.disk.index import DiskIndex, Keep
from kvferry.kvstore.disk.lifetimes import Lifetimes
from kvferry.kvstore.pool.journal import Stored
from tests.kvstore.eviction.sessions import generate_sessions, make_keys

NUM_SLOTS = 100
TENANT = 7


def make_index(quotas=None):
    return DiskIndex(NUM_SLOTS, quotas=quotas or {}, lifetimes=Lifetimes((2,), NUM_SLOTS, 0))


def serve(index, keys, tenant=0):
    """Pass a prompt through a pool that evicts it at once, and whose policy tells short prompts from long ones."""
    num_hits = len(index.find(keys))
    for key, parent in zip(keys, (None, *keys), strict=False):
        if not index.use(key):
            index.place(Stored(key, parent), 0, tenant)
    for key in reversed(keys):
        index.release(key, int(len(keys) < 8))
    return num_hits


def count_hits(index, trace):
    return sum(serve(index, request.keys) for request in sorted(trace, key=lambda request: request.seconds))


def test_disk_eviction_learns_which_conversations_are_reused_and_adapts_when_the_workload_changes():
    index = make_index()
    before = generate_sessions(1, 0, 300, lasting=4, once=16)
    after = generate_sessions(3, 0, 300, lasting=8, once=7)
    assert count_hits(index, before) > 2 * count_hits(DiskIndex(NUM_SLOTS), before)
    count_hits(index, generate_sessions(2, 0, 700, lasting=8, once=7))  # This replaces what the model remembers.
    assert count_hits(index, after) > 2 * count_hits(DiskIndex(NUM_SLOTS), after)
    index.check_invariants()


def test_pins_retention_and_quotas_override_adaptive_disk_eviction():
    index = make_index({TENANT: 20})
    pinned = make_keys("pinned", 20)
    retained = make_keys("retained", 20)
    for keys, level in ((pinned, Keep.PINNED), (retained, Keep.RETAINED)):
        index.keep(keys[-1], level)
        serve(index, keys)
    count_hits(index, generate_sessions(1, 0, 150, lasting=4, once=16))
    for number in range(5):
        serve(index, make_keys(number, 10), TENANT)
    assert len(index.find(pinned)) == len(index.find(retained)) == 20
    assert sum(record.tenant == TENANT for record in index.records().values()) <= 20
    index.check_invariants()
