"""``python -m tests.benchmarks fleet`` completes each measurement. Its times are those of the machine, so they are not judged."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from tests.benchmarks.fleet.command import _ROWS


@pytest.mark.slow
def test_fleet_benchmark_reports_every_one_of_its_measurements() -> None:
    flags = ["--instances=4", "--cache-tokens=10000", "--open-streams=3", "--other-blocks=1000", "--duration=0.2", "--json"]
    results = json.loads(subprocess.check_output([sys.executable, "-m", "tests.benchmarks", "fleet", *flags], timeout=300))
    assert results.keys() == {"instances", *_ROWS}
    assert 0 < results["fleet_bytes"] < results["router_bytes"]
    assert results["forget_seconds"] > 0
