"""``python -m tests.benchmarks pool`` with a real sidecar. The command fails unless each agent turn hits."""

import json

import pytest

from tests.benchmarks.runner import run_benchmark


@pytest.mark.slow
@pytest.mark.extended
def test_pool_benchmark_measures_a_small_pool_under_eviction(capsys):
    assert run_benchmark(["pool", "--blocks=16384", "--json"]) == 0
    result = json.loads(capsys.readouterr().out)
    assert result["blocks"] == 16384
    assert all(value > 0 for value in result.values())
