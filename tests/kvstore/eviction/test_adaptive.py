"""The adaptive policy on generated sessions whose best strategy is known. The pool's state machine checks its safety."""

from collections import Counter
from dataclasses import replace

import numpy as np
import pytest

from kvferry.bench.reuse.config import BenchReuseConfig
from kvferry.bench.reuse.workload import draw_workload
from kvferry.common.protocol.tail_keys import mark_tail
from kvferry.kvstore.eviction import policy_of
from kvferry.kvstore.eviction.adaptive.hazards import ReuseModel
from kvferry.kvstore.pool import BlockPool
from kvferry.sim.traces import TraceRequest
from kvferry.types import Eviction
from tests.kvstore.eviction.sessions import NUM_BLOCKS, count_hits, generate_sessions, make_keys, serve


@pytest.fixture(autouse=True)
def without_predictions(monkeypatch):
    """They would take most of the time in pools this small, and have their own tests."""
    monkeypatch.setattr("kvferry.kvstore.pool.prediction.HitPredictor.add_sampled", lambda *_: None)


def test_adaptive_eviction_keeps_the_sessions_that_will_return():
    trace = generate_sessions(1, 0, 600, lasting=20, once=60)
    possible = count_hits(trace, Eviction.LRU, 50_000)
    assert count_hits(trace, Eviction.ADAPTIVE) > 0.9 * possible
    assert max(count_hits(trace, Eviction.LRU), count_hits(trace, Eviction.S3FIFO)) < 0.5 * possible


def test_adaptive_eviction_beats_lru_within_its_first_few_hundred_requests():
    hits = Counter()
    for seed in range(6):
        workload = draw_workload(BenchReuseConfig(pressure=True, sessions=40, system_tokens=1, seed=seed))
        trace = [TraceRequest(turn.seconds, make_keys(turn.session, 2 * turn.number + 2)) for turn in workload.turns]
        hits.update(
            {each: count_hits(trace, each, workload.max_open_tokens // 126) for each in (Eviction.ADAPTIVE, Eviction.LRU)}
        )
    assert hits[Eviction.ADAPTIVE] > 1.02 * hits[Eviction.LRU]


def test_reuse_of_a_new_kind_of_block_is_predicted_from_similar_kinds():
    """Only the last feature decides whether a block returns. Classes 2 and 3 differ from 0 and 1 in the other one."""
    model = ReuseModel((1, 2, 2))
    for now in range(50):
        model.add_release(0, now)
        model.add_reuse(model.add_release(1, now), 1.0, 10.0)
    for class_ in (2, 3):
        model.add_release(class_, 100.0)
    once, lasting = model.estimate_values(np.array([2, 3]), np.full(2, 100.0), 101.0)
    assert lasting > 5 * once


def test_incremental_fit_of_the_reuse_model_equals_a_full_fit():
    at_once = ReuseModel((1, 2, 2))
    gradual = ReuseModel((1, 2, 2))
    gradual.is_gradual = True
    for model in (at_once, gradual):
        for now in range(50):
            model.add_reuse(model.add_release(now % 4, now), 0.5, 1.0 + now % 4)
        model.refit(60.0)
    assert not np.array_equal(gradual.values, at_once.values)
    for _ in range(10):
        gradual.refit(60.0)
    assert np.array_equal(gradual.values, at_once.values)


def test_adaptive_eviction_learns_from_a_trace_without_timestamps():
    trace = sorted(generate_sessions(1, 0, 600, lasting=20, once=60), key=lambda request: request.seconds)
    assert count_hits([replace(each, seconds=0) for each in trace], Eviction.ADAPTIVE) > 0.9 * count_hits(
        trace, Eviction.ADAPTIVE
    )


def test_eviction_policy_adapts_when_the_reuse_pattern_reverses():
    first = generate_sessions(1, 0, 600, lasting=6, once=20)
    second = generate_sessions(2, 700, 600, lasting=20, once=6)
    hits, by_lru = (
        count_hits(first + second, each, 300) - count_hits(first, each, 300) for each in (Eviction.ADAPTIVE, Eviction.LRU)
    )
    assert hits > max(by_lru, 0.9 * count_hits(second, Eviction.ADAPTIVE, 300))


def test_restoring_a_prefix_just_before_its_request_does_not_count_as_a_reuse():
    """Every prompt is restored and then used at once. If that counted, all of them would seem to return."""
    trace = sorted(generate_sessions(1, 0, 600, lasting=20, once=60), key=lambda request: request.seconds)
    pool = BlockPool(NUM_BLOCKS, policy_of(Eviction.ADAPTIVE, NUM_BLOCKS, 0))
    hits = 0
    for request in trace:
        hits += serve(pool, request.keys, request.seconds, counts=False)
        serve(pool, request.keys, request.seconds + 0.002)
    assert hits > 0.95 * count_hits(trace, Eviction.ADAPTIVE)


@pytest.mark.parametrize(("num_held_back", "num_spared"), [(0, 70), (300, 280)])
def test_blocks_without_expected_reuse_stay_until_a_lower_tier_has_copied_them(num_held_back, num_spared):
    pool = BlockPool(NUM_BLOCKS, policy_of(Eviction.ADAPTIVE, NUM_BLOCKS, 0))
    recent = []
    pool.spare_for_copies(num_held_back)
    for number in range(300):
        serve(pool, make_keys(f"returns {number % 40}", 1), number)
        serve(pool, keys := make_keys(f"never returns {number}", 10), number + 0.5)
        recent = [*recent, *keys][-num_spared:]
        assert None not in pool.find(recent)


def count_hits_behind_an_engine(trace, eviction, num_blocks, num_engine_blocks):
    """Return the store's hits if it sees only the blocks that the engine's LRU cache lacks."""
    engine = BlockPool(num_engine_blocks, policy_of(Eviction.LRU, num_engine_blocks, 0))
    pool = BlockPool(num_blocks, policy_of(eviction, num_blocks, 0))
    hits = 0
    for request in trace:
        keys = request.keys[: min(num_blocks, num_engine_blocks)]
        now = request.seconds
        if (hidden := serve(engine, keys, now)) < len(keys):
            hits += serve(pool, keys[hidden:], now, after=keys[hidden - 1] if hidden else None)
    return hits


def test_adaptive_eviction_keeps_a_high_hit_ratio_when_the_engines_own_cache_serves_quick_follow_up_turns():
    """Each turn has a follow-up that the engine serves but for its new block, before the pause that only the store bridges."""
    turns = generate_sessions(1, 0, 400, lasting=20, once=60)
    names = [request.keys[0].split(b"/")[0].decode() for request in turns]
    quick = [
        TraceRequest(request.seconds + 0.2, make_keys(name, len(request.keys) + 1))
        for request, name in zip(turns, names, strict=True)
        if len(request.keys) < 60
    ]
    trace = sorted(turns + quick, key=lambda request: request.seconds)
    possible = count_hits_behind_an_engine(trace, Eviction.LRU, 30_000, 150)
    assert count_hits_behind_an_engine(trace, Eviction.ADAPTIVE, NUM_BLOCKS, 150) > 0.8 * possible
    assert count_hits_behind_an_engine(trace, Eviction.S3FIFO, NUM_BLOCKS, 150) < 0.5 * possible


@pytest.mark.parametrize("num_needed", [1, 2, 3, 6])
def test_prefix_is_evicted_after_its_sliding_window_and_recurrent_state_blocks(num_needed):
    pool = BlockPool(8, policy_of(Eviction.ADAPTIVE, 8, 0))
    keys = make_keys("prefix", 6)
    tail = tuple(map(mark_tail, make_keys("t", 2)))
    serve(pool, keys, 0.0)
    serve(pool, tail, 100.0, after=keys[-1])
    serve(pool, make_keys("other", num_needed), 101.0)
    assert [key in pool.stored() for key in keys + tail] == [True] * (8 - num_needed) + [False] * num_needed


def test_blocks_that_name_each_other_as_parent_can_still_be_evicted():
    pool = BlockPool(2, policy_of(Eviction.ADAPTIVE, 2, 0))
    (first, second) = make_keys("cycle", 2)
    serve(pool, (first,), 0.0, after=second)
    serve(pool, (second,), 1.0, after=first)
    serve(pool, keys := make_keys("other", 2), 2.0)
    assert set(pool.stored()) == set(keys)
