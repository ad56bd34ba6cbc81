"""The native core's pool and key map under random operations."""

from collections import OrderedDict
from random import Random

import pytest

from kvferry.kvstore.eviction import Policy
from kvferry.kvstore.pool.journal import Stored
from kvferry.kvstore.pool.key_map import create_key_map
from kvferry.types import Eviction
from tests.sim.pool.operations import Operations


@pytest.mark.parametrize("offsets", [range(3), pytest.param(range(3, 50), marks=pytest.mark.extended)])
@pytest.mark.parametrize("eviction", Eviction)
def test_pool_agrees_with_its_journal_and_its_holds_after_random_operations(eviction, offsets, run_seed):
    for offset in offsets:
        operations = Operations(run_seed + offset, eviction, grows=offset % 3 == 1)
        for _ in operations.run(120):
            operations.check()


@pytest.mark.parametrize("seed", range(6))
def test_reader_of_the_pools_change_journal_catches_up_in_batches_while_the_pool_changes(seed, monkeypatch):
    monkeypatch.setattr("kvferry.kvstore.pool.journal._MAX_EVENTS", 32)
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


def test_policy_with_queues_in_python_is_refused():
    class Newest(Policy):
        def evict(self, count):
            return []

    with pytest.raises(TypeError):
        Newest()


class PlainMap(OrderedDict):
    def put(self, key, value):
        self[key] = value

    def pop(self, key):
        return super().pop(key, None)

    def append_all(self, keys, values):
        for key, value in zip(keys, values, strict=False):
            self[key] = value
            self.move_to_end(key)

    def list_oldest(self, max_keys):
        return list(self)[:max_keys]

    def list_newest(self, max_keys):
        return list(reversed(self))[:max_keys]

    def trim(self, max_keys):
        while len(self) > max_keys:
            self.popitem(last=False)


def test_key_map_behaves_like_an_ordered_dictionary():
    random = Random(0)
    keys = [random.randbytes(random.choice((16, 16, 16, 3, 40))) for _ in range(3000)]
    native = create_key_map(2)
    plain = PlainMap()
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
