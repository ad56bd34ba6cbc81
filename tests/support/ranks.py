"""Clients with a registered KV cache, and real hand-offs of random KV between them."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from unittest import mock

import numpy as np
import numpy.typing as npt

from kvferry.control import RankPools
from kvferry.errors import KvferryError
from kvferry.handoff import HandoffReport
from kvferry.layout import Layout
from kvferry.workers.client import AsyncClient, KVSpec
from kvferry.workers.client.handoff import paged_cache
from kvferry.workers.session.endpoint import RankEndpoint
from tests.support.daemons import CALL_SECONDS, LAYOUT

_numbers = itertools.count()


@dataclass
class Rank:
    """``kv`` is the cache, as [layer, tensor, block, token, head, dim]."""

    cache: paged_cache.PagedCache
    kv: npt.NDArray[np.float32]

    def fill(self, num_blocks: int) -> None:
        """Put new random content into the first blocks."""
        shape = self.kv[:, :, :num_blocks].shape
        self.kv[:, :, :num_blocks] = np.random.default_rng(next(_numbers)).random(shape, np.float32)

    async def hand_off(
        self,
        receiver: Rank,
        num_blocks: int,
        *,
        first_target: int = 0,
        hold: asyncio.Event | None = None,
        seconds: float = CALL_SECONDS,
    ) -> HandoffReport:
        """Send the first blocks, check them on arrival, and return the last report with the bytes of all.

        With ``hold``, half of the blocks wait until it is set. Raises the receiver's error, or else the sender's.
        """
        name = f"r{next(_numbers)}"
        targets = list(range(first_target, first_target + num_blocks))
        outgoing = self.cache.send(name, num_blocks, timeout=seconds)
        incoming = receiver.cache.receive(name, targets, self.cache.address, timeout=seconds)
        try:
            num_early = num_blocks // 2 if hold else 0
            if hold:
                outgoing.write(list(range(num_early)))
                await hold.wait()
            outgoing.write(list(range(num_early, num_blocks)))
            reports = await incoming
            await outgoing
        finally:
            for handoff in (incoming, outgoing):
                handoff.abort()
                with contextlib.suppress(KvferryError):
                    await handoff
        assert np.array_equal(receiver.kv[:, :, targets], self.kv[:, :, :num_blocks])
        return replace(reports[-1], bytes=sum(report.bytes for report in reports))


@contextlib.asynccontextmanager
async def open_rank(
    socket_dir: Path, layout: Layout = LAYOUT, num_blocks: int = 8, staging_bytes: int = 64 << 10
) -> AsyncIterator[Rank]:
    shape = {"layers": layout.layers, "heads": layout.heads, "head_dim": layout.head_dim, "block_tokens": layout.block_tokens}
    spec = KVSpec("tiny", dtype="float32", **shape)
    kv = np.zeros(replace(layout, blocks=num_blocks).pool_shape, np.float32)
    async with AsyncClient(spec, socket_dir, timeout=CALL_SECONDS) as client:
        yield Rank(await client.register(kv, staging_bytes=staging_bytes), kv)


@contextlib.contextmanager
def allow_unix_addresses() -> Iterator[None]:
    """Let ranks use sidecars that have ``--listen=unix:SOCKET_DIR.control``, which a test reaches in any network namespace."""
    register = RankEndpoint.register

    async def register_with_address(endpoint: RankEndpoint, socket_dir: Path) -> RankPools:
        return replace(await register(endpoint, socket_dir), connector=f"unix:{socket_dir}.control")

    def parse(address: str) -> list[paged_cache._Source]:
        sidecar, local_rank, max_blocks = address.rsplit("/", 2)
        return [paged_cache._Source(sidecar, int(local_rank), int(max_blocks), None)]

    with (
        mock.patch.object(RankEndpoint, "register", register_with_address),
        mock.patch.object(paged_cache, "_parse_sources", parse),
    ):
        yield
