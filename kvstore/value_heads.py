"""Reads the first block, or *head*, of a *value*: a byte string that a client stores under its own key.

A client can overwrite a value, so a head's content can change while its key stays the same. That is true of no other block.

Not every storage tier records which namespace a block belongs to. A client that needs to list its values therefore embeds four
identifying bytes, its *marker*, in the key of each head. Their position in the key must not change, because stored data depends
on it. The module ``tail_keys`` uses the same position to mark a hybrid model's sliding-window and recurrent-state blocks.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Iterable, Mapping, Sequence
from itertools import compress
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from kvferry.errors import ProtocolError
from kvferry.keys import KEY_BYTES, BlockKey
from kvferry.layout import CROSS_LAYER, Layout
from kvferry.types import BlockId

VALUES_MODEL = "kvferry values/"
HEAD_MAGIC = b"kvfval01"
NONCE_BYTES = 16
# The header is padded so that the stored bytes that follow it start on a CPU cache line.
_HEADER = struct.Struct(f"<8sQ{NONCE_BYTES}s32x")
HEADER_BYTES = _HEADER.size
# The header fields that decide which of two copies of a client's key-value entry is newer. They follow the magic bytes, and are
# the put's timestamp, an ID of the entry that is independent of block size, and an "immutable" flag. Earlier kvferry releases
# write zeros there, and ignore the fields.
_VERSION = struct.Struct(f"<8s24xQ{KEY_BYTES}s?7x")
NEW_HEADER = struct.Struct(f"<8sQ{NONCE_BYTES}s8x{KEY_BYTES}s?7x")
"""All fields that a client writes: the magic bytes, the size, the nonce, the ID and the flag."""
_STAMP = struct.Struct("<Q")
_STAMP_START = 32
_NO_ALIAS = bytes(KEY_BYTES)
_MAX_SET_BYTES = 1024 * KEY_BYTES  # Fewer keys are counted faster in a set than by sorting.
MARKER_BYTES = 4
_MARKER_START = 8
_MARKER_END = 8 + MARKER_BYTES


class Header(NamedTuple):
    """The header in the first block of a value, a string of ``nbytes`` bytes that a client stores under its own key."""

    nbytes: int
    nonce: bytes

    @staticmethod
    def parse(data: bytes) -> Header:
        magic, nbytes, nonce = _HEADER.unpack(data)
        if magic != HEAD_MAGIC:
            raise make_format_error()
        return Header(nbytes, nonce)

    def count_blocks(self, block_bytes: int) -> int:
        return count_blocks(self.nbytes, block_bytes)

    def list_keys(self, head: BlockKey, block_bytes: int) -> tuple[BlockKey, ...]:
        """Return the keys of all blocks across which a client's byte string is stored. ``head`` is the first block's key."""
        return _hash_keys(head, self.nonce, self.count_blocks(block_bytes))


class Version(NamedTuple):
    """The header fields that decide which of two copies of a value (a byte string stored by a client) is newer.

    Attributes:
        stamp: When a sidecar stored the value, or 0 if the sidecar ran an earlier kvferry release.
        alias: The key that the value would have at the default block size, or None if that is its actual key. It identifies the
            same value in pools with different block sizes.
        is_immutable: Whether later puts leave this copy valid, because they cannot overwrite it or because its key is derived
            from its content.
    """

    stamp: int
    alias: BlockKey | None
    is_immutable: bool = False


def count_blocks(nbytes: int, block_bytes: int) -> int:
    """Return the number of blocks that a value of ``nbytes`` occupies with its header."""
    return -(-(HEADER_BYTES + nbytes) // block_bytes)


def read_keys(
    memory: memoryview, head: BlockKey, block: BlockId, block_bytes: int, max_blocks: int
) -> tuple[int, tuple[BlockKey, ...]]:
    """Return the size of the value that starts in ``block`` and its blocks' keys, or no keys if it exceeds ``max_blocks``.

    Raises ProtocolError if no value starts there.
    """
    if block_bytes < HEADER_BYTES:
        raise make_format_error()
    magic, nbytes, nonce = _HEADER.unpack_from(memory, block * block_bytes)
    if magic != HEAD_MAGIC:
        raise make_format_error()
    num_blocks = count_blocks(nbytes, block_bytes)
    return nbytes, _hash_keys(head, nonce, num_blocks) if num_blocks <= max_blocks else ()


def read_chains(
    memory: memoryview, heads: Sequence[BlockKey], blocks: Sequence[BlockId], block_bytes: int
) -> dict[BlockKey, tuple[int, tuple[BlockKey, ...]]]:
    """Return where each of the values that fill ``blocks`` starts, and its keys. Raises ProtocolError for a wrong header."""
    chains = {}
    start = 0
    for head in heads:
        keys = read_keys(memory, head, blocks[start], block_bytes, len(blocks) - start)[1] if start < len(blocks) else ()
        if not keys:
            raise ProtocolError("the values cannot be committed", why="the caller needs more blocks than it holds")
        chains[head] = start, keys
        start += len(keys)
    return chains


def mark_head(key: BlockKey, marker: bytes) -> BlockKey:
    return BlockKey(key[:_MARKER_START] + marker + key[_MARKER_END:])


def get_marker(key: BlockKey) -> bytes:
    return key[_MARKER_START:_MARKER_END]


def sample_markers(keys: Sequence[BlockKey]) -> tuple[BlockKey, ...]:
    """Return one of ``keys`` for each marker among them."""
    if len(keys) < 2:
        return tuple(keys)
    joined = b"".join(keys)
    # Most batches have one marker, which this finds out without a step for each key.
    if len(joined) == len(keys) * KEY_BYTES:
        markers = memoryview(joined).cast("I")[_MARKER_START // MARKER_BYTES :: KEY_BYTES // MARKER_BYTES]
        if markers.tobytes() == get_marker(keys[0]) * len(keys):
            return (keys[0],)
    return tuple({key[_MARKER_START:_MARKER_END]: key for key in keys}.values())


def select_marked(keys: list[BlockKey], marker: bytes) -> list[BlockKey]:
    """Return those of ``keys`` that have ``marker``. Usually all do, which takes no step for each key."""
    if list(map(get_marker, sample_markers(keys))) == [marker]:
        return keys
    return [key for key in keys if get_marker(key) == marker]


def split_keys(joined: bytes | bytearray) -> list[BlockKey]:
    keys: list[BlockKey] = np.frombuffer(joined, f"V{KEY_BYTES}").tolist()
    return keys


def count_distinct(found: Iterable[bytearray], kept: Iterable[BlockKey]) -> int:
    """Count the distinct block keys in the buffers ``found``, excluding those in ``kept``.

    Only the first eight bytes of each key are compared, which is enough to tell keys apart.
    """
    joined = b"".join(found)
    if len(joined) <= _MAX_SET_BYTES:
        return len(set(split_keys(joined)).difference(kept))
    spared = b"".join(kept)
    return _count_first_words(joined + spared) - _count_first_words(spared)


def _count_first_words(joined: bytes) -> int:
    """Count the distinct first halves of concatenated keys. ``np.unique`` is far slower, and its first call imports a package."""
    words = np.sort(np.frombuffer(joined, np.int64)[::2])
    return int(np.count_nonzero(words[1:] != words[:-1])) + bool(joined)


def is_head(arena: npt.NDArray[np.uint8], layout: Layout, block: BlockId) -> bool:
    """Return whether a pool's block starts with the header of a client's value.

    This is always False unless the layout keeps each block contiguous in memory, because only such pools store values.
    """
    start = block * layout.block_bytes
    return layout.order == CROSS_LAYER and arena[start : start + len(HEAD_MAGIC)].tobytes() == HEAD_MAGIC


def read_version(arena: npt.NDArray[np.uint8], layout: Layout, block: BlockId) -> Version | None:
    """Return the version of a client's stored byte string (a value) from the header in its first block, ``block``.

    Return None if that block is not the first of a value.
    """
    return read_versions(arena, layout, (block,))[0]


def read_versions(arena: npt.NDArray[np.uint8], layout: Layout, blocks: Sequence[BlockId]) -> list[Version | None]:
    """Return the result of :func:`read_version` for each block."""
    block_bytes = layout.block_bytes
    if block_bytes < HEADER_BYTES or layout.order != CROSS_LAYER:
        return [None] * len(blocks)
    memory = arena.data
    versions = []
    for block in blocks:
        magic, stamp, alias, is_immutable = _VERSION.unpack_from(memory, block * block_bytes)
        versions.append(Version(stamp, None if alias == _NO_ALIAS else alias, is_immutable) if magic == HEAD_MAGIC else None)
    return versions


def select_older(
    arena: npt.NDArray[np.uint8], block_bytes: int, heads: Sequence[BlockKey], blocks: Sequence[BlockId | None], stamp: int
) -> list[BlockKey]:
    """Return the heads that have a block, and whose values were put before ``stamp``."""
    if None in blocks:
        heads = [head for head, block in zip(heads, blocks, strict=True) if block is not None]
        blocks = [block for block in blocks if block is not None]
    stamps = np.ndarray((len(arena) // block_bytes,), "<u8", arena, _STAMP_START, (block_bytes,))
    return list(compress(heads, (stamps[np.array(blocks, np.int64)] < stamp).tolist()))


def write_stamp(arena: npt.NDArray[np.uint8], layout: Layout, block: BlockId, stamp: int) -> None:
    write_stamps(arena, layout, {block: stamp})


def write_stamps(arena: npt.NDArray[np.uint8], layout: Layout, stamps: Mapping[BlockId, int]) -> None:
    memory = arena.data
    block_bytes = layout.block_bytes
    for block, stamp in stamps.items():
        _STAMP.pack_into(memory, block * block_bytes + _STAMP_START, stamp)


def read_header(arena: npt.NDArray[np.uint8], layout: Layout, block: BlockId) -> Header | None:
    """Return the header of the value that starts in ``block``, or None if none starts there.

    A value is a byte string that a client stores under its own key, in one or more of the pool's blocks.
    """
    if layout.block_bytes < HEADER_BYTES or not is_head(arena, layout, block):
        return None
    return Header.parse(arena[block * layout.block_bytes :][:HEADER_BYTES].tobytes())


def _hash_keys(head: BlockKey, nonce: bytes, num_blocks: int) -> tuple[BlockKey, ...]:
    if num_blocks == 1:
        return (head,)
    keys = [head]
    root = hashlib.blake2b(head + nonce, digest_size=KEY_BYTES)
    for index in range(1, num_blocks):
        state = root.copy()
        state.update(index.to_bytes(4, "little"))
        keys.append(BlockKey(state.digest()))
    return tuple(keys)


def make_format_error() -> ProtocolError:
    return ProtocolError("the stored value has an unknown format", hint="Delete it, or put it again.")
