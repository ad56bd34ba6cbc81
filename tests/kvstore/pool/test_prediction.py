"""The hit ratios that a pool predicts for other sizes, against replays at those sizes."""

import json

import pytest

from kvferry.kvstore.eviction import policy_of
from kvferry.kvstore.pool import BlockPool
from kvferry.types import Eviction, Pin
from tests.benchmarks.eviction.replay import replay
from tests.benchmarks.runner import run_benchmark
from tests.kvstore.eviction.sessions import count_hits, generate_sessions, make_keys, serve


def predict(pool):
    return {each.size_factor: each.hit_ratio for each in pool.predictor.predict()}


def look_up(pool, keys, now=0.0):
    pool.pass_time(now)
    pool.count_lookup(keys)
    serve(pool, keys, now)


@pytest.mark.slow
@pytest.mark.parametrize(("eviction", "num_blocks"), [(Eviction.ADAPTIVE, 1500), (Eviction.LRU, 4000)])
def test_predicted_hit_ratio_at_other_pool_sizes_matches_a_trace_replay(eviction, num_blocks):
    trace = sorted(generate_sessions(1, 0, 250, lasting=150, once=200), key=lambda request: request.seconds)
    replay(trace, pool := BlockPool(num_blocks, policy_of(eviction, num_blocks, 0)))
    num_asked = sum(len(request.keys) for request in trace)
    replayed = {factor: count_hits(trace, eviction, int(factor * num_blocks)) / num_asked for factor in (0.5, 2)}
    assert replayed[2] > replayed[0.5] + 0.1
    assert {factor: predict(pool)[factor] for factor in replayed} == pytest.approx(replayed, abs=0.03)


def test_hit_ratio_prediction_counts_pinned_blocks_as_hits_and_deleted_ones_as_misses_at_every_size():
    pool = BlockPool(16)
    pinned = make_keys("pinned", 4)
    deleted = make_keys("deleted", 4)
    assert predict(pool) == {}
    for keys in (pinned, deleted):
        serve(pool, keys, 0)
    pool.pin(pinned, Pin.HARD)
    for number in range(4):
        serve(pool, make_keys(number, 4), 0)
    serve(pool, deleted, 0)
    pool.evict(deleted)
    pool.count_lookup(pinned)
    pool.count_lookup(deleted)
    assert predict(pool) == dict.fromkeys((0.25, 0.5, 1, 2, 4), 0.5)


def test_old_lookups_lose_their_weight_in_the_predicted_hit_ratio():
    pool = BlockPool(16)
    for number in range(50):
        look_up(pool, make_keys(number, 4))
    look_up(pool, make_keys(49, 4), now=86_400)
    assert predict(pool)[1] == pytest.approx(1)


def test_eviction_benchmark_reports_predicted_and_replayed_hit_ratios(tmp_path, capsys):
    lines = [json.dumps({"timestamp": 1000 * number, "hash_ids": [number % 12]}) for number in range(48)]
    (trace := tmp_path / "trace").write_text("\n".join(lines))
    assert run_benchmark(["eviction", f"--trace={trace}", "--blocks=8", "--json"]) == 0
    twice = json.loads(capsys.readouterr().out)["predictions"][1]
    assert twice == {"blocks": 8, "size_factor": 2, "predicted": pytest.approx(0.75, abs=0.05), "replayed": 0.75}
    assert run_benchmark(["eviction", f"--trace={trace}", "--blocks=8"]) == 0
    assert "predicted" in capsys.readouterr().out
