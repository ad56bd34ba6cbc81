"""The native core's pool and key map behave like their pure-Python counterparts."""

from random import Random

import pytest

from kvferry.kvstore import native_pool
from kvferry.kvstore.eviction.lru import Lru
from kvferry.kvstore.pool import BlockPool
from kvferry.kvstore.pool.journal import Stored
from kvferry.kvstore.pool.key_map import KeyMap, create_key_map
from kvferry.types import Eviction
from tests.sim.pool.operations import Operations

pytestmark = pytest.mark.skipif(not native_pool.IS_AVAILABLE, reason="the native core is not in use")


def compare_pools(seed, eviction, *, grows=False):
    native = Operations(seed, eviction, grows=grows)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(native_pool, "IS_AVAILABLE", False)
        objects = Operations(seed, eviction, grows=grows)
    for actual, expected in zip(native.run(120), objects.run(120), strict=True):
        assert actual == expected, f"seed {seed}"


@pytest.mark.parametrize("offsets", [range(3), pytest.param(range(3, 50), marks=pytest.mark.extended)])
@pytest.mark.parametrize("eviction", Eviction)
def test_native_and_python_block_pools_give_the_same_results_for_random_operations(eviction, offsets, run_seed):
    for offset in offsets:
        compare_pools(run_seed + offset, eviction, grows=offset % 3 == 1)


@pytest.mark.parametrize("seed", [22, 34])
def test_pools_agree_under_gdsf_when_a_deleted_key_is_stored_again(seed):
    compare_pools(seed, Eviction.GDSF)


def test_pools_agree_under_the_adaptive_policy_when_a_quota_shortens_a_partly_evicted_run():
    compare_pools(1015, Eviction.ADAPTIVE)


@pytest.mark.parametrize("seed", range(6))
def test_reader_of_the_pools_change_journal_catches_up_in_batches_while_the_pool_changes(seed, monkeypatch):
    monkeypatch.setattr("kvferry.kvstore.pool.journal._MAX_EVENTS", 32)
    monkeypatch.setattr(native_pool, "IS_AVAILABLE", seed > 0)
    operations = Operations(seed, Eviction.LRU)
    pool = operations.pool
    position = -1
    keys = set()
    for step, _ in enumerate(operations.run(100)):
        for _ in range(1 if step % 16 else 1000):
            changes = pool.read_changes(position, 4)
            assert len(changes.events) < 8
            position = changes.position
            if changes.is_snapshot:
                keys.clear()
            for event in changes.events:
                (keys.add if isinstance(event, Stored) else keys.discard)(event.key)
            if position == pool.position:
                assert keys == set(pool.stored())
                break
        assert step % 16 or position == pool.position


def test_subclass_of_a_built_in_eviction_policy_is_not_bypassed():
    class Newest(Lru):
        def evict(self, count):
            return [self._added.popitem()[0] for _ in range(count)]

    pool = BlockPool(2, Newest())
    for key in (b"a", b"b", b"c"):
        pool.seal("o", pool.acquire("o", (), 1, None, 0.0).blocks, [key])
        pool.release("o")
    assert set(pool.stored()) == {b"a", b"c"}


def test_native_and_python_key_maps_behave_alike():
    random = Random(0)
    keys = [random.randbytes(random.choice((16, 16, 16, 3, 40))) for _ in range(3000)]
    native = create_key_map(2)
    plain = KeyMap()
    for _ in range(3000):
        key = random.choice(keys)
        value = random.randbytes(random.choice((2, 2, 0, 9)))
        first = random.randrange(len(keys))
        calls = {
            "put": (key, value),
            "pop": (key,),
            "get": (key,),
            "append_all": (keys[first : first + 20] * 2, [value] * 25),
            "list_oldest": (3,),
            "list_newest": (3,),
            "trim": (2100,),
        }
        name = random.choice(list(calls))
        assert getattr(native, name)(*calls[name]) == getattr(plain, name)(*calls[name])
    assert [(key, native.get(key)) for key in native] == [(key, plain.get(key)) for key in plain]
