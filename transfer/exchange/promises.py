"""Decides how many of a prompt's blocks to announce to a decode rank that receives KV through host memory.

The decode rank fetches all announced blocks in one request. If that included blocks that are still being computed, they would
delay the copy of finished blocks to its GPU. The finished blocks are therefore announced first. The rest are announced as soon as
the finished ones are requested, so that the second request can still arrive before they are computed. Pure (no I/O).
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
