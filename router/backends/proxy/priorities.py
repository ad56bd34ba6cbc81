"""Reads a request's priority as its engine does, for the router's queue. Pure."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import Any, NamedTuple

_LAST = 1 << 63


class PriorityRule(NamedTuple):
    """How an engine orders requests. The defaults are vLLM's.

    Attributes:
        header: It overrides the body's ``priority``.
        default: The priority of a request that has none, or None if such a request goes last.
    """

    header: str = "x-vllm-priority"
    is_low_first: bool = True
    default: int | None = 0

    def rank(self, headers: Mapping[str, str], body: Mapping[str, Any]) -> int:
        """Return a number that is lower for a more urgent request. An invalid priority is left for the engine to refuse."""
        for value in (headers.get(self.header), body.get("priority"), self.default):
            if value is not None:
                with contextlib.suppress(ValueError, TypeError, OverflowError):
                    return int(value) if self.is_low_first else -int(value)
        return _LAST
