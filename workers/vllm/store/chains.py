"""Says which of a prompt's blocks the store keeps, in which order and under which keys. Pure (no I/O).

A prompt is hashed in *units*, the fewest tokens that end on a block boundary in every KV cache group. The blocks of the
full-attention groups form the *chain*, of which any prefix can be reused. To resume at the end of a unit, the other groups need
only their sliding window or recurrent state there, called a *tail*. A hit therefore ends at the last unit for which both the
chain and a tail are stored. With one group, a block's key is its unit's hash. With a draft model, a unit's hash also covers the
``lookahead`` tokens after it.

Changing how the keys are derived would make stored blocks unreachable; see docs/reference/compatibility.md.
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
from kvferry.workers.vllm.groups import Groups

# Derived block keys are cached, so that a conversation's next turn need not derive them again. These constants set the size of a
# cache entry and the number of entries, which take up to 20 MB in all.
_CHUNK_KEYS = 64
_MAX_CHUNKS = 4096


class Entry(NamedTuple):
    """A block of a prompt, by its KV cache group and its position in that group's block table."""

    group: int
    position: int


class Chains:
    """Lists which of a prompt's blocks the KV store keeps, and derives their keys from the prompt.

    ``groups`` describes the engine's KV cache groups. As in vLLM's own prefix cache, two kinds of groups are left out: circular
    buffers, which decoding overwrites, and the sliding windows that vLLM recomputes after a cache hit.

    A ``boundary`` argument is a position in the prompt, in multiples of ``unit_tokens``, the least common multiple of the groups'
    block sizes.
    """

    def __init__(self, groups: Groups) -> None:
        self.groups = members = groups.members
        self.stored = tuple(number for number, group in enumerate(members) if group.is_cached and not group.is_ring)
        self.unit_tokens = lcm(*(group.block_tokens for group in members if not group.is_ring))
        full = [number for number in self.stored if not (members[number].window or members[number].chunk)]
        self.has_full_attention = bool(full)
        # Normally only full-attention groups have all their blocks stored. If the model has none, one sliding-window group is
        # stored in full instead, because the cluster's directory can locate a prompt on a peer only by an unbroken run of blocks
        # from its start.
        chained = full or [number for number in self.stored if not members[number].is_state][:1]
        self.tailed = tuple(number for number in self.stored if number not in chained)
        self.lookahead = groups.lookahead if chained else 0
        self._has_all_tokens = groups.has_all_tokens
        self._per_unit = [self.unit_tokens // group.block_tokens for group in members]
        self._unit = [Entry(number, offset) for number in chained for offset in range(self._per_unit[number])]
        self._recall_chunk = lru_cache(_MAX_CHUNKS)(self._derive_chunk)

    @property
    def blocks_per_unit(self) -> int:
        """The number of full-attention blocks per unit, the fewest tokens that fill whole blocks in every KV cache group.

        A model without full attention counts the blocks of one sliding-window group instead. The result is 0 if it has only
        recurrent states.
        """
        return len(self._unit)

    def count_units(self, num_tokens: int) -> int:
        """Return how many whole units of ``unit_tokens`` tokens can be given store keys in a sequence of ``num_tokens`` tokens.

        The last ``lookahead`` tokens do not count, because a draft model's KV for them depends on tokens that are not known yet.
        """
        return max(0, num_tokens - self.lookahead) // self.unit_tokens

    def find_last_boundary(self, num_tokens: int) -> int:
        """Return the length of the longest prefix of a ``num_tokens``-token sequence that can be written to the KV store.

        The length is in units of ``unit_tokens`` tokens. The prefix excludes the sequence's last token, which has no KV yet.
        """
        return min(self.count_units(num_tokens), (num_tokens - 1) // self.unit_tokens)

    def find_max_hit(self, num_tokens: int) -> int:
        """Return a prompt's longest possible hit, in units of ``unit_tokens`` tokens.

        vLLM must run the prompt's last token to get its logits. With full attention, it can load the whole prompt and then
        recompute that token. A sliding window or recurrent state cannot be rewound like that, so with those the hit must end
        before the last token.
        """
        return self.count_units(num_tokens) if self._has_all_tokens else self.find_last_boundary(num_tokens)

    def list_chain(self, first: int, end: int) -> list[Entry]:
        """Locate a prompt's stored blocks [first, end) in vLLM, returning each one's KV cache group and block table index.

        The KV store numbers a prompt's blocks from all full-attention groups in one interleaved sequence. ``first`` and ``end``
        use that numbering.
        """
        places = (divmod(index, len(self._unit)) for index in range(first, end))
        return [Entry(group, unit * self._per_unit[group] + at) for unit, place in places for group, at in (self._unit[place],)]

    def list_chain_ids(self, tables: Sequence[Sequence[int]], first: int, end: int) -> list[int]:
        """Return vLLM's IDs of the full-attention blocks for the prompt tokens [first * unit_tokens, end * unit_tokens).

        ``unit_tokens`` is the fewest tokens that fill whole blocks in every KV cache group. ``tables`` has the request's block
        table for each group, and the result stops at the first block that they lack.
        """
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
        """Return the sliding-window and recurrent-state blocks needed to resume a prompt at ``boundaries``.

        A boundary is a position in the prompt, in units of ``Chains.unit_tokens`` tokens.

        The blocks are sorted by token position. A window can overlap one that was stored for an earlier boundary, and this order
        puts the shared blocks at the start of the list, where a write can skip them as an already stored prefix.
        """
        entries = {
            Entry(number, position)
            for boundary in boundaries
            for number in self.tailed
            for position in self.groups[number].find_needed(boundary * self.unit_tokens)
        }
        return sorted(entries, key=lambda entry: (self.find_end(entry), entry.group))

    def find_end(self, entry: Entry) -> int:
        """Return the token position in the prompt at which the KV block ``entry`` ends (exclusive)."""
        return (entry.position + 1) * self.groups[entry.group].block_tokens

    def select_missing(self, entries: Iterable[Entry], num_cached: int, num_tokens: int) -> list[int]:
        """Select the blocks to read from the store to extend a cached prefix from ``num_cached`` to ``num_tokens`` tokens.

        ``entries`` lists the candidate blocks, and the result has indices into it.
        """
        needed = [group.find_needed(num_tokens) for group in self.groups]
        firsts = [max(span.start, num_cached // group.block_tokens) for span, group in zip(needed, self.groups, strict=True)]
        return [index for index, (group, position) in enumerate(entries) if firsts[group] <= position < needed[group].stop]

    def derive_chain_keys(self, units: Sequence[BlockKey]) -> tuple[BlockKey, ...]:
        """Return the keys of a prompt's full-attention blocks, given the hash of each of its ``units`` of tokens.

        A unit is the fewest tokens that fill whole blocks in every KV cache group.
        """
        if len(self._unit) == 1:
            return tuple(units)
        keys: list[BlockKey] = []
        step = max(1, _CHUNK_KEYS // max(1, len(self._unit)))
        for first in range(0, len(units), step):
            keys += self._recall_chunk(tuple(units[first : first + step]))
        return tuple(keys)

    def derive_keys(self, units: Sequence[BlockKey], entries: Iterable[Entry]) -> tuple[BlockKey, ...]:
        """Return the store key of each block in ``entries``, which are (KV cache group, block index) pairs.

        ``units`` has one prefix hash for each unit of the prompt. A unit is the fewest tokens that fill whole blocks in every
        group.

        Routers compute only those hashes. So that they can look a prefix up, each unit's last full-attention block uses the
        unit's hash as its key. For other blocks, that hash is combined with the block's group and its offset in the unit.
        """
        keys = []
        for group, position in entries:
            unit, offset = divmod(position, self._per_unit[group])
            key = units[unit]
            if self._unit[-1:] != [(group, offset)]:
                key = BlockKey(blake2b(key + struct.pack("<II", group, offset), digest_size=KEY_BYTES).digest())
            # Operators can list the prompt prefixes in the store. Sliding-window and recurrent-state blocks are not prefixes of
            # their own, so their keys get a tag that hides them from that list. A model with only recurrent states has no other
            # blocks to list, so its keys stay untagged.
            keys.append(mark_tail(key) if self._unit and group in self.tailed else key)
        return tuple(keys)

    def get_anchor(self, units: Sequence[BlockKey], boundary: int) -> BlockKey | None:
        """Return the key of the last full-attention block before ``boundary``, or None if the model has only recurrent states.

        The connector sends this key with its requests for the sliding window or recurrent state at ``boundary``. It tells the
        sidecar which prefix they belong to, and so which peers may have them. A boundary is a position in the prompt, in units of
        ``Chains.unit_tokens`` tokens.
        """
        return units[boundary - 1] if self._unit else None

    def list_markers(self, max_boundary: int, min_boundary: int = 1) -> list[Entry]:
        """Return one block to look up per candidate prefix length, to find cheaply where a hybrid model can have a cache hit.

        A hit needs the sliding window or recurrent state at the prefix's end. Only the last block of that window or state is
        returned. Its other blocks were written at the same time, and are probably still stored too.

        The lengths run from ``min_boundary`` to ``max_boundary``, inclusive. They are counted in units of the least common
        multiple of the KV cache groups' block sizes.
        """
        number = max(self.tailed, key=lambda each: (self.groups[each].is_state, bool(self.groups[each].window)))
        return [Entry(number, boundary * self._per_unit[number] - 1) for boundary in range(min_boundary, max_boundary + 1)]

    def list_edges(self, boundary: int) -> list[Entry]:
        """Return the blocks that drop out of sliding-window attention as a request grows past the position ``boundary``.

        Positions are counted in units, the fewest tokens that fill whole blocks in every KV cache group. The result covers the
        growth from one unit before ``boundary`` to one unit after it.
        """
        edges = []
        for number in self.tailed:
            if (group := self.groups[number]).window and not group.is_state:
                first, end = (group.find_needed(max(0, boundary + step) * self.unit_tokens).start for step in (-1, 1))
                edges += [Entry(number, position) for position in range(first, min(end, boundary * self._per_unit[number]))]
        return edges

    def _derive_chunk(self, units: tuple[BlockKey, ...]) -> tuple[BlockKey, ...]:
        """Return the full-attention block keys for consecutive prefix hashes of a prompt.

        The keys depend only on the hashes, and not on their position in the prompt, so the result can be cached.
        """
        return self.derive_keys(units, self.list_chain(0, len(units) * len(self._unit)))
