"""The scheduler side of split prefill, in which two instances compute one prompt. Pure.

The decode instance starts on the suffix when the prefill instance starts its last step on the prefix. Each suffix layer needs
only the same layer of the prefix, which arrives while the earlier layers are computed.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import ceil

from kvferry.types import RequestId
from kvferry.workers.vllm.handoff.params import Source
from kvferry.workers.vllm.metadata import SplitQuery

__all__ = ["SplitPoints", "SplitQuery", "choose_split_point"]

# The prefill instance's fraction x of the overlapped tokens. With x = 1 - x², neither side takes more than x of the unsplit time,
# whether the cost per token is constant or grows with its position.
_PREFILL_FRACTION = (5**0.5 - 1) / 2


def choose_split_point(tokens: int, known: int, step: int, block: int) -> int:
    """Return how many of a prompt's ``tokens`` the prefill instance computes; all of them if splitting does not pay.

    Only the last prefill step overlaps with the suffix, and less than half a step is never split.

    Args:
        known: Number of leading tokens that are cached.
        step: Maximum number of tokens per step.
        block: Tokens per block.
    """
    if tokens - known < step / 2:
        return tokens
    overlap_start = known + max(0, ceil((tokens - known) / step) - 2) * step
    end = ceil((overlap_start + min(step, _PREFILL_FRACTION * (tokens - overlap_start))) / block) * block
    end = end if end <= overlap_start + step else end - block
    return end if known < end < tokens else tokens


class SplitPoints:
    """Tracks the split point of each request: the number of prompt tokens that its prefill instance computes."""

    choose = staticmethod(choose_split_point)

    def __init__(self) -> None:
        self._tokens: dict[RequestId, int | None] = {}
        self._queries: list[SplitQuery] = []

    def tokens(self, request: RequestId, source: Source) -> int | None:
        """Return the split point, 0 if the prompt is not split, or None while the query is pending."""
        if not source.may_share:
            return source.tokens
        if request not in self._tokens:
            self._tokens[request] = None
            self._queries.append(SplitQuery(request, source))
        return self._tokens[request]

    def told(self, tokens: Mapping[RequestId, int]) -> None:
        """Record the split points that prefill instances have reported, ignoring requests that have ended."""
        self._tokens.update((request, count) for request, count in tokens.items() if request in self._tokens)

    def ended(self, request: RequestId) -> None:
        """Forget a request's split point, and drop its query if that has not been sent."""
        self._tokens.pop(request, None)
        self._queries = [asked for asked in self._queries if asked.request != request]

    def take_asked(self) -> tuple[SplitQuery, ...]:
        """Return and clear the split-point queries that must be sent to prefill instances."""
        asked = self._queries
        self._queries = []
        return tuple(asked)
