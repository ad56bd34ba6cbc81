"""What is set up wrong costs time, not answers: the engines say what it is, and go on."""

from __future__ import annotations

import asyncio
import contextlib
import random
from pathlib import Path

import pytest

from tests.support.daemons import Daemon, directory_server, eventually
from tests.support.tiny_models import VOCAB_SIZE, tiny_llama
from tests.vllm.support.engines import POOL_BYTES, Engine
from tests.vllm.support.installed import PYTHON

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm")
@pytest.mark.parametrize(("role", "is_staged"), [("kv_producer", True), ("kv_both", False)])
async def test_pipeline_parallel_kv_producer_does_not_move_its_kv_cache_into_the_sidecars_shared_memory(
    tmp_path: Path, role: str, is_staged: bool
) -> None:
    """With several steps in flight, vLLM defers freeing blocks only on an engine that consumes KV."""
    model = tiny_llama(tmp_path / "model", head_dim=32)
    overrides = {"pipeline_parallel_size": 2}
    socket = tmp_path / "directory.sock"
    async with directory_server(socket) as directory, contextlib.AsyncExitStack() as stack:
        daemon = Daemon("d", tmp_path, f"unix:{socket}", pool_bytes=POOL_BYTES)
        stack.push_async_callback(daemon.close)
        await daemon.ready(directory)
        engine = Engine(PYTHON, model, daemon, role, 32, overrides=overrides, socket_dir=str(daemon.socket_dir))
        stack.push_async_callback(engine.kill)
        await engine.start()
        log = engine.log.read_text()
        assert log.count("attached to") == 2
        assert log.count("moved the KV cache to the sidecar's arena") == (0 if is_staged else 2)


@pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm")
async def test_engine_attaches_to_a_sidecar_that_starts_late_and_incompatible_decode_engines_recompute_the_kv(
    tmp_path: Path,
) -> None:
    draw = random.Random(1)
    asked = [[draw.randrange(VOCAB_SIZE) for _ in range(length)] for length in (40, 200, 500)]
    right, wrong = (tiny_llama(tmp_path / f"model-{seed}", seed, head_dim=32) for seed in range(2))
    socket = tmp_path / "directory.sock"
    async with directory_server(socket) as directory, contextlib.AsyncExitStack() as stack:

        async def engine(name: str, role: str, model: Path, block_tokens: int) -> tuple[Engine, Daemon]:
            daemon = Daemon(name, tmp_path, f"unix:{socket}", pool_bytes=POOL_BYTES)
            stack.push_async_callback(daemon.close)
            await daemon.ready(directory)
            made = Engine(PYTHON, model, daemon, role, block_tokens, socket_dir=str(daemon.socket_dir), attach_seconds=1)
            stack.push_async_callback(made.kill)
            return made, daemon

        prefill, late = await engine("prefill", "kv_producer", right, 32)
        others = {
            "revision": (await engine("other-revision", "kv_consumer", wrong, 32))[0],
            "--block-size: 32 here, 64 there": (await engine("other-blocks", "kv_consumer", right, 64))[0],
        }
        late.kill()
        await asyncio.gather(prefill.start(), *(other.start() for other in others.values()))
        assert "until a sidecar serves" in prefill.log.read_text()
        own = [(await prefill.ask(tokens, 12)).tokens for tokens in asked]
        late.start()
        await late.ready(directory)

        async def is_attached() -> bool:
            return late.log.read_text().count("worker attached") == 1

        await eventually(is_attached, "attached", 30)
        assert [(await prefill.ask(tokens, 12)).tokens for tokens in asked] == own
        for reason, decode in others.items():
            alone = [(await decode.ask(tokens, 12)).tokens for tokens in asked]
            decode.forget()
            for tokens, expected in zip(asked, alone, strict=True):
                params = (await prefill.ask(tokens, 1, {"do_remote_decode": True})).params
                assert params is not None
                assert (await decode.ask(tokens, 12, params)).tokens == expected
            told = [line for line in decode.log.read_text().splitlines() if "recomputing the prompt" in line]
            assert len(told) == len(asked)
            assert any(reason in line for line in told), told
