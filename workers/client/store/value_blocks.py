"""Copies values between a caller's buffers and the blocks of a pool."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from kvferry.keys import BlockKey
from kvferry.kvstore import native_pool
from kvferry.kvstore.value_heads import HEADER_BYTES
from kvferry.types import BlockId
from kvferry.workers.device.pages import Bytes

Parts = Sequence[Bytes]
"""The buffers that, concatenated, form one value."""

Views = list[memoryview]
"""The ranges of pool memory that, concatenated, form one value."""

Take = Callable[[Bytes, int, Sequence[BlockId], Mapping[BlockKey, int]], None]
"""Gets the pool, its block size, the blocks of some values while the sidecar holds them, and those values' sizes by head."""


class NewValue(NamedTuple):
    """A value to store. See ``value_heads.Version`` for ``alias``, which is empty if there is none, and ``is_immutable``."""

    head: BlockKey
    parts: Parts
    nbytes: int
    alias: bytes
    is_immutable: bool


def list_views(pool: Bytes, block_bytes: int, blocks: Sequence[BlockId], sizes: Sequence[int]) -> list[Views]:
    """Locate the bytes of values of ``sizes`` that occupy ``blocks`` one after another, without their headers."""
    memory = pool.data
    offsets = iter([block * block_bytes for block in blocks])
    located = []
    for nbytes in sizes:
        views = []
        offset = next(offsets)
        start = offset + HEADER_BYTES
        end = offset + block_bytes
        num_left = nbytes
        while num_left > end - start:
            offset = next(offsets)
            if offset != end:
                views.append(memory[start:end])
                num_left -= end - start
                start = offset
            end = offset + block_bytes
        views.append(memory[start : start + num_left])
        located.append(views)
    return located


def scatter_values(pool: Bytes, block_bytes: int, blocks: Sequence[BlockId], targets: Sequence[tuple[int, int, Parts]]) -> None:
    """Copy values to the start of buffers. A target has the index in ``blocks`` of a value's head, its size and its buffers."""
    native_pool.scatter_values(pool, block_bytes, blocks, targets)


def write_values(pool: Bytes, block_bytes: int, blocks: Sequence[BlockId], values: Sequence[NewValue], nonce: bytes) -> None:
    """Fill ``blocks`` with ``values`` and their headers. They can share a nonce, because it is hashed together with the head."""
    native_pool.write_values(pool, block_bytes, blocks, values, nonce)
