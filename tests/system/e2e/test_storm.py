"""Overload and clients that leave, over tiny pools: what is answered is right, and nothing stays held. Deaths are in chaos/."""

from __future__ import annotations

import asyncio
import contextlib
import random
from pathlib import Path
from typing import Any

import httpx
import pytest
import torch

from tests.support.tiny_models import EOS, tiny_llama, tiny_qwen3
from tests.system.e2e.cluster_process import ClusterProcess, started
from tests.system.e2e.load import LONGEST_ASK, Load, load_model, make_asks, put_under_load

pytestmark = pytest.mark.e2e

SEED = 20
CLIENTS = 16
DEADLINE = 12.0
SECONDS = 8.0


@pytest.mark.parametrize(
    ("build", "arguments"),
    [
        (tiny_llama, ("--prefill-block-tokens=16", "--decode-block-tokens=32")),
        (tiny_qwen3, ("--prefill-block-tokens=32", "--decode-block-tokens=16", "--path=tcp")),
    ],
    ids=["llama-16-to-32-shm", "qwen3-32-to-16-tcp"],
)
def test_overload_gives_right_responses_or_clean_refusals(build: Any, arguments: tuple[str, ...], tmp_path: Path) -> None:
    """Of the longest prompt and its answer, two fit into a pool: sequences give way, cached blocks are evicted all the time."""
    model = build(tmp_path / "model", seed=SEED)
    load = Load(make_asks(model, random.Random(SEED), 40), CLIENTS, DEADLINE, seed=str(SEED))
    common = ("--prefill=2", "--decode=2", "--chunk-tokens=64", "--pool-bytes=256KiB", f"--context={LONGEST_ASK + 20}")
    with started(model, tmp_path / "run", *common, *arguments, f"--request-timeout={DEADLINE}") as cluster:
        cluster.wait_whole(4)
        tally = asyncio.run(put_under_load(cluster, load, SECONDS))
        assert not tally.wrong, "\n".join(tally.wrong)
        # Whoever waits for room longer than the deadline is told so; nothing else may go wrong while nobody dies.
        assert set(tally.ends) <= {"whole", "left", "429", "504", "deadline_exceeded"}, tally.ends
        assert tally.ends["whole"] >= CLIENTS, tally.ends
        cluster.wait_quiet(DEADLINE + 10)
        assert not cluster.defects()


def test_client_disconnects_leak_no_kv_blocks(tmp_path: Path) -> None:
    """At every moment of a request, the ends of very short ones included: there the caller leaves while calls end."""
    model = tiny_llama(tmp_path / "model", seed=SEED)
    with started(model, tmp_path / "run", "--chunk-tokens=32", "--pool-bytes=1MiB") as cluster:
        cluster.wait_whole(2)
        asyncio.run(_leave_everywhere(cluster, random.Random(SEED)))
        cluster.wait_quiet()
        ended_by_first = [ask for ask in _first_is_last(model) if ask]
        for prompt in ended_by_first:
            for stream in (False, True):
                answer = cluster.complete(prompt=prompt, max_tokens=8, temperature=0, stream=stream)
                assert answer.status_code == 200, answer.text
                assert '"finish_reason":"stop"' in answer.text
        cluster.wait_quiet()


async def _leave_everywhere(cluster: ClusterProcess, rng: random.Random) -> None:
    body: dict[str, Any] = {"model": cluster.model, "temperature": 0, "ignore_eos": True, "stream": True}

    async def leave(client: httpx.AsyncClient, moment: float, tokens: int, max_tokens: int) -> None:
        prompt = [rng.randrange(256) for _ in range(tokens)]
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(moment):
                await client.post("/v1/completions", json={**body, "prompt": prompt, "max_tokens": max_tokens})

    async with httpx.AsyncClient(timeout=30, trust_env=False, base_url=cluster.url) as client:
        for moment in range(40):
            await leave(client, moment * 0.006, 300, 50)
            await leave(client, moment * 0.0015, 20, 1 + moment % 3)
        # More than the pool has room for: most leave while they wait for blocks.
        await asyncio.gather(*(leave(client, rng.uniform(0, 1.5), 700, 100) for _ in range(16)))


def _first_is_last(model_dir: Path) -> list[list[int]]:
    """A few prompts to which the model has nothing to say."""
    prompts = torch.randint(0, 256, (4000, 3), generator=torch.Generator().manual_seed(SEED))
    with torch.inference_mode():
        first = load_model(model_dir)(prompts).logits[:, -1].argmax(-1)
    found: list[list[int]] = prompts[first == EOS][:8].tolist()
    assert found
    return found
