"""Decides how many of a prompt's blocks to announce as available to a decode rank that stages its KV. Pure (no I/O).

The decode rank asks for all announced blocks in one request. That request is served in order, and its last part is copied to the
GPU only once all of it has arrived. Finished blocks would thus wait for blocks whose kernels are still running, so the finished
ones are announced first. The others are announced as soon as the decode rank has requested the finished ones, which still leaves
time for its second request to arrive before they are computed.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvferry.transfer.exchange.pages import PageTable
from kvferry.transfer.exchange.reading import Run


def limit_promise(
    pages: PageTable, missing: Sequence[Run], block_tokens: int, previous: Sequence[int], credited: Sequence[Run]
) -> tuple[int, ...] | None:
    """Return how many blocks of each KV cache group a decode rank should be told are available, or None for no limit.

    The limit hides blocks that are still being computed until the decode rank has requested the finished ones, so that the
    finished ones are transferred without waiting.

    Args:
        missing: The token range that the decode rank lacks in each group.
        block_tokens: The decode rank's block size.
        previous: The block counts that were last announced to it, or empty if there were none.
        credited: The token ranges that it has already requested.
    """
    counts = []
    awaits_credit = False
    for (low, high), num_promised in zip(missing, previous or [0] * len(missing), strict=True):
        num_readable = pages.count_readable(low, high) // block_tokens
        counts.append(max(num_readable, num_promised))
        if num_readable and num_readable >= num_promised:
            last_token = low + num_readable * block_tokens - 1
            awaits_credit |= not any(first <= last_token < end for first, end in credited)
    return tuple(counts) if awaits_credit else None
