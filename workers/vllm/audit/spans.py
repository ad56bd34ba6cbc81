"""Chooses the KV that an audit reads: what a request has loaded, and what it can hand off or store. Pure (no I/O)."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby
from math import gcd, lcm

from kvferry.common.protocol.page_digests import MIN_SPAN_TOKENS
from kvferry.workers.vllm.groups import Group, Groups
from kvferry.workers.vllm.messages.audit import Purpose, Span

# A hybrid model's sliding windows and recurrent states must be audited wherever the KV store may save them. The store uses a
# prompt's last two block boundaries or, with a draft model, the second and third from last. So an audit hashes them at the last
# boundary and at this many before it.
_NUM_TAIL_UNITS = 2


def count_unit_tokens(groups: Groups) -> int:
    """Return the fewest tokens that end on a block boundary in all groups."""
    return lcm(*(group.block_tokens for group in groups.members if not group.is_ring))


def is_stored(group: Group) -> bool:
    return group.is_cached and not group.is_ring


@dataclass(frozen=True, slots=True)
class RequestBlocks:
    """A request's block tables in one scheduler step. Selects the token ranges whose KV a correctness audit reads.

    Attributes:
        num_reused: The number of leading tokens whose KV came from a cache or a prefill instance.
        num_drafts: The number of trailing tokens whose KV speculative decoding may overwrite.
        find_cached: Given a prefix length in tokens and a KV cache group, returns the ID of that prefix's last block in vLLM's
            prefix cache, or 0 if it is not cached.
    """

    groups: Groups
    tables: Sequence[Sequence[int]]
    num_reused: int
    num_drafts: int
    find_cached: Callable[[int, int], int]

    def list_arrived(self, *, has_all_groups: bool) -> Iterator[Span]:
        """Yield the ranges of a request's loaded KV that a correctness audit must hash as soon as they arrive.

        The engine overwrites or frees these ranges before the prefill ends.
        """
        end = self.num_reused
        for number, group in enumerate(self.groups.members):
            if not (has_all_groups or is_stored(group)):
                continue
            if group.is_state or group.is_ring:
                yield from self._locate_running(Purpose.ARRIVAL, number, end, end)
                continue
            first = _find_first_digested(group, end)
            if not group.has_all_tokens:
                yield from self._locate(Purpose.ARRIVAL, number, range(first, end))
            yield from self._locate(Purpose.ARRIVAL, number, range(first, end)[-1 - self.num_drafts :], is_volatile=True)

    def list_prompt(self, length: int, *, is_handed_off: bool) -> Iterator[Span]:
        """Yield the ranges of KV to hash in the step that completes a prompt."""
        yield from self.list_storable(0, length)
        for number, group in enumerate(self.groups.members):
            if group.is_state or (group.is_ring and is_handed_off):
                yield from self._locate_running(Purpose.DIGEST, number, length, length)
            elif is_handed_off and not is_stored(group):
                yield from self._locate(Purpose.DIGEST, number, range(_find_first_digested(group, length), length))

    def list_storable(self, start: int, end: int) -> Iterator[Span]:
        """Yield the KV ranges of the tokens [start, end) that may be saved to the store, so that an audit can hash them.

        They cover all full-attention KV, but only the sliding windows and recurrent states near ``end``.
        """
        unit = count_unit_tokens(self.groups)
        boundaries = range((end // unit - _NUM_TAIL_UNITS) * unit, end + 1, unit)
        for number, group in enumerate(self.groups.members):
            if group.is_state:
                for boundary in boundaries:
                    if boundary > max(start, self.num_reused) and (block := self.find_cached(boundary, number)):
                        yield Span(Purpose.DIGEST, number, range(boundary - 1, boundary), (block,))
            elif is_stored(group):
                first = _find_first_digested(group, max(boundaries.start, self.num_reused))
                yield from self._locate(Purpose.DIGEST, number, range(max(start, first), end))

    def list_sketched(self, length: int, step_end: int) -> Iterator[Span]:
        """Yield the token ranges whose KV the audit compares with a recomputation of the prompt.

        KV cache groups that are circular buffers are skipped. So are sliding windows that vLLM rebuilds inexactly after a cache
        hit.

        Args:
            length: The number of prompt tokens.
            step_end: The token position at which the last prefill step ends, including speculative tokens. vLLM saves the
                prompt's final recurrent state in the block for this position.
        """
        for number, group in enumerate(self.groups.members):
            if group.is_state:
                yield from self._locate_running(Purpose.SKETCH, number, length, step_end)
            elif is_stored(group):
                yield from self._locate(Purpose.SKETCH, number, range(_find_first_needed(group, length), length))

    def _locate_running(self, purpose: Purpose, number: int, num_tokens: int, step_end: int) -> Iterator[Span]:
        group = self.groups.members[number]
        position = 0 if group.is_ring else (step_end - 1) // group.block_tokens
        blocks = tuple(self.tables[number][position : position + 1])
        if any(blocks):
            yield Span(purpose, number, range(num_tokens - 1, num_tokens), blocks, is_volatile=True)

    def _locate(self, purpose: Purpose, number: int, tokens: range, *, is_volatile: bool = False) -> Iterator[Span]:
        """Find the blocks that hold the KV of ``tokens`` in cache group ``number``, so that an audit can read them.

        Yield one Span for each contiguous range of tokens. Skip tokens whose blocks are gone, for example because they have left
        a sliding window.
        """
        if not tokens:
            return
        size = self.groups.members[number].block_tokens
        position = tokens.start // size
        blocks = list(self.tables[number][position : -(-tokens.stop // size)])
        has_gaps = not all(blocks)  # Block ID 0 is vLLM's null block, which stands in for a block that the request does not need.
        # A block that has left its sliding window is no longer in the request's block table. The connector can still write it to
        # the KV store from vLLM's prefix cache, so the audit looks for it there too.
        if purpose is Purpose.DIGEST and has_gaps:
            for index in range(max(0, -(-self.num_reused // size) - position), len(blocks)):
                blocks[index] = blocks[index] or self.find_cached((position + index + 1) * size, number)
        for is_present, run in groupby(blocks, bool) if has_gaps else [(bool(blocks), iter(blocks))]:
            ids = tuple(run)
            if is_present:
                present = range(max(tokens.start, position * size), min(tokens.stop, (position + len(ids)) * size))
                yield Span(purpose, number, present, ids, is_volatile)
            position += len(ids)


def _find_first_digested(group: Group, num_tokens: int) -> int:
    """Return the index of the first token whose KV the audit hashes, for a sliding window that ends at ``num_tokens``.

    The window's start is rounded down to an aligned position, so that the sender and the receiver of the KV hash identical token
    ranges. Only hashes of identical ranges can be compared layer by layer, to tell which layer was corrupted.
    """
    first = _find_first_needed(group, num_tokens)
    return first - first % gcd(group.block_tokens, MIN_SPAN_TOKENS)


def _find_first_needed(group: Group, num_tokens: int) -> int:
    """Return the index of the earliest token to which the token at index ``num_tokens`` attends in this KV cache group."""
    if group.chunk:
        return num_tokens - num_tokens % group.chunk
    return max(0, num_tokens + 1 - group.window) if group.window else 0
