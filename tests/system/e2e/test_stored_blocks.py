"""What was computed once is found again: by an engine that was killed, and by a daemon that was, if it has a disk."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from typing import Any

import pytest

from kvferry.kvstore.disk.records import DESCRIPTION_BYTES, read_records
from tests.support.tiny_models import tiny_llama
from tests.system.e2e.cluster_process import ClusterProcess, started, wait_until

pytestmark = pytest.mark.e2e

BLOCK_TOKENS = 16
BLOCKS = 40
PROMPT = [(7 * number + number // 50) % 250 for number in range(BLOCKS * BLOCK_TOKENS + 5)]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterProcess]:
    directory = tmp_path_factory.mktemp("stored")
    model = tiny_llama(directory / "model", seed=8)
    arguments = (f"--disk-dir={directory / 'disk'}", "--disk-bytes=16MiB", "--pool-bytes=16MiB")
    with started(model, directory / "run", *arguments) as running:
        yield running


@pytest.mark.parametrize("victim", ["prefill-0-worker", "prefill-0-daemon"])
def test_stored_prompt_is_not_recomputed_after_a_process_is_killed(cluster: ClusterProcess, victim: str) -> None:
    before = _on_disk(cluster)
    first = _ask(cluster, victim)
    assert _cached(first) == 0
    wait_until(lambda: _on_disk(cluster) >= before + BLOCKS, 60, "written")
    pid = cluster.pid(victim)
    killed = time.monotonic()
    os.kill(pid, signal.SIGKILL)
    wait_until(lambda: _is_another(cluster, victim, pid), 60, "another process")
    cluster.wait_whole(2)
    again = _ask(cluster, victim)
    print(
        f"{victim}: answered {time.monotonic() - killed:.1f} s after its death, {_cached(again)} of {len(PROMPT)} tokens reused"
    )
    assert _cached(again) == BLOCKS * BLOCK_TOKENS
    if victim == "prefill-0-daemon":
        wait_until(lambda: _restored(cluster) == BLOCKS, 60, "they came from its disk, and from nobody else")
    assert again["choices"][0]["token_ids"] == first["choices"][0]["token_ids"]


def _ask(cluster: ClusterProcess, namespace: str) -> dict[str, Any]:
    fields = {"prompt": PROMPT, "max_tokens": 12, "temperature": 0, "ignore_eos": True, "return_token_ids": True}
    answer = cluster.complete(**fields, kv_namespace=namespace)
    assert answer.status_code == 200, answer.text
    found: dict[str, Any] = answer.json()
    return found


def _cached(answer: dict[str, Any]) -> int:
    return int(answer["usage"]["prompt_tokens_details"]["cached_tokens"])


def _on_disk(cluster: ClusterProcess) -> int:
    """Blocks that the prefill daemon's index names."""
    index = (cluster.run_dir.parent / "disk" / "prefill-0" / "index").read_bytes()
    return len(list(read_records(index[DESCRIPTION_BYTES:])))


def _restored(cluster: ClusterProcess) -> int | None:
    """Blocks that the prefill daemon has read from its disk; None while it does not answer."""
    disk = next(node["disk"] for node in cluster.state()["nodes"] if node["node"] == "prefill-0.store0")
    return int(disk["restored"]) if disk else None


def _is_another(cluster: ClusterProcess, name: str, pid: int) -> bool:
    try:
        return cluster.pid(name) != pid
    except LookupError:
        return False
