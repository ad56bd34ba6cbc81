"""``python -m tests.benchmarks disk``: rows that can be read by scripts, and a folder that is left as it was."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.benchmarks.runner import run_benchmark


def test_disk_tier_reads_and_writes_are_measured_beside_raw_disk_io(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run_benchmark(["disk", f"--disk-dir={tmp_path}", "--total=8MiB", "--rounds=2", "--index-blocks=500", "--json"]) == 0
    results = json.loads(capsys.readouterr().out)
    rows = results["rows"]
    index = results["index"]
    assert index["blocks"] == 500
    assert 0 < index["lookup_seconds"] < index["open_seconds"]
    assert [(row["op"], row["blocks"]) for row in rows] == [("write", 11), ("read", 11)]
    assert all(row["gbps"] > 0 and row["bare_gbps"] > 0 for row in rows)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("arguments", "why"),
    [
        (["--disk-dir=/proc"], "Set --disk-dir to a writable directory"),
        (["--disk-dir=/tmp", "--total=1KiB"], "--total must be at least 720KiB"),
    ],
)
def test_invalid_benchmark_options_are_refused(arguments: list[str], why: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run_benchmark(["disk", *arguments]) == 2
    assert why in capsys.readouterr().err
