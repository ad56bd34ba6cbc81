"""The second turn of a chat goes on from what its first one left, on whichever prefill worker it comes to."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from kvferry.clock import SystemClock
from kvferry.control import Empty
from kvferry.errors import DeadlineExceededError
from kvferry.keys import Namespace, block_keys
from kvferry.kvstore.daemon.membership.directory_client import GrpcDirectory
from kvferry.proto.codec import api, rpc
from kvferry.proto.codec.channels import Channels
from tests.support.tiny_models import tiny_llama
from tests.system.e2e.cluster_process import ClusterProcess, started
from tests.system.e2e.undivided import undivided

pytestmark = pytest.mark.e2e

BLOCK_TOKENS = 16
MOST_CHATS = 20
Prompt = tuple[list[int], int]


@pytest.mark.parametrize("path", ["shm", "tcp"])
def test_second_turn_on_another_prefill_worker_reuses_the_kv_of_the_first_turn(path: str, tmp_path: Path) -> None:
    """Chats run until one second turn has moved to the other prefill worker and one has stayed on the same worker."""
    model_dir = tiny_llama(tmp_path / "model", seed=7)
    rng = random.Random(7)
    asked: list[Prompt] = []
    got: list[list[int]] = []

    def ask(cluster: ClusterProcess, prompt: list[int], most: int) -> int:
        response = cluster.complete(prompt=prompt, max_tokens=most, temperature=0, return_token_ids=True).raise_for_status()
        answer: dict[str, Any] = response.json()
        asked.append((prompt, most))
        got.append(answer["choices"][0]["token_ids"])
        return int(answer["usage"]["prompt_tokens_details"]["cached_tokens"])

    slowly = "--chunk-tokens=2"  # so that reading pays on a busy machine too
    with started(
        model_dir, tmp_path / "run", "--prefill=2", f"--path={path}", "--pool-bytes=64MiB", "--placement=load", slowly
    ) as cluster:
        cluster.wait_whole(3)
        moved = set()
        for chat in range(MOST_CHATS):
            first = [rng.randrange(256) for _ in range(rng.randint(100, 300))]
            assert ask(cluster, first, 24) == 0
            said = [*first, *got[-1]]
            stored = (len(said) - 1) // BLOCK_TOKENS  # nobody has computed what follows the last token
            asyncio.run(_known(cluster, said[: stored * BLOCK_TOKENS]))
            if chat % 2:  # Idle workers alternate, so a request in between brings the chat back to its first worker.
                ask(cluster, [1], 1)
            before = asyncio.run(_blocks_read(cluster))[("complete", path)]
            cached = ask(cluster, [*said, *(rng.randrange(256) for _ in range(9))], 8) // BLOCK_TOKENS
            if cached < len(first) // BLOCK_TOKENS:
                continue  # somebody did not answer in time, or was so slow before that computing seemed faster
            read = asyncio.run(_blocks_read(cluster))
            assert set(read) <= {("complete", path), ("deadline_exceeded", None)}
            # Who has computed the first prompt lacks the answer alone, which the decode worker has.
            moved.add(read[("complete", path)] - before >= len(first) // BLOCK_TOKENS)
            if len(moved) == 2:
                break
        else:
            pytest.fail(f"of {MOST_CHATS} second turns none was read by another worker, or each: {moved}")
        cluster.wait_quiet()
        assert not cluster.defects()
    assert got == undivided(model_dir, asked)


async def _blocks_read(cluster: ClusterProcess) -> Counter[tuple[str, str | None]]:
    """How many blocks daemons have read from others, by outcome and path. They say it, since a router's view is old."""
    counts: Counter[tuple[str, str | None]] = Counter()
    directory = GrpcDirectory(f"unix:{cluster.run_dir}/directory.sock", 30)
    channels = Channels(SystemClock(), 60)
    try:
        for node in await directory.nodes():
            status = await rpc.call(channels.to(node.control), api.GET_STATUS, Empty(), 30, str(node.address))
            for read in status.reads:
                counts[read.outcome, read.path and read.path.value] += read.blocks
    finally:
        await directory.close()
        await channels.close()
    return counts


async def _known(cluster: ClusterProcess, tokens: list[int]) -> None:
    """Wait until the directory knows who stores these."""
    directory = GrpcDirectory(f"unix:{cluster.run_dir}/directory.sock")
    try:
        async with asyncio.timeout(60):
            while True:
                with contextlib.suppress(DeadlineExceededError):  # of a single call
                    worker = next(node.worker for node in await directory.nodes() if node.worker is not None)
                    keys = block_keys(Namespace(""), worker.fingerprint, BLOCK_TOKENS, tokens)
                    if any(replica.blocks == len(keys) for replica in await directory.locate(keys)):
                        return
                await asyncio.sleep(0.05)
    finally:
        await directory.close()
