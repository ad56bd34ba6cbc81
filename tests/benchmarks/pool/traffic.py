"""An engine and a directory that load a sidecar with conversations. No KV is copied, because the sidecar never touches it."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Iterator
from hashlib import shake_128
from itertools import count
from pathlib import Path
from random import Random
from typing import Any, TypeVar

import numpy as np

from kvferry.clock import SystemClock
from kvferry.control import Acquire, Acquired, OpenPool, PoolPurpose, Seal
from kvferry.errors import PeerUnavailableError
from kvferry.keys import KEY_BYTES, Fingerprint
from kvferry.kvstore.directory import EmbeddedDirectory, InventoryDigest, InventoryReport
from kvferry.kvstore.directory.placements import NOTHING
from kvferry.layout import CROSS_LAYER, DType, Layout
from kvferry.node import WorkerInfo
from kvferry.proto.codec import api, rpc
from kvferry.proto.codec.framed import FramedChannel
from kvferry.types import NodeAddress, OwnerId, Role
from kvferry.workers.attachment import Attachment, Session, request_pool

R = TypeVar("R")

LAYOUT = Layout(1, 2, 1, 2, DType.UINT8, 16, 1, CROSS_LAYER)
MAX_PROMPT_BLOCKS = 6250  # 100,000 tokens
_HASH_BYTES = 8
_CALL_SECONDS = 60.0
_RETURNING_FRACTION = 0.6
_QUIET_SECONDS = 1.2  # A sidecar with changes reports at least every second.


def draw_requests(num_blocks: int, new_blocks: int) -> Iterator[tuple[int, int]]:
    """Yield the conversation and the length of each request. Pauses last for up to 1.5 turnovers of the pool."""
    random = Random(0)
    max_length = min(MAX_PROMPT_BLOCKS, num_blocks)
    returning: dict[int, tuple[int, int]] = {}
    for step in count():
        conversation, length = returning.pop(step, (step, 0))
        length = min(length + random.randint(1, 2 * new_blocks - 1), max_length)
        yield conversation, length
        if length < max_length and random.random() < _RETURNING_FRACTION:
            pause = 1 + int(1.5 * random.random() ** 3 * num_blocks / new_blocks)
            returning[step + pause] = conversation, length


class Engine(Session):
    """Makes the calls of the vLLM connector's scheduler."""

    _wants_framed = True
    _framed: FramedChannel | None = None

    async def open(self, socket_dir: Path) -> str:
        """Attach to the store, and return its gRPC target."""
        pool = await request_pool(socket_dir, api.OPEN_POOL, OpenPool(PoolPurpose.STORE, 0, 0))
        worker = WorkerInfo(Role.STORE, f"unix:{socket_dir}", "bench", "", 0, LAYOUT, Fingerprint("bench", "0", "uint8"))
        attaching = self.attach(socket_dir / pool.name, worker)
        await self.wait()
        if attaching.done():
            attaching.result()
        return pool.control

    async def on_attached(self, attachment: Attachment) -> None:
        self._framed = attachment.framed

    async def on_lost(self, error: PeerUnavailableError, /) -> None:
        """The next call fails, and ends the benchmark."""

    async def look_up(self, conversation: int, length: int) -> tuple[Acquire, Acquired]:
        packed = shake_128(b"%d" % conversation).digest(KEY_BYTES * length)
        keys = struct.unpack(f"{KEY_BYTES}s" * length, packed)
        hashes = struct.unpack_from(f"{_HASH_BYTES}s" * length, packed)
        request = Acquire(OwnerId(f"{conversation}-{length}/prefill"), keys, length, engine_hashes=hashes)
        return request, await self._call(api.ACQUIRE, request)

    async def save(self, request: Acquire, acquired: Acquired) -> None:
        new = slice(acquired.cached_blocks, None)
        await self._call(api.SEAL, Seal(request.owner, acquired.blocks[new], request.keys[new]))
        await self._call(api.RELEASE, request.owner)

    async def _call(self, method: rpc.Rpc[Any, R], request: object) -> R:
        if self._framed is None:
            raise PeerUnavailableError("the sidecar has no framed socket")
        return await self._framed.call(method, request, _CALL_SECONDS, "the sidecar")


class CountingDirectory(EmbeddedDirectory):
    """Keeps only the digest of each inventory. That is all that a sidecar can check, and leaves the machine's CPUs to it."""

    def __init__(self) -> None:
        super().__init__(SystemClock())
        self.digests: dict[NodeAddress, InventoryDigest] = {}

    async def report(self, report: InventoryReport) -> InventoryDigest:
        before = NOTHING if report.anew else self.digests.get(report.address, NOTHING)
        words = np.frombuffer(b"".join(report.stored + report.removed), "<u4")
        xor = before.xor ^ int(np.bitwise_xor.reduce(words[:: KEY_BYTES // words.itemsize]))
        self.digests[report.address] = InventoryDigest(before.blocks + len(report.stored) - len(report.removed), xor)
        return self.digests[report.address]

    async def wait_until_quiet(self) -> None:
        before = None
        while before != self.digests:
            before = dict(self.digests)
            await asyncio.sleep(_QUIET_SECONDS)
