"""Says which of a prompt's blocks the store keeps, in which order and under which keys. Pure (no I/O).

A prompt is hashed in *units*, the fewest tokens that end on a block boundary in every KV cache group. The groups with full
attention form the *chain*, whose every prefix is usable. The other groups need only their window or state at a boundary, its
*tail*, so a hit ends at the last boundary that has both. With one group, the chain's keys are the units' own.
With a drafter, a unit's key also covers the ``lookahead`` tokens after it.

The derivation of the keys is stored data; see docs/reference/compatibility.md.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from functools import lru_cache
from hashlib import blake2b
from math import lcm
from typing import NamedTuple

from kvferry.common.protocol.tail_keys import mark_tail
from kvferry.keys import KEY_BYTES, BlockKey
from kvferry.workers.vllm.cache.groups import Groups

__all__ = ["Chains", "Entry"]

# Derived keys are remembered for a conversation's next turn, in at most 20 MB.
_CHUNK_KEYS = 64
_MAX_CHUNKS = 4096


class Entry(NamedTuple):
    """A block of a prompt, by its KV cache group and its position in that group's block table."""

    group: int
    position: int


class Chains:
    """Lists the blocks that the store keeps for a prompt, and derives their keys, for an engine with the KV cache ``groups``.

    A *boundary* is a position in the prompt, counted in units of ``unit_tokens`` tokens. Like vLLM's own prefix cache, a hit
    leaves out circular buffers and the windows that vLLM recomputes.
    """

    def __init__(self, groups: Groups) -> None:
        self.groups = members = groups.members
        self.stored = tuple(number for number, group in enumerate(members) if group.is_cached and not group.is_ring)
        self.unit_tokens = lcm(*(group.block_tokens for group in members if not group.is_ring))
        full = [number for number in self.stored if not (members[number].window or members[number].chunk)]
        self.has_full_attention = bool(full)
        # Peers are found by an unbroken prefix of blocks. A model without full attention therefore stores all blocks of one
        # sliding-window group.
        chained = full or [number for number in self.stored if not members[number].is_state][:1]
        self.tailed = tuple(number for number in self.stored if number not in chained)
        self.lookahead = groups.lookahead if chained else 0
        self._has_all_tokens = groups.has_all_tokens
        self._per_unit = [self.unit_tokens // group.block_tokens for group in members]
        self._unit = [Entry(number, offset) for number in chained for offset in range(self._per_unit[number])]
        self._recall_chunk = lru_cache(_MAX_CHUNKS)(self._derive_chunk)

    @property
    def blocks_per_unit(self) -> int:
        """The number of full-attention blocks per ``unit_tokens`` tokens. It is 0 for a model that has only recurrent states."""
        return len(self._unit)

    def count_units(self, num_tokens: int) -> int:
        """Return the number of whole units of ``unit_tokens`` tokens whose KV depends only on the first ``num_tokens`` tokens."""
        return max(0, num_tokens - self.lookahead) // self.unit_tokens

    def find_last_boundary(self, num_tokens: int) -> int:
        """Return how many units of ``unit_tokens`` tokens have final KV, if the last of ``num_tokens`` tokens has no KV yet."""
        return min(self.count_units(num_tokens), (num_tokens - 1) // self.unit_tokens)

    def find_max_hit(self, num_tokens: int) -> int:
        """Return a prompt's longest possible hit, in units of ``unit_tokens`` tokens.

        A hit can cover the whole prompt only with full attention, where vLLM can go back and recompute the last token.
        """
        return self.count_units(num_tokens) if self._has_all_tokens else self.find_last_boundary(num_tokens)

    def list_chain(self, first: int, end: int) -> list[Entry]:
        """Return the blocks at the indices [first, end) of a prompt's chain of full-attention blocks."""
        places = (divmod(index, len(self._unit)) for index in range(first, end))
        return [Entry(group, unit * self._per_unit[group] + at) for unit, place in places for group, at in (self._unit[place],)]

    def list_chain_ids(self, tables: Sequence[Sequence[int]], first: int, end: int) -> list[int]:
        """Return vLLM's IDs of the full-attention blocks between two boundaries, up to the first block that ``tables`` lack."""
        stride = len(self._unit)
        ids = [0] * ((end - first) * stride)
        num_found = len(ids)
        for place, (group, offset) in enumerate(self._unit):
            step = self._per_unit[group]
            column = tables[group][first * step + offset : end * step : step]
            stop = place + len(column) * stride
            ids[place:stop:stride] = column
            num_found = min(num_found, stop)
        return ids[:num_found]

    def list_tail(self, boundaries: Iterable[int]) -> list[Entry]:
        """Return the window and state blocks that are needed to resume at ``boundaries``.

        They are in token order, so that the blocks which an earlier boundary has already stored come first.
        """
        entries = {
            Entry(number, position)
            for boundary in boundaries
            for number in self.tailed
            for position in self.groups[number].find_needed(boundary * self.unit_tokens)
        }
        return sorted(entries, key=lambda entry: (self.find_end(entry), entry.group))

    def find_end(self, entry: Entry) -> int:
        """Return the number of tokens up to the end of a block."""
        return (entry.position + 1) * self.groups[entry.group].block_tokens

    def select_missing(self, entries: Iterable[Entry], num_cached: int, num_tokens: int) -> list[int]:
        """Return the indices of the blocks that vLLM needs to resume after ``num_tokens`` tokens if it has ``num_cached``."""
        needed = [group.find_needed(num_tokens) for group in self.groups]
        firsts = [max(span.start, num_cached // group.block_tokens) for span, group in zip(needed, self.groups, strict=True)]
        return [index for index, (group, position) in enumerate(entries) if firsts[group] <= position < needed[group].stop]

    def derive_chain_keys(self, units: Sequence[BlockKey]) -> tuple[BlockKey, ...]:
        """Return the keys of a prompt's full-attention blocks, given the hash of each of its ``units`` of tokens."""
        if len(self._unit) == 1:
            return tuple(units)
        keys: list[BlockKey] = []
        step = max(1, _CHUNK_KEYS // max(1, len(self._unit)))
        for first in range(0, len(units), step):
            keys += self._recall_chunk(tuple(units[first : first + step]))
        return tuple(keys)

    def derive_keys(self, units: Sequence[BlockKey], entries: Iterable[Entry]) -> tuple[BlockKey, ...]:
        """Return the store keys of ``entries``, given the hash of each of the prompt's ``units`` of tokens.

        The last full-attention block of a unit has the unit's hash itself as its key, because routers look for that.
        """
        keys = []
        for group, position in entries:
            unit, offset = divmod(position, self._per_unit[group])
            key = units[unit]
            if self._unit[-1:] != [(group, offset)]:
                key = BlockKey(blake2b(key + struct.pack("<II", group, offset), digest_size=KEY_BYTES).digest())
            # A model with only recurrent states stores them under ordinary keys, because operators would otherwise have no
            # prefixes to list.
            keys.append(mark_tail(key) if self._unit and group in self.tailed else key)
        return tuple(keys)

    def get_anchor(self, units: Sequence[BlockKey], boundary: int) -> BlockKey | None:
        """Return the key of the full-attention block that precedes the window or state at ``boundary``, if the model has one."""
        return units[boundary - 1] if self._unit else None

    def list_markers(self, max_boundary: int, min_boundary: int = 1) -> list[Entry]:
        """Return one block for each prefix length in a range, whose presence shows that the window or state there is stored."""
        number = max(self.tailed, key=lambda each: (self.groups[each].is_state, bool(self.groups[each].window)))
        return [Entry(number, boundary * self._per_unit[number] - 1) for boundary in range(min_boundary, max_boundary + 1)]

    def list_edges(self, boundary: int) -> list[Entry]:
        """Return the blocks that slide out of their attention windows within one block boundary before or after ``boundary``."""
        edges = []
        for number in self.tailed:
            if (group := self.groups[number]).window and not group.is_state:
                first, end = (group.find_needed(max(0, boundary + step) * self.unit_tokens).start for step in (-1, 1))
                edges += [Entry(number, position) for position in range(first, min(end, boundary * self._per_unit[number]))]
        return edges

    def _derive_chunk(self, units: tuple[BlockKey, ...]) -> tuple[BlockKey, ...]:
        """Return the full-attention block keys for a run of hashes. They do not depend on its position, so they can be cached."""
        return self.derive_keys(units, self.list_chain(0, len(units) * len(self._unit)))
