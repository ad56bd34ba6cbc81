"""Daemons on two hosts, with a rank beside each, that hand prompts from one to the other."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from kvferry.handoff import HandoffReport
from kvferry.layout import DType, Layout
from tests.rdma.hosts import Host
from tests.support.daemons import Daemon, directory_server
from tests.support.ranks import Rank, allow_unix_addresses, open_rank

LAYOUT = Layout(layers=4, tensors=2, heads=4, head_dim=32, dtype=DType.FLOAT32, block_tokens=16)
POOL_BYTES = 4 << 20
TOKENS = 304
CONTEXT = 512
SECONDS = 60.0
LIMITED = ("setpriv", "--bounding-set=-ipc_lock", "prlimit", "--memlock=1048576:1048576")
"""Locks a MiB at most: less than a pool."""


@dataclass
class Pair:
    source: Daemon
    target: Daemon
    prefill: Rank
    decode: Rank

    async def hand_off(self, hold: asyncio.Event | None = None, tokens: int = TOKENS) -> HandoffReport:
        """Hand off a new prompt, and check it on arrival. With ``hold``, half of it waits until that is set."""
        num_blocks = LAYOUT.blocks_for(tokens)
        self.prefill.fill(num_blocks)
        return await self.prefill.hand_off(self.decode, num_blocks, hold=hold, seconds=SECONDS)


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
        stack.enter_context(allow_unix_addresses())
        num_blocks = LAYOUT.blocks_for(context)
        prefill = await stack.enter_async_context(open_rank(source.socket_dir, LAYOUT, num_blocks, pool_bytes))
        decode = await stack.enter_async_context(open_rank(target.socket_dir, LAYOUT, num_blocks, pool_bytes))
        yield Pair(source, target, prefill, decode)
