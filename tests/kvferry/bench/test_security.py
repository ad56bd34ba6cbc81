import json

import pytest

from tests.benchmarks.runner import run_benchmark
from tests.benchmarks.security.cluster import Timing
from tests.benchmarks.security.command import summarize


def test_mtls_overhead_is_the_median_difference_between_paired_plaintext_and_secured_timings():
    steady = (Timing(0.004, 0.008), Timing(0.005, 0.010))
    stalled = (Timing(1.005, 1.0), Timing(0.005, 0.010))
    rounds = [[steady, steady], [stalled]]
    first, second, throughput = summarize(rounds, rounds, 8_000_000)
    assert (first.cost, second.cost, throughput.cost) == pytest.approx((1, 2, 20))
    assert first.costs_by_round == pytest.approx([1, -1000])
    assert (throughput.plaintext, throughput.secured) == pytest.approx((1, 0.8))


@pytest.mark.slow
def test_security_benchmark_times_shared_memory_handoffs_under_mtls(capsys):
    assert run_benchmark(["security", "--path=shm", "--tokens=32", "--requests=1", "--rounds=1", "--json"]) == 0
    first, second, _ = json.loads(capsys.readouterr().out)["rows"]
    assert 0 < first["secured"] <= second["secured"]
