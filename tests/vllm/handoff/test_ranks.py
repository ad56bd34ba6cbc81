"""Engines of two ranks, each with a daemon of its own: heads go to the rank that has the same ones."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from tests.support.daemons import Daemon, StoreDaemon, all_free, directory_server, eventually
from tests.support.tiny_models import VOCAB_SIZE, tiny_llama
from tests.vllm.support.engines import POOL_BYTES, Engine, Pair
from tests.vllm.support.fleet import NUM_OUTPUT_TOKENS, expected_tokens, make_prompts
from tests.vllm.support.installed import PYTHON

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(900)]

RANKS = 2


@pytest_asyncio.fixture(loop_scope="module", scope="module")
async def engines(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[tuple[Pair, dict[str, Daemon]]]:
    """A pair, of which the prefill engine has a store; and all daemons."""
    if not PYTHON:
        pytest.skip("needs vLLM: run make test-vllm")
    folder = tmp_path_factory.mktemp("ranks")
    model = tiny_llama(folder / "model", head_dim=32)
    socket = folder / "directory.sock"
    async with directory_server(socket, knows_blocks=True) as directory, contextlib.AsyncExitStack() as stack:
        names = [f"{name}-{rank}" for name in ("prefill", "decode", "store") for rank in range(RANKS)]
        daemons = {}
        for name in names:
            kind = StoreDaemon if name.startswith("store") else Daemon
            daemons[name] = kind(name, folder, f"unix:{socket}", pool_bytes=POOL_BYTES)
        for daemon in daemons.values():
            stack.push_async_callback(daemon.close)
            await daemon.ready(directory)

        def engine(name: str, role: str, **extra: Any) -> Engine:
            folders: dict[str, Any] = {"socket_dir": str(folder / f"{name}-{{rank}}"), **extra}
            as_on_gpu = name == "prefill"  # which answers to whatever else there is
            return Engine(PYTHON, model, daemons[f"{name}-0"], role, 32, RANKS, as_on_gpu=as_on_gpu, **folders)

        prefill = engine("prefill", "kv_both", store_dir=str(folder / "store-{rank}"))
        decode = engine("decode", "kv_consumer")
        for one in (prefill, decode):
            stack.push_async_callback(one.kill)
        await asyncio.gather(prefill.start(), decode.start())
        yield Pair(prefill, decode, daemons["prefill-0"], daemons["decode-0"], directory), daemons


def prompts(count: int, seed: int) -> list[list[int]]:
    draw = random.Random(seed)
    return [[draw.randrange(VOCAB_SIZE) for _ in range(draw.randrange(1, 600))] for _ in range(count)]


async def test_handoff_between_multi_rank_engines_gives_the_same_tokens_as_a_single_engine(
    engines: tuple[Pair, dict[str, Daemon]],
) -> None:
    pair, daemons = engines
    asked = prompts(20, seed=1)
    single = [(await pair.prefill.ask(tokens, 12)).tokens for tokens in asked]
    assert len(set(single)) > 15, "the prompts matter"
    assert [(await pair.ask(tokens, 12)).tokens for tokens in asked] == single
    for rank in range(RANKS):
        handoffs = (await daemons[f"prefill-{rank}"].status()).handoffs[: len(asked)]
        assert [handoff.error for handoff in handoffs] == [None] * len(asked), "each rank's part has come from its like"
    for daemon in daemons.values():
        await eventually(lambda daemon=daemon: all_free(daemon), "free")  # type: ignore[misc]


async def test_each_tp_rank_loads_its_kv_shard_from_its_own_store(engines: tuple[Pair, dict[str, Daemon]]) -> None:
    pair, daemons = engines
    asked = prompts(10, seed=2)

    async def found(rank: int) -> int:
        return sum(use.found for use in (await daemons[f"store-{rank}"].status()).namespaces)

    before = [await found(rank) for rank in range(RANKS)]
    computed = [(await pair.prefill.ask(tokens, 12)).tokens for tokens in asked]
    pair.prefill.forget()
    assert [(await pair.prefill.ask(tokens, 12)).tokens for tokens in asked] == computed
    blocks = sum(len(tokens) // 32 for tokens in asked)
    assert [await found(rank) - earlier for rank, earlier in enumerate(before)] == [blocks] * RANKS


async def test_weight_update_works_with_host_staging_and_async_scheduling(engines, tmp_path):
    pair, daemons = engines
    asked = make_prompts("update")
    original = Path((await daemons["store-0"].status()).info.worker.model_dir)
    for checkpoint in (original, tiny_llama(tmp_path / "new", 1, head_dim=32), original):
        await eventually(pair.all_free, "free", 30)
        before = {handoff.report.request for handoff in (await pair.source.status()).handoffs}
        pair.prefill.reload(checkpoint)
        pair.decode.reload(checkpoint)
        assert [list((await pair.ask(tokens, NUM_OUTPUT_TOKENS)).tokens) for tokens in asked] == expected_tokens(
            checkpoint, asked
        )
        handoffs = (await pair.source.status()).handoffs
        assert [handoff.error for handoff in handoffs if handoff.report.request not in before] == [None] * len(asked)


async def test_tp1_and_tp2_hand_off_to_each_other(tmp_path: Path) -> None:
    """Either computes what the other answers; the single one has all heads, and the two half of them each."""
    if not PYTHON:
        pytest.skip("needs vLLM: run make test-vllm")
    socket = tmp_path / "directory.sock"
    draws = prompts(20, seed=3)
    model = tiny_llama(tmp_path / "model", head_dim=32)
    async with directory_server(socket) as directory, contextlib.AsyncExitStack() as stack:
        daemons = [Daemon(name, tmp_path, f"unix:{socket}", pool_bytes=POOL_BYTES) for name in ("one-0", "two-0", "two-1")]
        for daemon in daemons:
            stack.push_async_callback(daemon.close)
            await daemon.ready(directory)
        one, two = (
            Engine(PYTHON, model, daemon, "kv_both", 32, ranks, socket_dir=str(tmp_path / f"{name}-{{rank}}"))
            for name, ranks, daemon in (("one", 1, daemons[0]), ("two", 2, daemons[1]))
        )
        for engine in (one, two):
            stack.push_async_callback(engine.kill)
        await asyncio.gather(one.start(), two.start())
        single = [(await one.ask(tokens, 12)).tokens for tokens in draws]
        one.forget()
        for prefill, decode, asked, expected in ((one, two, draws[:10], single[:10]), (two, one, draws[10:], single[10:])):
            pair = Pair(prefill, decode, daemons[0], daemons[1], directory)
            assert [(await pair.ask(tokens, 12)).tokens for tokens in asked] == expected
        sent = [[handoff.error for handoff in (await daemon.status()).handoffs] for daemon in daemons]
        assert sent == [[None] * 20, [None] * 10, [None] * 10], "all came, in two parts"
        for daemon in daemons:
            await eventually(lambda daemon=daemon: all_free(daemon), "free", 60)  # type: ignore[misc]
