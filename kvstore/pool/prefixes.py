"""Finds the stored prefix of a prompt's block keys. Pure (no I/O).

An agent's prompt has thousands of keys, nearly all of which its last turn had too. The blocks of recently found keys are
therefore remembered in *segments*, each of which a lookup matches with one comparison.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from kvferry.keys import BlockKey
from kvferry.kvstore.holds import Block, check_invariant
from kvferry.kvstore.pool.chains import stored_prefix
from kvferry.types import BlockId

_SEGMENT_BLOCKS = 64


class Prefix(NamedTuple):
    """The result of a lookup: the stored blocks of a prompt's leading keys.

    ``is_distinct`` is False if any key occurs twice in the prompt, even beyond those blocks.
    """

    blocks: Sequence[Block]
    ids: Sequence[BlockId]
    is_distinct: bool


class _Segment(NamedTuple):
    """A remembered run of consecutive, distinct block keys with their blocks, which a lookup can match in one comparison."""

    keys: tuple[BlockKey, ...]
    blocks: list[Block]
    ids: list[BlockId]


class Prefixes:
    """Finds the longest prefix of a prompt's block keys that a pool has stored.

    For speed, it remembers sequences of consecutive keys, called *segments*, and compares them in bulk instead of looking up each
    key. Each of the pool's ``num_blocks`` blocks belongs to at most one segment.
    """

    def __init__(self, stored: Mapping[BlockKey, Block], num_blocks: int) -> None:
        self._stored = stored
        self._segment_of: list[_Segment | None] = [None] * num_blocks
        self._latest: tuple[tuple[BlockKey, ...], int, Prefix] | None = None

    def find(self, keys: Iterable[BlockKey], position: int) -> Prefix:
        """Return the longest stored prefix of ``keys``.

        ``position`` is the current position in the pool's log of stored and removed blocks. The latest result is cached, and is
        reused only while that position is unchanged.
        """
        chain = tuple(keys)
        # Cache the latest result, because one request looks up the same keys several times.
        if self._latest is None or self._latest[0] is not chain or self._latest[1] != position:
            self._latest = chain, position, self._match(chain)
        return self._latest[2]

    def forget(self, blocks: Iterable[Block]) -> None:
        """Drop the memoized lookup results that contain any of ``blocks``, because those are being evicted."""
        segment_of = self._segment_of
        for block in blocks:
            if (segment := segment_of[block.id]) is not None:
                for member in segment.ids:
                    segment_of[member] = None

    def check_invariants(self) -> None:
        """Raise AssertionError if a cached result of a prefix lookup differs from the blocks now stored under its keys."""
        for segment in {id(each): each for each in filter(None, self._segment_of)}.values():
            check_invariant(
                stored_prefix(self._stored, segment.keys) == segment.blocks, "a segment must list the blocks of its keys"
            )

    def _match(self, keys: tuple[BlockKey, ...]) -> Prefix:
        blocks: list[Block] = []
        ids: list[BlockId] = []
        # Lookup results are cached in fixed-size chunks of blocks (segments). Remember the first block ID of each chunk that this
        # lookup has matched, because the result must say whether any key occurs twice.
        matched: set[int] = set()
        unmatched: list[BlockKey] = []
        gaps: list[int] = []
        # To avoid looking up every block key, reuse the results of earlier lookups, which are cached in fixed-size groups of
        # consecutive keys (segments). Continue after a segment misses: the one in which a shared system prompt ends differs
        # between conversations, but later ones may hit again.
        for first in range(0, len(keys), _SEGMENT_BLOCKS):
            part = keys[first : first + _SEGMENT_BLOCKS]
            segment = self._find_segment(part)
            if segment is not None and segment.ids[0] not in matched:
                matched.add(segment.ids[0])
                blocks += segment.blocks
                ids += segment.ids
                continue
            found = stored_prefix(self._stored, part)
            blocks += found
            ids += [block.id for block in found]
            if len(found) < _SEGMENT_BLOCKS:
                unmatched += keys[first:]
                break
            unmatched += part
            gaps.append(first)
        is_distinct = len(set(unmatched)) == len(unmatched) and not (matched and self._overlaps(unmatched, matched))
        if is_distinct:
            for first in gaps:
                self._add_segment(blocks[first : first + _SEGMENT_BLOCKS], ids[first : first + _SEGMENT_BLOCKS])
        return Prefix(blocks, ids, is_distinct)

    def _find_segment(self, keys: tuple[BlockKey, ...]) -> _Segment | None:
        block = self._stored.get(keys[0])
        segment = None if block is None else self._segment_of[block.id]
        return segment if segment is not None and segment.keys == keys else None

    def _overlaps(self, keys: Iterable[BlockKey], firsts: set[int]) -> bool:
        """Detect duplicate keys in a prompt: return whether any of ``keys`` also occurs in a part that is already matched.

        Lookups match a prompt in memoized segments of consecutive blocks. ``firsts`` has the first block ID of each matched
        segment.
        """
        segments = [self._segment_of[block.id] for block in filter(None, map(self._stored.get, keys))]
        return any(segment.ids[0] in firsts for segment in filter(None, segments))

    def _add_segment(self, blocks: list[Block], ids: list[BlockId]) -> None:
        self.forget(blocks)
        # Take the keys from the cached blocks. The lookup request has equal keys, but keeping those would hold each key in memory
        # twice.
        keys = [block.key for block in blocks if block.key is not None]
        segment = _Segment(tuple(keys), blocks, ids)
        for member in ids:
            self._segment_of[member] = segment
