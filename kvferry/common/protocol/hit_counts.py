"""How an API server reports cached tokens, whatever its flags: of one prompt in a header, and of all on a route. Pure."""

from __future__ import annotations

import re
from typing import NamedTuple

from msgspec import Struct

HITS_HEADER = "x-kvferry-hits"
"""In a request, any value asks for the count. The response's headers then wait for the start of its body."""

TOTALS_PATH = "/v1/kvferry/totals"
"""Returns an SGLang instance's :class:`HitTotals` as JSON. The status is 503 while one of its API servers does not respond."""

_VALUE = re.compile(r"(\d{1,9})/(\d{1,9})", re.ASCII)


class HitCount(NamedTuple):
    """The prompt tokens that came from the engine's cache or from a store, and all prompt tokens."""

    num_cached: int
    num_tokens: int

    def encode(self) -> str:
        return f"{self.num_cached}/{self.num_tokens}"

    @staticmethod
    def decode(value: str) -> HitCount | None:
        """Return None if the value is malformed. A later release may append to it."""
        match = _VALUE.match(value)
        return HitCount(int(match[1]), int(match[2])) if match else None


class HitTotals(Struct):
    """An instance's prompt tokens since it started, those that were cached, and those of the latter that came from a store."""

    num_tokens: int = 0
    num_cached: int = 0
    num_stored: int = 0
