"""``kvferry bench reuse`` over a tiny model: rows that scripts can read, of turns that were read and gave the same tokens."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.support.tiny_models import tiny_llama

FIRST_TURN = 256
BLOCK_TOKENS = 16


@pytest.mark.e2e
@pytest.mark.timeout(750)
def test_kv_for_a_second_conversation_turn_is_read_from_a_peer_node(tmp_path: Path) -> None:
    """Other tokens than without reading would end the command with an error."""
    model = tiny_llama(tmp_path / "model", seed=3)
    slowly = "--chunk-tokens=2"  # so that reading pays on a busy machine too
    flags = [f"--model={model}", f"--tokens={FIRST_TURN}", "--rounds=3", "--pool-bytes=64MiB", slowly, "--json"]
    command = [sys.executable, "-m", "kvferry.cli", "bench", "reuse", *flags]
    # A daemon whose directory is late once reads nothing for 3 s, which may be most of the rounds.
    row = next((row for row in map(_measured, [command] * 3) if row["read"]), None)
    assert row is not None, "nothing was read, three times"
    assert row["prompt"] == FIRST_TURN + 16 + 16
    assert row["read"] >= FIRST_TURN
    assert row["read"] % BLOCK_TOKENS == 0
    assert row["ttft_read"] > 0
    assert row["ttft_computed"] > 0
    assert row["faster"] == pytest.approx(row["ttft_computed"] / row["ttft_read"])


def _measured(command: list[str]) -> dict[str, Any]:
    done = subprocess.run(command, capture_output=True, text=True, timeout=240, check=False)
    assert done.returncode == 0, done.stderr
    (row,) = json.loads(done.stdout)["rows"]
    return dict(row)
