"""Hit ratios of the eviction policies on Mooncake's published traces."""

import json
import os
from itertools import pairwise
from pathlib import Path

import pytest

from tests.benchmarks.runner import run_benchmark

TRACES = os.environ.get("KVFERRY_TEST_TRACES")


@pytest.mark.slow
@pytest.mark.skipif(not TRACES, reason="set KVFERRY_TEST_TRACES to a directory with the Mooncake traces")
@pytest.mark.parametrize("name", [pytest.param("conversation", marks=pytest.mark.extended), "synthetic"])
def test_policies_rank_as_documented_on_mooncake_traces(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    trace = Path(TRACES) / f"{name}_trace.jsonl"
    assert run_benchmark(["eviction", f"--trace={trace}", "--blocks=3000,10000", "--json"]) == 0
    rows = (results := json.loads(capsys.readouterr().out))["rows"]
    assert [each["predicted"] for each in results["predictions"]] == pytest.approx(
        [each["replayed"] for each in results["predictions"]], abs=0.03
    )
    ratios = [{row["policy"]: row["hit_ratio"] for row in rows if row["blocks"] == blocks} for blocks in (3000, 10000)]
    for ratio in ratios:
        assert max(ratio.values()) == ratio["clairvoyant"] < 1
        assert ratio["adaptive"] > ratio["s3fifo"] > ratio["lru"] >= ratio["fifo"] > 0
    assert all(small[policy] < large[policy] for small, large in pairwise(ratios) for policy in small)
