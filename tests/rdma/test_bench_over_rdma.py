"""`kvferry bench transfer` and `python -m tests.benchmarks store` over a device of this machine."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys

import pytest

COMMAND = [sys.executable, "-m", "kvferry.cli", "bench", "transfer", "--json", "--paths=rdma", "--sizes=4KiB", "--total=256KiB"]


@pytest.mark.timeout(300)
def test_bench_runs_every_pattern_and_perftest() -> None:
    beside = ["--perftest"] if shutil.which("ib_write_bw") else []
    command = [*COMMAND, "--rounds=1", "--patterns=scattered,contiguous", *beside]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout)
    assert {(row["path"], row["error"]) for row in found["rows"]} == {("rdma", None)}
    assert all(row["gbps"] > 0 for row in found["rows"])
    assert {row["pattern"] for row in found["rows"]} == {"scattered", "contiguous"}
    assert {ratio["against"] for ratio in found["ratios"]} == ({"perftest"} if beside else set())


@pytest.mark.extended
@pytest.mark.timeout(900)
def test_bench_store_reads_prefixes_from_a_second_sidecar() -> None:
    """The benchmark fails unless the reader's metrics show that every block has arrived over RDMA."""
    command = [sys.executable, "-m", "tests.benchmarks", "store", "--json", "--paths=rdma", "--sizes=1MiB"]
    done = subprocess.run([*command, "--totals=2MiB,16MiB", "--rounds=1"], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    rows = json.loads(done.stdout)
    assert [(row["path"], row["total_bytes"]) for row in rows] == [("rdma", 2 << 20), ("rdma", 16 << 20)]
