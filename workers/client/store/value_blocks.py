"""Copies values between a caller's buffers and the blocks of a pool."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import cache
from typing import NamedTuple

import numpy as np

from kvferry.keys import BlockKey
from kvferry.kvstore import native_pool
from kvferry.kvstore.value_heads import HEAD_MAGIC, HEADER_BYTES, NEW_HEADER, count_blocks
from kvferry.types import BlockId
from kvferry.workers.client.memory.arrays import copy_bytes
from kvferry.workers.device.pages import Bytes

# Shorter copies keep the GIL. Calling the native core, or getting the GIL back from a busy thread, would take longer.
_MIN_NATIVE_BYTES = 256 << 10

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
    if native_pool.IS_AVAILABLE:
        native_pool.scatter_values(pool, block_bytes, blocks, targets)
        return
    for first, nbytes, parts in targets:
        [views] = list_views(pool, block_bytes, blocks[first : first + count_blocks(nbytes, block_bytes)], [nbytes])
        copy_views([part.data for part in parts], views)


def write_values(pool: Bytes, block_bytes: int, blocks: Sequence[BlockId], values: Sequence[NewValue], nonce: bytes) -> None:
    """Fill ``blocks`` with ``values`` and their headers. They can share a nonce, because it is hashed together with the head."""
    if native_pool.IS_AVAILABLE:
        native_pool.write_values(pool, block_bytes, blocks, values, nonce)
        return
    memory = pool.data
    zeros = _get_zeros(block_bytes)
    first = 0
    for value, views in zip(values, list_views(pool, block_bytes, blocks, [each.nbytes for each in values]), strict=True):
        NEW_HEADER.pack_into(
            memory, blocks[first] * block_bytes, HEAD_MAGIC, value.nbytes, nonce, value.alias, value.is_immutable
        )
        copy_views(views, [part.data for part in value.parts])
        first += count_blocks(value.nbytes, block_bytes)
        # Zero the rest of the last block, or its old contents would leak to disks and peers as this tenant's data.
        num_zeros = -(HEADER_BYTES + value.nbytes) % block_bytes
        end = (blocks[first - 1] + 1) * block_bytes
        memory[end - num_zeros : end] = zeros[:num_zeros]


def copy_views(targets: Sequence[memoryview], sources: Sequence[memoryview]) -> None:
    """Copy the concatenation of ``sources`` to the start of that of ``targets``, which must be at least as long."""
    if len(targets) == len(sources) == 1 and (nbytes := len(sources[0])) < _MIN_NATIVE_BYTES:
        targets[0][:nbytes] = sources[0]
        return
    index = 0
    offset = 0
    for source in sources:
        rest = source
        while rest:
            target = targets[index][offset : offset + len(rest)]
            nbytes = len(target)
            if nbytes < _MIN_NATIVE_BYTES:
                target[:] = rest[:nbytes]
            else:
                copy_bytes(np.frombuffer(target, np.uint8), np.frombuffer(rest[:nbytes], np.uint8))
            if nbytes == len(rest):
                offset += nbytes
                break
            rest = rest[nbytes:]
            index += 1
            offset = 0


@cache
def _get_zeros(nbytes: int) -> memoryview:
    return memoryview(bytes(nbytes))
