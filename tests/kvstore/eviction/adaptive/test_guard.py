"""When the adaptive policy falls back to LRU."""

from copy import copy

import pytest

from kvferry.kvstore.eviction.adaptive.guard import LruGuard

SIZE = 640


def fill(num_visits, num_blocks=1):
    guard = LruGuard(SIZE)
    for visit in range(1, num_visits + 1):
        guard.add_visit(visit, num_blocks)
    return guard


def would_lru_hit(guard, visit):
    """Return whether repeated misses of a visit's block make the policy fall behind LRU."""
    guard = copy(guard)
    for _ in range(SIZE):
        guard.count_reuse(visit, 1, is_hit=False)
    return guard.is_behind


def count_tolerated_misses(guard, visit):
    num_misses = 0
    while not guard.is_behind and num_misses < 10 * SIZE:
        guard.count_reuse(visit, 1, is_hit=False)
        num_misses += 1
    return num_misses


@pytest.mark.parametrize("num_cached", [3, 100, SIZE])
def test_miss_counts_against_adaptive_eviction_only_if_lru_would_have_hit(num_cached):
    guard = fill(1005)
    guard.num_cached = num_cached
    assert would_lru_hit(guard, 1006 - num_cached)
    assert not would_lru_hit(guard, 1005 - num_cached)
    assert not would_lru_hit(guard, 1)
    assert SIZE <= guard.count_visits() <= SIZE + 20


def test_simulated_lru_counts_a_repeatedly_used_block_once_and_uses_bounded_memory():
    guard = fill(3, num_blocks=10)
    for visit in range(4, 1000):
        guard.add_visit(visit, 10)
        guard.supersede(visit - 1, 9 if visit % 10 == 0 else 10)
    num_later = 10 + 99 + 10
    guard.num_cached = num_later + 1
    assert would_lru_hit(guard, 1)
    guard.num_cached = num_later - 5
    assert not would_lru_hit(guard, 1)
    assert len(guard._starts) < 300


def test_age_of_the_oldest_block_in_the_simulated_lru_ignores_earlier_uses_of_reused_blocks():
    guard = fill(3, num_blocks=10)
    guard.supersede(1, 10)
    guard.add_visit(4, 10)
    assert guard.count_visits() == 3


@pytest.mark.parametrize(("num_gained", "num_tolerated"), [(0, SIZE / 2), (SIZE // 2, SIZE), (5 * SIZE, 1.5 * SIZE)])
def test_adaptive_eviction_falls_back_to_lru_after_a_bounded_number_of_extra_misses(num_gained, num_tolerated):
    guard = fill(100, num_blocks=10)
    guard.count_reuse(1, num_gained, is_hit=True)
    assert count_tolerated_misses(guard, 100) == pytest.approx(num_tolerated, rel=0.05)


@pytest.mark.parametrize("traffic", ["hits", "new blocks"])
def test_fallback_to_lru_ends_after_enough_hits_or_new_blocks(traffic):
    guard = fill(1)
    count_tolerated_misses(guard, 1)
    assert guard.is_behind
    if traffic == "hits":
        guard.count_reuse(1, 50, is_hit=True)
    else:
        guard.add_visit(2, 200)
    assert not guard.is_behind


def test_policy_treats_evictions_as_permanent_unless_clients_store_enough_missed_blocks_again():
    guard = LruGuard(SIZE)
    assert guard.are_evictions_final
    guard.count_replaced(10)
    guard.count_missed(20 + SIZE // 4)
    assert not guard.are_evictions_final
    guard.count_missed(1)
    assert guard.are_evictions_final


def test_eviction_policy_soon_detects_whether_clients_store_evicted_blocks_again_after_a_miss():
    guard = LruGuard(SIZE)
    guard.count_replaced(100 * SIZE)
    guard.count_missed(2 * SIZE)
    assert guard.are_evictions_final
    guard.count_missed(100 * SIZE)
    guard.count_replaced(SIZE // 2)
    assert not guard.are_evictions_final
