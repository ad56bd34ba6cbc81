import json
import subprocess
import sys

import pytest

from tests.benchmarks.runner import run_benchmark
from tests.benchmarks.store.contenders import Kvferry

pytestmark = pytest.mark.slow

SMALL = ["store", "--sizes=4KiB", "--total=1MiB", "--rounds=1", "--json"]


def test_store_benchmark_reports_put_and_get_throughput_for_each_compared_backend(capsys, monkeypatch):
    for name in ("KVFERRY_SOCKET_DIR", "KVFERRY_MOONCAKE_NAMESPACE"):  # The benchmark sets them.
        monkeypatch.setenv(name, "")
    assert run_benchmark([*SMALL, "--against=redis,kvferry-mooncake", "--all-calls", "--batch=16"]) == 0
    rows = json.loads(capsys.readouterr().out)
    assert [(row["op"], *row["gbps"]) for row in rows[:2]] == [
        (op, "kvferry", "redis", "kvferry-mooncake") for op in ("put", "get")
    ]
    timed = [row["op"] for row in rows[2:] if row["microseconds"]["kvferry-mooncake"] > 0]
    singles = ["one exists", "one absent", "one size", "one get", "remove", "one put", "put again"]
    assert timed == ["exists", "absent", *singles, "remove all"]


def test_store_benchmark_detects_lost_blocks(monkeypatch, capsys):
    monkeypatch.setattr(Kvferry, "put", lambda *_: None)
    assert run_benchmark(SMALL) == 1
    assert "kvferry returned other data" in capsys.readouterr().err


def test_weights_benchmark_reports_each_method():
    output = subprocess.check_output([sys.executable, "-m", "tests.benchmarks", "weights", "--layers=1", "--rounds=1", "--json"])
    assert set(json.loads(output)["gbps"]) == {"gloo", "publish_weights", "fetch_weights", "open_weights"}
