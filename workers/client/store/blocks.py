"""Copies blocks between a caller's tensors and the sidecar's store pool."""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import fields, replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, Protocol, TypeVar

import numpy as np

from kvferry.control import OpenedPool, OpenPool, PoolPurpose
from kvferry.errors import (
    ContextLengthError,
    FingerprintMismatchError,
    LayoutMismatchError,
    PeerUnavailableError,
    Stage,
    Where,
)
from kvferry.keys import BlockKey, Namespace, fingerprint_differences
from kvferry.kvstore.socket_paths import resolve_socket_dir
from kvferry.kvstore.value_heads import VALUES_MODEL
from kvferry.layout import CROSS_LAYER, FieldDifference, Layout, render_differences
from kvferry.node import WorkerInfo
from kvferry.proto.codec import api
from kvferry.types import BlockId, Role
from kvferry.workers.attachment import Attachment, request_pool
from kvferry.workers.client.memory.arrays import Array, view_as
from kvferry.workers.client.memory.tensors import KVTensors
from kvferry.workers.client.sidecar.session import Context, PoolSession
from kvferry.workers.client.sidecar.thread_channels import ThreadChannels
from kvferry.workers.client.spec import KVSpec, is_foreign
from kvferry.workers.client.store.sharing import Sharing
from kvferry.workers.device.pages import Indices
from kvferry.workers.session.discarding import discard_blocks
from kvferry.workers.session.holds import Hold
from kvferry.workers.session.tasks import run_blocking

T = TypeVar("T")

MAX_KEYS = 1 << 17  # The maximum number of block keys in one RPC to the sidecar, which keeps it within the message size limit.
# Copies up to this size run directly on the event loop. They take about a millisecond at most, which does not justify switching
# to a worker thread and back.
_MAX_INLINE_BYTES = 8 << 20
# A read that takes longer than this asks the sidecar to confirm that its blocks were still protected from eviction. The sidecar
# drops a client that stalls for several seconds, and may then reuse the blocks.
MAX_UNCONFIRMED_SECONDS = 1.0
_RETRY_SECONDS = 0.2


class Blocks(Protocol):
    """A caller's KV memory, addressed by block.

    ``copy`` moves blocks to or from the sidecar's pool. ``events`` are the device events that must complete before a copy.
    """

    @property
    def events(self) -> Sequence[Any]: ...

    def copy(self, blocks: Indices, pool: Array, slots: Indices, *, to_pool: bool) -> None: ...


class Named(NamedTuple):
    """Extra lookup data with which the sidecar can find KV that earlier kvferry releases stored separately per rank.

    Those releases derived a block's key by hashing the application's string key with a salt for the rank.

    Attributes:
        names: The application's string keys for the first blocks to read.
        shard_salts: The salt of each rank.
    """

    names: Sequence[str]
    shard_salts: Sequence[str]


class _RejoinError(Exception):
    """Raised when a client of a shared store pool loses its sidecar connection, to restart the attach loop with a new ID.

    The sidecar tracks block references by that ID (``engine_id``), so the new session inherits none from the old one.
    """


class StoreSession(PoolSession):
    """One rank's connection to the sidecar's store pool, through which it puts and gets KV blocks.

    If the pool holds another model's blocks, attaching fails, or discards them if ``replaces`` is true. ``sharing`` selects a
    pool that several ranks share.

    Each read sends ``token_salt``, the salt with which the client hashes tokens into block keys. The sidecar needs it to let
    operators look up stored prompts, including those from the client's earlier runs.

    Attributes:
        thread_channels: The latest attachment's connections for other threads.
    """

    _wants_framed = True

    def __init__(
        self, context: Context, spec: KVSpec, namespace: Namespace, *, replaces: bool, sharing: Sharing | None = None
    ) -> None:
        layout = replace(spec.layout, order=CROSS_LAYER)
        fingerprint = spec.fingerprint
        # How this rank describes itself to the sidecar when it has a store pool to itself. The "unix:" address makes the sidecar
        # allocate the pool's blocks, because a worker without an address is assumed to allocate them itself.
        self._alone = WorkerInfo(Role.STORE, f"unix:{context.socket_dir}", fingerprint.model, "", 0, layout, fingerprint)
        super().__init__(context, self._alone)
        self.spec = spec
        self.token_salt = ""
        self._namespace = namespace
        self._replaces = replaces
        self._sharing = sharing
        self._pool_dir = context.socket_dir
        self.thread_channels: ThreadChannels | None = None

    async def is_shared(self) -> bool:
        """Wait until the sidecar is up, and return whether this rank shares a store pool with others. This does not attach."""
        if self._sharing is None:
            return False
        self.context.jobs.follow_progress(self.context.socket_dir)
        await self.context.wait_for_sidecar()
        while True:
            socket_dir = resolve_socket_dir(self.context.socket_dir)
            try:
                await request_pool(socket_dir, api.OPEN_POOL, self._sharing.build_request())
            except PeerUnavailableError:
                self._is_unreachable = True
                await asyncio.sleep(_RETRY_SECONDS)
            else:
                self._is_unreachable = False
                return True

    async def stay_attached(
        self, socket_dir: Path, worker: WorkerInfo, locate: Callable[[Path], Awaitable[Path]] | None = None
    ) -> None:
        while True:
            self.worker = self._alone
            if self._sharing is not None and await self.is_shared():
                self.worker = self._sharing.describe(self._alone, f"client-{secrets.token_hex(8)}")
            with suppress(_RejoinError):
                return await super().stay_attached(socket_dir, self.worker, locate)

    async def open_pool(self, socket_dir: Path) -> Path:
        request = OpenPool(PoolPurpose.STORE, self.context.local_rank, self.spec.tp_rank)
        if self._sharing is not None and self.worker.engine_id:
            request = self._sharing.build_request()
        pool = await request_pool(socket_dir, api.OPEN_POOL, request)
        if not self._replaces:
            _require_same_format(self.worker, pool)
        self._pool_dir = socket_dir / pool.name
        return self._pool_dir

    async def on_attached(self, attachment: Attachment) -> None:
        await super().on_attached(attachment)
        if attachment.framed is not None:
            self.thread_channels = ThreadChannels(self.context.jobs, attachment, self._pool_dir)

    async def leave_arena(self) -> None:
        if self.thread_channels is not None:
            await self.thread_channels.close()

    async def close(self) -> None:
        await self.leave_arena()
        await super().close()

    async def on_lost(self, error: PeerUnavailableError) -> None:
        await super().on_lost(error)
        if self._sharing is not None:
            raise _RejoinError

    def hold(self, attachment: Attachment, keys: tuple[BlockKey, ...], retention: float = 0.0) -> Hold:
        return Hold(self.context.jobs, attachment, keys, self._namespace, retention_seconds=retention)

    async def put(
        self,
        keys: tuple[BlockKey, ...],
        tensors: Blocks,
        blocks: Indices,
        key_salt: str = "",
        retention: float = 0.0,
        *,
        part: int = 0,
        num_parts: int = 1,
    ) -> int:
        """Store all blocks or none, and return their number.

        ``key_salt`` is the salt that was hashed into ``keys``. The sidecar needs it to let operators find blocks by their prompt.

        If ``num_parts`` exceeds 1, that many clients each write one slice of every block, and this one writes slice number
        ``part``. The blocks become readable once all slices are written.
        """
        attachment = await self.use()
        if len(keys) > (limit := count_max_keys(attachment)):
            hint = "Store fewer blocks per call, or raise the sidecar's --store-bytes."
            raise ContextLengthError(f"cannot store {len(keys)} blocks at once", why=f"the limit is {limit}", hint=hint)
        if not keys:
            return 0
        with self.hold(attachment, keys, retention) as hold:
            first = await (hold.reserve(key_salt) if num_parts == 1 else hold.reserve_part(part, num_parts, key_salt))
            if first < len(keys):
                await _copy(attachment, hold.blocks[first:], tensors, blocks[first:], to_pool=True)
                await hold.commit(first)
        return len(keys)

    async def get_into(self, keys: tuple[BlockKey, ...], tensors: KVTensors, blocks: Indices, retention: float = 0.0) -> int:
        """Copy the longest available prefix of ``keys`` to ``blocks``, and return its length."""
        return await self.read(keys, lambda count: (tensors, blocks[:count]), retention)

    async def get(self, keys: tuple[BlockKey, ...], retention: float = 0.0) -> Array:
        """Return the longest available prefix as a new array ``[layers, tensors, tokens, heads, head_dim]``."""
        kv = self._allocate(0)

        def allocate(count: int) -> tuple[KVTensors, Indices]:
            nonlocal kv
            kv = self._allocate(count)
            return KVTensors(self.spec, kv, "kv", kv.shape[2]), np.arange(count)

        await self.read(keys, allocate, retention)
        return kv

    async def lookup(self, keys: tuple[BlockKey, ...]) -> int:
        """Fetch the longest stored prefix of ``keys`` into the sidecar's memory, and return its length in blocks."""
        return await self.read(keys, None, 0.0)

    async def read(
        self,
        keys: tuple[BlockKey, ...],
        get_target: Callable[[int], tuple[Blocks, Indices]] | None,
        retention: float,
        named: Named | None = None,
        *,
        skip_objects: bool = False,
    ) -> int:
        """Read the longest stored prefix of ``keys``, and return its length in blocks.

        ``get_target(length)`` returns the destination tensors and block IDs. If ``get_target`` is None, nothing is copied.
        """
        attachment = await self.use()
        started = time.monotonic()
        with self.hold(attachment, keys[: count_max_keys(attachment)], retention) as hold:
            names, shard_salts = named or Named((), ())
            slots = await hold.lease(names=names, shard_salts=shard_salts, key_salt=self.token_salt, skip_objects=skip_objects)
            if slots and get_target is not None:
                await _copy(attachment, slots, *get_target(len(slots)), to_pool=False)
                await confirm_read(hold, started)
        return len(slots)

    async def discard(self, keys: Sequence[BlockKey], first: int) -> None:
        """Delete a prefix's blocks from index ``first`` on, because that one is bad."""
        await self.use()
        await discard_blocks(self._pool_dir, keys, first)

    def _allocate(self, num_blocks: int) -> Array:
        spec = self.spec
        layout = self.spec.layout
        shape = (layout.layers, layout.tensors, num_blocks * layout.block_tokens, layout.heads, layout.head_dim)
        if (framework := str(spec.dtype).partition(".")[0]) not in ("torch", "paddle"):
            framework = "torch" if is_foreign(spec.dtype_name) else "numpy"
        return view_as(framework, np.empty(num_blocks * layout.block_bytes, np.uint8), spec.dtype_name, shape)


def count_max_keys(attachment: Attachment) -> int:
    """Return the largest number of blocks that one read or write can hold in the pool."""
    return min(attachment.attached.layout.blocks, MAX_KEYS)


async def probe(attachment: Attachment, keys: Sequence[BlockKey]) -> list[bool]:
    """Return whether the sidecar has each block in memory or on an open disk."""
    found: list[bool] = []
    for first in range(0, len(keys), MAX_KEYS):
        flags = await attachment.ask(api.PROBE_BLOCKS, tuple(keys[first : first + MAX_KEYS]))
        found += map(bool, flags)
    return found


async def run_copy(copy: Callable[[], T], nbytes: int) -> T:
    """Run a copy in host memory, on a thread unless it is short."""
    return await run_blocking(copy) if nbytes > _MAX_INLINE_BYTES else copy()


async def confirm_read(hold: Hold, started: float) -> None:
    """Raise KvferryError if the sidecar may have reused the blocks during a read, so that the copied data may be wrong.

    The sidecar is asked only if the read, which began at the monotonic time ``started``, was slow enough for that to happen.
    """
    if time.monotonic() - started > MAX_UNCONFIRMED_SECONDS:
        await hold.release()


async def _copy(attachment: Attachment, slots: Sequence[BlockId], tensors: Blocks, blocks: Indices, *, to_pool: bool) -> None:
    layout = attachment.attached.layout
    pool = attachment.arena.array[: layout.pool_bytes].view(f"i{layout.dtype.itemsize}").reshape(layout.pool_shape)
    copy = partial(tensors.copy, blocks, pool, np.array(slots, np.int64), to_pool=to_pool)
    await (run_blocking(copy) if tensors.events else run_copy(copy, len(slots) * layout.block_bytes))


def _require_same_format(worker: WorkerInfo, pool: OpenedPool) -> None:
    """Raise a mismatch error if the pool holds another model or layout, whose blocks attaching would discard."""
    if pool.layout is None or pool.fingerprint is None:
        return
    where = Where(stage=Stage.ATTACH, peer=pool.control)
    hint = "Correct the spec, or pass replace=True to discard those blocks."
    if worker.fingerprint.model.startswith(VALUES_MODEL):
        hint = "Set value_block_bytes as the store's other clients do, or pass replace=True to discard those blocks."
    if found := fingerprint_differences(worker.fingerprint, pool.fingerprint):
        raise FingerprintMismatchError(
            "the store holds another model's KV", where=where, why=render_differences(found), hint=hint
        )
    values = ((each.name, getattr(worker.layout, each.name), getattr(pool.layout, each.name)) for each in fields(Layout))
    if found := [
        FieldDifference(name, str(ours), str(theirs)) for name, ours, theirs in values if ours != theirs and name != "blocks"
    ]:
        raise LayoutMismatchError("the store holds KV of another shape", where=where, why=render_differences(found), hint=hint)
