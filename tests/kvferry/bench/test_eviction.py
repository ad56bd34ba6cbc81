"""Hit ratios of the eviction policies on random traces."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry.keys import BlockKey
from kvferry.kvstore.eviction import policy_of
from kvferry.sim.traces import TraceRequest
from kvferry.types import Eviction
from tests.benchmarks.eviction.replay import clairvoyant_hits, pool_hits
from tests.benchmarks.runner import run_benchmark


@given(
    prompts=st.lists(st.text("ab", min_size=1, max_size=6), max_size=40),
    blocks=st.integers(6, 20),
    eviction=st.sampled_from(Eviction),
)
def test_no_eviction_policy_beats_belady_and_every_reuse_hits_if_the_pool_fits_the_trace(
    prompts: list[str], blocks: int, eviction: Eviction
) -> None:
    trace = [TraceRequest(0, tuple(BlockKey(text[:end].encode()) for end in range(1, len(text) + 1))) for text in prompts]
    assert pool_hits(trace, blocks, policy_of(eviction, blocks, 1)) <= clairvoyant_hits(trace, blocks)
    different = len({key for asked in trace for key in asked.keys})
    again = sum(len(asked.keys) for asked in trace) - different
    assert (
        pool_hits(trace, different + 6, policy_of(eviction, different + 6, 1)) == again == clairvoyant_hits(trace, different + 6)
    )


@pytest.mark.parametrize(
    ("lines", "what"), [("\n \n", "contains no blocks"), ("", "contains no blocks"), (None, "cannot be read: No such file")]
)
def test_empty_or_missing_trace_is_refused(
    tmp_path: Path, lines: str | None, what: str, capsys: pytest.CaptureFixture[str]
) -> None:
    if lines is not None:
        (tmp_path / "trace").write_text(lines)
    assert run_benchmark(["eviction", f"--trace={tmp_path / 'trace'}"]) == 2
    assert what in capsys.readouterr().err
