"""Chooses where requested KV is read from: shared memory, the GPU, or staging slots that the rank must fill first.

Pure (no I/O).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import accumulate

from msgspec import Struct

from kvferry.errors import ConfigError
from kvferry.handoff import Ticket
from kvferry.transfer.exchange.messages import PageState
from kvferry.transfer.exchange.pages import PageTable
from kvferry.transfer.exchange.reading import WHERE, Reading, Run

__all__ = ["Source", "choose_resident", "choose_source"]


class Source(Struct, frozen=True):
    """Where to read the next part of the KV that a decode rank has requested.

    ``runs`` has the ranges of the prompt's blocks, ``state`` says which memory holds them, and ``end`` is the token at which the
    part ends.
    """

    state: PageState
    runs: list[Run]
    end: int


def choose_source(
    pages: PageTable, reading: Reading, ticket: Ticket, shift: int, cursor: int, max_staged: int, uses_device: bool
) -> Source | None:
    """Choose the blocks to send next: as many as possible, from token ``cursor`` on, that are in the same kind of memory.

    Return None if no block is readable yet. ``cursor`` is relative to the start of the request, and ``shift`` is the token offset
    of that start in the decode rank's block table.

    ``max_staged`` limits the blocks that are copied from the GPU to host memory at once. Raises ConfigError if that is too few to
    fill one block of the decode rank.
    """
    ours = pages.block_tokens
    theirs = ticket.layout.block_tokens
    num_tokens = ticket.grant.tokens
    # Fast path: the remaining blocks are nearly always one range that is ready in shared memory.
    if ours == theirs and len(reading.missing) == 1:
        low = (reading.missing[0][0] - reading.first + shift + cursor) // ours
        if pages.is_ready(low, high := low - (cursor - num_tokens) // ours):
            return Source(PageState.READY, [(low, high)], num_tokens)
    runs = pages.cover(reading.find_runs(shift + cursor, shift + num_tokens))
    states = pages.get_states(runs)
    first = cursor // ours
    choices = [
        (PageState.READY, _count_leading(states, PageState.READY)),
        (PageState.COMPUTING, _count_leading(states, PageState.READY, PageState.COMPUTING)),
        (PageState.ON_DEVICE, _count_leading(states, PageState.ON_DEVICE) if uses_device else 0),
    ]
    num_needed = -(-min(num_tokens, cursor + theirs) // ours) - first
    state, num_blocks = next((choice for choice in choices if choice[1] >= num_needed), (PageState.ON_DEMAND, 0))
    if state is PageState.ON_DEMAND:
        if _count_leading(states, PageState.READY, PageState.ON_DEMAND, PageState.ON_DEVICE) < num_needed:
            return None
        if num_needed > max_staged:
            what = f"the staging pool cannot hold a peer's block of {theirs} tokens"
            raise ConfigError(what, where=WHERE, hint="Raise staging_bytes.")
        num_blocks = min(max_staged, max(num_needed, _count_leading(states, PageState.ON_DEMAND, PageState.ON_DEVICE)))
    return _cut_source(state, runs, first, num_blocks, ours, ticket)


def choose_resident(resident: PageTable, reading: Reading, ticket: Ticket, shift: int, cursor: int) -> Source | None:
    """Return the longest range of whole blocks from token ``cursor`` on that is ready in the GPU cache, or None if none is."""
    runs = resident.cover(reading.find_runs(shift + cursor, shift + ticket.grant.tokens))
    ours = resident.block_tokens
    num_blocks = _count_leading(resident.get_states(runs), PageState.ON_DEVICE)
    source = _cut_source(PageState.ON_DEVICE, runs, cursor // ours, num_blocks, ours, ticket)
    return source if source.end > cursor else None


def choose_any_resident(
    resident: PageTable, reading: Reading, ticket: Ticket, shift: int, unsent: Sequence[Run]
) -> tuple[int, Source] | None:
    """Return the first part of the ``unsent`` tokens that is ready in the GPU cache, with the token at which it starts.

    Each KV cache group is searched separately, because a sliding-window or recurrent-state group is computed last, and would
    otherwise hold up the groups that are listed after it.
    """
    group_starts = list(accumulate([high - low for low, high in reading.missing], initial=reading.first - shift))
    size = resident.block_tokens
    for first, end in unsent:
        for cursor in [first, *(start for start in group_starts if first < start < end)]:
            if (source := choose_resident(resident, reading, ticket, shift, cursor)) is None:
                continue
            if source.end > end:
                source = Source(source.state, _take_runs(source.runs, (end - cursor) // size), end)
            return cursor, source
    return None


def remove_run(runs: Iterable[Run], first: int, end: int) -> list[Run]:
    """Subtract the range [first, end) from the half-open ranges ``runs``, and return the remaining ranges."""
    left = []
    for low, high in runs:
        if low < first:
            left.append((low, min(high, first)))
        if end < high:
            left.append((max(low, end), high))
    return left


def _cut_source(state: PageState, runs: list[Run], first: int, num_blocks: int, block_tokens: int, ticket: Ticket) -> Source:
    """Describe ``num_blocks`` source blocks from ``first`` on, shortened to end at a block boundary of the receiver."""
    end = (first + num_blocks) * block_tokens
    theirs = ticket.layout.block_tokens
    end = ticket.grant.tokens if end >= ticket.grant.tokens else end // theirs * theirs
    return Source(state, _take_runs(runs, -(-end // block_tokens) - first), end)


def _count_leading(states: bytes, *wanted: PageState) -> int:
    return len(states) - len(states.lstrip(bytes(wanted)))


def _take_runs(runs: Iterable[Run], count: int) -> list[Run]:
    """Truncate a list of [first, end) ranges so that their lengths add up to at most ``count``."""
    taken = []
    for first, end in runs:
        if count > 0:
            taken.append((first, min(end, first + count)))
        count -= end - first
    return taken
