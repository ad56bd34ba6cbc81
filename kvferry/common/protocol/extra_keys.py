"""Derives the keys of an extra pool's blocks, such as SGLang's windows and recurrent states, from their page's main key.

Each key ends with a marker and the last 6 bytes of the main key, the *page ID*. A sidecar can therefore find a page's blocks,
even if it knows neither the pools nor the page itself. The keys are stored data; see docs/reference/compatibility.md.

Evicting an SGLang page costs a scan of all keys and a listing in the object store, to find its windows and other state.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import blake2b
from typing import NamedTuple

from kvferry.keys import BlockKey, Fingerprint

_MARKER = b"pool"
_START = 6
_END = 10


class ExtraKeys(NamedTuple):
    """Derives the block keys of one of SGLang's extra KV pools. ``name`` distinguishes it from all other pools and formats."""

    name: str
    blocks_per_page: int

    def derive(self, pages: Iterable[BlockKey]) -> tuple[BlockKey, ...]:
        """Return the keys of each page's blocks. They are numbered instead of hashed, so that they cannot collide."""
        keys: list[BlockKey] = []
        for page in pages:
            first = int.from_bytes(blake2b(page + self.name.encode(), digest_size=_START).digest(), "little")
            end = _MARKER + get_page_id(page)
            keys += (BlockKey((first ^ part).to_bytes(_START, "little") + end) for part in range(self.blocks_per_page))
        return tuple(keys)


def mark_extra(key: BlockKey) -> BlockKey:
    return BlockKey(key[:_START] + _MARKER + key[_END:])


def is_extra(key: BlockKey) -> bool:
    return key[_START:_END] == _MARKER


def get_page_id(key: BlockKey) -> bytes:
    """Return the bytes that a page's main key has in common with the keys of its extra blocks."""
    return key[_END:]


def may_have_extras(fingerprint: Fingerprint) -> bool:
    """Return whether a store with this fingerprint holds the pages of SGLang's HiCache."""
    return ", HiCache " in fingerprint.dtype
