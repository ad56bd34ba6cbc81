"""The default eviction policy is never much worse than LRU."""

import pytest

from kvferry.config import DaemonConfig
from kvferry.kvstore.eviction.adaptive import hazards
from kvferry.types import Eviction
from tests.sim.pool.workloads import Replay, Workload, draw_workload

DEFAULT = DaemonConfig().eviction


@pytest.fixture(autouse=True)
def with_few_predictions(monkeypatch):
    """They do not affect evictions, and would take most of the time in pools this small."""
    monkeypatch.setattr("kvferry.kvstore.pool.prediction._MAX_SAMPLED", 1)


def assert_near_lru(workload):
    assert Replay(workload, DEFAULT).run() >= 0.95 * Replay(workload, Eviction.LRU).run() - 0.04, workload


def test_default_policy_evicts_all_blocks_of_a_cache_entry_together_and_gets_more_hits_than_lru():
    replay = Replay(Workload(num_requests=500, announces_values=False), DEFAULT)
    assert replay.run() > 0.5  # LRU has less than 0.3.
    assert replay.count_cut_values() <= 1


@pytest.mark.parametrize("seed", [*range(4), *(pytest.param(seed, marks=pytest.mark.extended) for seed in range(4, 80))])
def test_default_policy_holds_up_against_lru_on_random_workloads(seed):
    assert_near_lru(draw_workload(seed))


def test_hit_ratio_stays_near_lru_when_traffic_changes_and_clients_do_not_store_their_misses():
    assert_near_lru(Workload(48, ("once", "loop"), reach=1, num_chunks=2, chunk_blocks=2, stores_misses=False, gap_seconds=0.05))


def test_eviction_falls_back_to_lru_if_its_reuse_predictions_are_always_wrong(monkeypatch):
    compute_values = hazards._compute_values
    monkeypatch.setattr(hazards, "_compute_values", lambda chances: 1 / compute_values(chances))
    workload = Workload(phases=("recent",), value_fraction=0, reach=1, gap_seconds=1, num_requests=600)
    assert_near_lru(workload)
    monkeypatch.setattr("kvferry.kvstore.eviction.adaptive.guard._MAX_DEBT", 1e9)
    assert Replay(workload, DEFAULT).run() < 0.5
