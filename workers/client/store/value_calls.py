"""Reads and writes values in batches, each with two calls to the sidecar. ``kvstore.value_batches`` describes the protocol."""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

from kvferry.keys import BlockKey
from kvferry.kvstore.value_batches import DEFERRED, EXISTS, MAX_VALUES
from kvferry.kvstore.value_heads import NONCE_BYTES
from kvferry.types import BlockId
from kvferry.workers.attachment import Attachment
from kvferry.workers.client.store.blocks import StoreSession, confirm_read, run_copy
from kvferry.workers.client.store.value_blocks import NewValue, Take, write_values
from kvferry.workers.session.tasks import run_windowed

T = TypeVar("T")

RETRY_SECONDS = 0.02


@dataclass
class ValueCalls:
    """The calls of one operation, whose values the sidecar retains for ``retention`` seconds. Their heads must be distinct."""

    store: StoreSession
    attachment: Attachment
    retention: float

    async def read(self, heads: Sequence[BlockKey], take: Take | None) -> dict[BlockKey, int]:
        """Fetch values into the sidecar's memory, pass each hit to ``take``, and return the hits' sizes in bytes."""
        sizes: dict[BlockKey, int] = {}

        async def read_batch(batch: Sequence[BlockKey]) -> None:
            while batch:
                started = time.monotonic()
                with self.store.hold(self.attachment, tuple(batch), self.retention) as hold:
                    results = await hold.lease_values(only_sizes=take is None)
                    hits = {head: nbytes for head, nbytes in zip(batch, results, strict=True) if nbytes >= 0}
                    if hits and take is not None:
                        await self.copy_out(hold.blocks, hits, take)
                        await confirm_read(hold, started)
                sizes.update(hits)
                batch = [head for head, result in zip(batch, results, strict=True) if result == DEFERRED]
                if len(batch) == len(results):
                    await asyncio.sleep(RETRY_SECONDS)

        await run_windowed(read_batch, split_batches(heads))
        return sizes

    async def write(self, values: Sequence[NewValue], key_salt: str) -> list[NewValue]:
        """Store the values whose heads the sidecar does not have, and return the others."""
        refused: set[BlockKey] = set()

        async def write_batch(batch: Sequence[NewValue]) -> None:
            while batch:
                with self.store.hold(self.attachment, tuple([value.head for value in batch]), self.retention) as hold:
                    results = await hold.reserve_values([value.nbytes for value in batch], key_salt)
                    reserved = [value for value, result in zip(batch, results, strict=True) if result >= 0]
                    if reserved:
                        await self.copy_in(hold.blocks, reserved, secrets.token_bytes(NONCE_BYTES))
                        refused.update(await hold.commit_values([value.head for value in reserved]))
                refused.update(value.head for value, result in zip(batch, results, strict=True) if result == EXISTS)
                batch = [value for value, result in zip(batch, results, strict=True) if result == DEFERRED]

        await run_windowed(write_batch, split_batches(values))
        return [value for value in values if value.head in refused]

    async def copy_in(self, blocks: Sequence[BlockId], values: Sequence[NewValue], nonce: bytes) -> None:
        block_bytes = self.attachment.attached.layout.block_bytes
        copy = partial(write_values, self.attachment.arena.array, block_bytes, blocks, values, nonce)
        await run_copy(copy, len(blocks) * block_bytes)

    async def copy_out(self, blocks: Sequence[BlockId], sizes: dict[BlockKey, int], take: Take) -> None:
        block_bytes = self.attachment.attached.layout.block_bytes
        await run_copy(partial(take, self.attachment.arena.array, block_bytes, blocks, sizes), sum(sizes.values()))


def split_batches(items: Sequence[T]) -> list[Sequence[T]]:
    if len(items) <= MAX_VALUES:
        return [items]
    return [items[first : first + MAX_VALUES] for first in range(0, len(items), MAX_VALUES)]
