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


class Source(Struct, frozen=True):
    """Where the prefill sidecar can read the next part of the KV that a decode rank has requested.

    Attributes:
        state: Whether the blocks are ready, and whether they are in host or GPU memory.
        runs: The ranges of the prompt's blocks to read.
        end: The token index at which this part ends.
    """

    state: PageState
    runs: list[Run]
    end: int


def choose_source(
    pages: PageTable, reading: Reading, ticket: Ticket, shift: int, cursor: int, max_staged: int, uses_device: bool
) -> Source | None:
    """Choose the blocks to send next: as many consecutive ones as possible that are in the same kind of memory.

    Return None if no block is readable yet.

    Args:
        shift: The token offset in the decode rank's block table at which the requested range starts.
        cursor: The next token to send, counted from the start of the requested range.
        max_staged: The maximum number of blocks to copy from the GPU to host memory at once.

    Raises:
        ConfigError: ``max_staged`` blocks are too few to fill one of the decode rank's blocks, which may be larger.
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
    """Find the first blocks in the ``unsent`` token ranges that are ready to be sent straight from GPU memory.

    Return the index of their first token and the blocks, or None if none are ready.

    Each KV cache group is searched separately. Sliding windows and recurrent states are computed last, and must not delay the
    other groups.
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
    """Describe the part of a prompt's KV to send next: at most ``num_blocks`` blocks, starting at block ``first``.

    The receiver may have a different block size, so the part is shortened to end on one of the receiver's block boundaries, or at
    the last requested token.
    """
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
