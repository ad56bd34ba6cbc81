"""Suspends the receiving daemon during a hand-off, and resumes it after the source blocks have been reused."""

from __future__ import annotations

import asyncio
import os
import random
import signal
import time
from collections.abc import Awaitable
from pathlib import Path as FilePath

import numpy as np
import numpy.typing as npt
import pytest

from kvferry.errors import DeadlineExceededError, KvferryError, OutOfBlocksError, Stage
from kvferry.handoff import Ticket
from kvferry.layout import DType, Layout
from kvferry.types import BlockId, OwnerId, Path, RequestId, Role, decode_owner
from tests.support.daemons import Control, Worker, all_free, eventually, processes, worker_info

LAYOUT = Layout(layers=8, tensors=2, heads=2, head_dim=64, dtype=DType.FLOAT32, block_tokens=16)
# 6 MiB, more than sockets hold, and little enough that all of it can be on its way at once. Each hand-off takes all blocks, so
# that none is left out of what is reused.
BLOCKS = 48
TOKENS = BLOCKS * LAYOUT.block_tokens
CHUNK = 128
DEADLINE = 1.5
MIN_ROUNDS = 3
MAX_ROUNDS = 12


@pytest.mark.parametrize("path", [Path.SHM, Path.TCP], ids=lambda path: path.value)
async def test_late_writes_of_a_suspended_sidecar_do_not_reach_reused_blocks(
    path: Path, tmp_path: FilePath, run_seed: int
) -> None:
    """The source blocks are overwritten during the suspension, and the destination blocks are granted again right after it."""
    seed = run_seed
    rng = random.Random(seed)
    pool_bytes = BLOCKS * LAYOUT.block_bytes
    async with (
        processes(tmp_path, f"--path={path.value}", pool_bytes=pool_bytes) as pair,
        Worker(pair.source.socket_dir, worker_info(Role.PREFILL, LAYOUT, TOKENS)) as prefill,
        Worker(pair.target.socket_dir, worker_info(Role.DECODE, LAYOUT, TOKENS)) as decode,
    ):
        await _hand_off(pair.target, prefill, decode, "before")  # what follows needs no new connection
        ended: list[tuple[KvferryError, float]] = []
        saw_daemon_timeout = False
        for number in range(MAX_ROUNDS):
            first = OwnerId(f"first-{number}")
            second = OwnerId(f"second-{number}")
            ticket = await pair.target.open_grant(f"first-{number}", TOKENS, seconds=rng.choice((DEADLINE, 10.0)))
            source = await _filled(prefill, first, seed=2 * number)
            begun = time.monotonic()
            stopped = asyncio.Event()
            pages = prefill.layer_by_layer(TOKENS, CHUNK)
            early = rng.randrange(len(pages))
            pushing = asyncio.create_task(prefill.push(first, ticket, pages[:early], stopped, pages[early:], DEADLINE))
            waiting = asyncio.create_task(decode.await_grant(ticket))
            await asyncio.sleep(rng.uniform(0, 0.01))
            pair.target.process.send_signal(signal.SIGSTOP)
            # The signal takes effect asynchronously.
            await asyncio.to_thread(os.waitid, os.P_PID, pair.target.process.pid, os.WSTOPPED)
            stopped.set()
            try:
                with pytest.raises(KvferryError) as caught:
                    await pushing
                took = time.monotonic() - begun
                where = caught.value.where
                ended.append((caught.value, took))
                is_from_daemon = (where.stage, where.peer, where.path) == (Stage.HANDOFF, str(ticket.target), path)
                saw_daemon_timeout |= is_from_daemon and isinstance(caught.value, DeadlineExceededError)
                content = prefill.tokens(source, TOKENS)
                await prefill.release(first)
                await eventually(lambda: all_free(pair.source), "the source is free although its peer is stopped")
                source = await _filled(prefill, second, seed=2 * number + 1)
            finally:
                pair.target.process.send_signal(signal.SIGCONT)
            await _require_lost_or_right(decode, waiting, decode_owner(RequestId(first)), content)
            again = await _grant_when_free(pair.target, f"second-{number}")
            assert set(again.grant.blocks) == set(ticket.grant.blocks)
            await prefill.push(second, again, prefill.layer_by_layer(TOKENS, CHUNK))
            blocks = await decode.await_grant(again)
            for _ in range(2):
                assert np.array_equal(decode.tokens(blocks, TOKENS), prefill.tokens(source, TOKENS)), f"seed {seed}, {number}"
                await asyncio.sleep(0.2)  # nothing comes later either
            await prefill.release(second)
            await decode.release(decode_owner(RequestId(f"second-{number}")))
            if saw_daemon_timeout and number + 1 >= MIN_ROUNDS:
                break
        # The daemon's error has only 0.1 s to beat the caller's own deadline, so on a busy host some rounds end with the latter.
        assert saw_daemon_timeout, f"{ended} {seed}"


async def _hand_off(target: Control, prefill: Worker, decode: Worker, request: str) -> None:
    ticket = await target.open_grant(request, TOKENS)
    await prefill.acquire(OwnerId(request), BLOCKS)
    await prefill.push(OwnerId(request), ticket, prefill.layer_by_layer(TOKENS, CHUNK))
    await decode.await_grant(ticket)
    await prefill.release(OwnerId(request))
    await decode.release(decode_owner(RequestId(request)))


async def _require_lost_or_right(
    decode: Worker, waiting: Awaitable[tuple[BlockId, ...]], owner: OwnerId, content: npt.NDArray[np.float32]
) -> None:
    """Require that the grant failed or holds the original bytes, which may have reached the socket buffers before the abort."""
    try:
        blocks = await waiting
    except KvferryError:
        return
    assert np.array_equal(decode.tokens(blocks, TOKENS), content)
    await decode.release(owner)


async def _filled(worker: Worker, owner: OwnerId, seed: int) -> tuple[BlockId, ...]:
    """All blocks of the pool, with random content."""
    blocks = (await worker.acquire(owner, BLOCKS)).blocks
    worker.fill(blocks, seed)
    return blocks


async def _grant_when_free(daemon: Control, request: str) -> Ticket:
    """All blocks, at the first moment at which they can be had."""
    async with asyncio.timeout(30):
        while True:
            try:
                return await daemon.open_grant(request, TOKENS)
            except OutOfBlocksError:
                await asyncio.sleep(0.001)
