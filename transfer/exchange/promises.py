"""Decides how many of an offer's blocks to announce as available to a decode rank that receives by staging. Pure (no I/O).

A reader gives one credit for everything that is promised. A credit is filled in order, and its end is uploaded only once it is
complete. Blocks that can be read now would thus wait for the kernels of the others, so they are promised first. The others follow
as soon as the reader has asked for those, which still leaves time for their credit to arrive before they are computed.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvferry.transfer.exchange.pages import PageTable
from kvferry.transfer.exchange.reading import Run


def limit_promise(
    pages: PageTable, missing: Sequence[Run], block_tokens: int, previous: Sequence[int], credited: Sequence[Run]
) -> tuple[int, ...] | None:
    """Return how many blocks of each cache group to announce to a decode rank, or None if all may be announced.

    Args:
        missing: The tokens that the reader lacks in each group.
        block_tokens: The reader's block size.
        previous: Its latest promise, which is empty at first.
        credited: The tokens that it has asked for.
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
