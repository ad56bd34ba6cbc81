"""The response header in which an engine's API server reports how long it took to tokenize a request. Pure."""

from __future__ import annotations

import re
from typing import NamedTuple

TOKENIZE_HEADER = "x-kvferry-tokenize"

_VALUE = re.compile(r"(\d{1,6}\.\d{1,9}) (\w+)", re.ASCII)


class TokenizeTime(NamedTuple):
    """The time from a request's arrival at an API server until its prompt was parsed, templated and tokenized."""

    seconds: float
    has_fastokens: bool

    def encode(self) -> str:
        return f"{self.seconds:.6f} {'fastokens' if self.has_fastokens else 'default'}"

    @staticmethod
    def decode(value: str) -> TokenizeTime | None:
        """Return None if the value is malformed. A later release may append to it."""
        match = _VALUE.match(value)
        return TokenizeTime(float(match[1]), match[2] == "fastokens") if match else None
