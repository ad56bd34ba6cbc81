"""Daemons on two hosts, with a worker beside each, that hand prompts from one to the other."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from kvferry.handoff import HandoffReport
from kvferry.layout import DType, Layout
from kvferry.types import RequestId, Role, decode_owner, prefill_owner
from tests.rdma.hosts import Host
from tests.support.daemons import Daemon, Worker, directory_server, worker_info

LAYOUT = Layout(layers=4, tensors=2, heads=4, head_dim=32, dtype=DType.FLOAT32, block_tokens=16)
POOL_BYTES = 4 << 20
TOKENS = 300
CONTEXT = 512
SECONDS = 60.0
LIMITED = ("setpriv", "--bounding-set=-ipc_lock", "prlimit", "--memlock=1048576:1048576")
"""Locks a MiB at most: less than a pool."""


@dataclass
class Pair:
    source: Daemon
    target: Daemon
    prefill: Worker
    decode: Worker

    async def hand_off(self, request: str, hold: asyncio.Event | None = None, tokens: int = TOKENS) -> HandoffReport:
        """All of a prompt, layer by layer; checked on arrival, and free on both sides afterwards.

        With ``hold`` half of it waits until that is set.
        """
        owner = prefill_owner(RequestId(request))
        ticket = await self.target.open_grant(request, tokens, seconds=SECONDS)
        source = (await self.prefill.acquire(owner, LAYOUT.blocks_for(tokens))).blocks
        try:
            self.prefill.fill(source, seed=len(request))
            spans = self.prefill.layer_by_layer(tokens, chunk=128)
            half = len(spans) // 2
            report = await self.prefill.push(owner, ticket, spans[:half], hold, spans[half:], SECONDS)
            blocks = await self.decode.await_grant(ticket)
            assert np.array_equal(self.decode.tokens(blocks, tokens), self.prefill.tokens(source, tokens))
            await self.decode.release(decode_owner(RequestId(request)))
            return report
        finally:
            await self.prefill.release(owner)


@contextlib.asynccontextmanager
async def daemons(
    folder: Path,
    hosts: tuple[Host, Host],
    path: str = "require=rdma",
    limited: str = "",
    pool_bytes: int = POOL_BYTES,
    context: int = CONTEXT,
    flags: tuple[Sequence[str], Sequence[str]] = ((), ()),
) -> AsyncIterator[Pair]:
    """Control is by unix sockets, which no network namespace keeps apart; pages have the cable between the hosts only.

    ``limited``: the daemon, "p" or "d", that may lock little memory. ``flags``: extra flags for each daemon.
    """
    socket = folder / "directory.sock"
    async with directory_server(socket) as directory, contextlib.AsyncExitStack() as stack:
        started = []
        for name, host, extra in zip(("p", "d"), hosts, flags, strict=True):
            listen = (f"--listen=unix:{folder / name}.control", f"--data-listen={host.ipv4}:0", f"--path={path}")
            daemon = Daemon(
                name,
                folder,
                f"unix:{socket}",
                *listen,
                *extra,
                pool_bytes=pool_bytes,
                within=(*host.command, *(LIMITED if name == limited else ())),
            )
            stack.push_async_callback(daemon.close)
            started.append(daemon)
        for daemon in started:
            await daemon.ready(directory)
        source, target = started
        prefill = await stack.enter_async_context(Worker(source.socket_dir, worker_info(Role.PREFILL, LAYOUT, context)))
        decode = await stack.enter_async_context(Worker(target.socket_dir, worker_info(Role.DECODE, LAYOUT, context)))
        for worker in (prefill, decode):
            worker.arena.touch()  # One system call costs less than the page faults.
        yield Pair(source, target, prefill, decode)
