"""Reads the first block, or *head*, of a *value*: a byte string that a client stores under its own key.

A head is the only kind of block whose content changes under the same key. A client that must list its values writes four
identifying bytes, its *marker*, into the keys of their heads, because not every tier records a block's namespace. The marker's
position in the key must not change, because stored data depends on it. ``tail_keys`` uses the same position.
"""

from __future__ import annotations

import hashlib
import struct
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from kvferry.errors import ProtocolError
from kvferry.keys import KEY_BYTES, BlockKey
from kvferry.layout import CROSS_LAYER, Layout
from kvferry.types import BlockId

__all__ = [
    "HEADER_BYTES",
    "HEAD_MAGIC",
    "MARKER_BYTES",
    "NONCE_BYTES",
    "Header",
    "ListValues",
    "ListedValues",
    "get_marker",
    "is_head",
    "mark_head",
    "read_header",
]

VALUES_MODEL = "kvferry values/"
HEAD_MAGIC = b"kvfval01"
NONCE_BYTES = 16
# The header is padded so that the stored bytes that follow it start on a CPU cache line.
_HEADER = struct.Struct(f"<8sQ{NONCE_BYTES}s32x")
HEADER_BYTES = _HEADER.size
# The header fields that decide which of two copies of a client's value is newer. After the magic bytes come the put's timestamp,
# an alias key that identifies the value in pools of any block size, and whether the value is immutable. Earlier kvferry releases
# write zeros for these three, and ignore them.
_VERSION = struct.Struct(f"<8s24xQ{KEY_BYTES}s?7x")
_STAMP = struct.Struct("<Q")
_STAMP_START = 32
ALIAS_START = 40
_NO_ALIAS = bytes(KEY_BYTES)
MARKER_BYTES = 4
_MARKER_START = 8
_MARKER_END = 8 + MARKER_BYTES


class Header(NamedTuple):
    """The header at the start of a value's first block. ``nbytes`` is the size of the value."""

    nbytes: int
    nonce: bytes

    @staticmethod
    def parse(data: bytes) -> Header:
        magic, nbytes, nonce = _HEADER.unpack(data)
        if magic != HEAD_MAGIC:
            raise ProtocolError("the stored value has an unknown format", hint="Delete it, or put it again.")
        return Header(nbytes, nonce)

    def pack(self) -> bytes:
        return _HEADER.pack(HEAD_MAGIC, *self)

    def count_blocks(self, block_bytes: int) -> int:
        return -(-(HEADER_BYTES + self.nbytes) // block_bytes)

    def list_keys(self, head: BlockKey, block_bytes: int) -> tuple[BlockKey, ...]:
        """Return the keys of all blocks of the value."""
        seeds = (head + self.nonce + index.to_bytes(4, "little") for index in range(1, self.count_blocks(block_bytes)))
        return head, *(BlockKey(hashlib.blake2b(seed, digest_size=KEY_BYTES).digest()) for seed in seeds)


class Version(NamedTuple):
    """The fields in a stored value's header that decide which of two copies of the value is newer.

    Attributes:
        stamp: When a sidecar stored the value, or 0 if the sidecar ran an earlier kvferry release.
        alias: The key that the value's first block would have at the default block size, or None if that is its actual key. It
            identifies the same value in pools with different block sizes.
        is_immutable: No put makes the value stale, because the first put of its key wins or the key names its content.
    """

    stamp: int
    alias: BlockKey | None
    is_immutable: bool = False


@dataclass(frozen=True, slots=True)
class ListValues:
    """Requests one page of the keys of a tenant's values, starting after the key ``after``.

    ``marker`` is the four bytes that all of that tenant's value keys contain.
    """

    marker: bytes
    after: bytes = b""


@dataclass(frozen=True, slots=True)
class ListedValues:
    """One page of value keys. ListValuesResponse in daemon.proto documents the fields."""

    heads: tuple[BlockKey, ...] = ()
    may_have_peers: bool = False


def mark_head(key: BlockKey, marker: bytes) -> BlockKey:
    return BlockKey(key[:_MARKER_START] + marker + key[_MARKER_END:])


def get_marker(key: BlockKey) -> bytes:
    return key[_MARKER_START:_MARKER_END]


def is_head(arena: npt.NDArray[np.uint8], layout: Layout, block: BlockId) -> bool:
    """Return whether a pool's block starts with the header of a client's value.

    This is always False unless the layout keeps each block contiguous in memory, because only such pools store values.
    """
    start = block * layout.block_bytes
    return layout.order == CROSS_LAYER and arena[start : start + len(HEAD_MAGIC)].tobytes() == HEAD_MAGIC


def read_version(arena: npt.NDArray[np.uint8], layout: Layout, block: BlockId) -> Version | None:
    """Return the version of the value that starts in a pool's block, or None if no value starts there."""
    block_bytes = layout.block_bytes
    if block_bytes < HEADER_BYTES or layout.order != CROSS_LAYER:
        return None
    magic, stamp, alias, is_immutable = _VERSION.unpack_from(arena.data, block * block_bytes)
    return Version(stamp, None if alias == _NO_ALIAS else alias, is_immutable) if magic == HEAD_MAGIC else None


def write_stamp(arena: npt.NDArray[np.uint8], layout: Layout, block: BlockId, stamp: int) -> None:
    _STAMP.pack_into(arena.data, block * layout.block_bytes + _STAMP_START, stamp)


def read_header(arena: npt.NDArray[np.uint8], layout: Layout, block: BlockId) -> Header | None:
    """Return the header of the value that starts in a pool's block, or None if no value starts there."""
    if layout.block_bytes < HEADER_BYTES or not is_head(arena, layout, block):
        return None
    return Header.parse(arena[block * layout.block_bytes :][:HEADER_BYTES].tobytes())
