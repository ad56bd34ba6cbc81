"""Operations on one prefix do the same work in a small pool and in one with long unrelated prefixes."""

import pytest

from kvferry.control import ListPrompts
from kvferry.kvstore.daemon.blocks.catalog import Catalog
from kvferry.kvstore.pool import BlockPool, prediction, prompts
from kvferry.types import Pin
from tests.kvstore.pool.line_counts import count_lines


def chain(name, num_blocks):
    return [bytes([name]) + place.to_bytes(15) for place in range(num_blocks)]


KEYS = chain(0, 8)
LAST = KEYS[-1].hex()


def finish(coroutine):
    try:
        while True:
            coroutine.send(None)
    except StopIteration as end:
        return end.value


OPERATIONS = {
    "pin": (lambda pool: prompts.pin_prompt(pool, LAST, Pin.HARD), 8),
    "unpin": (lambda pool: prompts.pin_prompt(pool, LAST, None), 8),
    "unpin_descendants": (lambda pool: pool.unpin(KEYS[2:3]), 6),
    "find_evictable": (lambda pool: finish(Catalog(pool, None).find_evictable(LAST)), KEYS[0]),
    "list": (lambda pool: finish(Catalog(pool, None).list_prompts(ListPrompts("", 1), 9)).prompts[0].blocks, 8),
    "stored_prompts": (lambda pool: pool.stored_prompts({b"end1", b"end2"}), (tuple(KEYS),)),
    "evict_matching": (lambda pool: pool.evict_matching(8, lambda block: block.key in KEYS), True),
}


@pytest.mark.parametrize("name", OPERATIONS)
def test_cost_of_a_pool_operation_does_not_grow_with_the_pool_size(name, monkeypatch):
    # The hit-ratio predictor has a fixed size. Otherwise it would sample fewer keys of a larger pool, and evict at other times.
    monkeypatch.setattr(prediction, "_MAX_SAMPLED", 4096)
    monkeypatch.setattr(prediction, "_BATCH_FRACTION", 10)
    operation, expected = OPERATIONS[name]
    outcomes = []
    for size in (10, 1000):
        pool = BlockPool(2 * size + 16)
        for now, keys in enumerate(([*chain(1, size), b"end1"], [*chain(2, size), b"end2"], KEYS)):
            pool.seal("o", pool.acquire("o", (), len(keys), None, now).blocks, keys)
            pool.release("o")
        pool.pin(KEYS[-1:], Pin.SOFT)
        outcomes.append(count_lines(operation, pool))
        pool.check_invariants()
    assert outcomes[0] == outcomes[1]
    assert outcomes[0][0] == expected
