"""A request of a trace, and the validation that the trace formats share."""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import dataclass

from kvferry.keys import BlockKey

BLOCK_TOKENS = 512
"""Tokens per block in the published Mooncake traces."""

_MAX_QUOTED_CHARS = 40
_MAX_TOKENS = 10_000_000


@dataclass(frozen=True, slots=True)
class TraceRequest:
    """A request's arrival time in ``seconds``, the ``keys`` of its prompt's blocks in order, and its lengths if known."""

    seconds: float
    keys: tuple[BlockKey, ...]
    num_prompt_tokens: int = 0
    num_output_tokens: int = 0


def parse_length(name: str, value: object) -> int:
    """Convert the field ``name`` to a token count, or raise ValueError. 0 counts as 1, the least that an engine computes."""
    if isinstance(value, int | float | str) and not isinstance(value, bool):
        with suppress(ValueError, OverflowError):
            if (number := float(value)).is_integer() and 0 <= number <= _MAX_TOKENS:
                return max(1, int(number))
    raise ValueError(f"{name} must be a whole number from 0 to {_MAX_TOKENS:,}, got {describe(value)}")


def describe(value: object) -> str:
    """Format a JSON value briefly for an error message."""
    if isinstance(value, list | dict):
        return "an array" if isinstance(value, list) else "an object"
    text = json.dumps(value)
    return text if len(text) <= _MAX_QUOTED_CHARS else f"{text[:_MAX_QUOTED_CHARS]}..."
