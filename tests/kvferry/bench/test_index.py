"""``benchmarks index`` with real sidecars. The command fails unless every hit returns the bytes that were stored."""

import json

import pytest

from tests.benchmarks.runner import run_benchmark


@pytest.mark.slow
def test_index_benchmark_times_stores_and_hits_for_each_tp_size(capsys):
    flags = "--tp-sizes=1,2", "--evictions=adaptive", "--tokens=1000", "--chunk-tokens=300", "--rounds=2", "--json"
    assert run_benchmark(["index", *flags]) == 0
    rows = json.loads(capsys.readouterr().out)["rows"]
    assert [(row["tp_size"], len(row["store"]), len(row["hit"])) for row in rows] == [(1, 2, 2), (2, 2, 2)]
    assert all(seconds > 0 for row in rows for seconds in row["store"] + row["hit"])
