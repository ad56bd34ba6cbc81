"""Returns a KV sketch to the router in several replies. Each has a bounded size, because a scheduler builds it within a step."""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Sequence
from typing import Any

import numpy as np

from kvferry.common.protocol.audits import Order, Sketch
from kvferry.common.protocol.page_digests import encode_integers

_REPLY_BYTES = 1 << 19
_REPLY_TOKENS = 1 << 14


def take_records(records: deque[str], order: Order, num_ranks: int = 1) -> list[str]:
    """Remove and return this rank's share of the encoded results for one reply, to which ``num_ranks`` ranks contribute."""
    taken = []
    num_left = _REPLY_BYTES // num_ranks
    while records and (num_left > 0 or not order.wants_digests):
        taken.append(records.popleft())
        num_left -= len(taken[-1])
    return taken


class Reply:
    """Splits the sketch of a prompt with ``tokens`` over successive replies to the router."""

    def __init__(self, tokens: Sequence[int] = ()) -> None:
        self._tokens = tokens
        self._num_sent = 0

    def encode(self, order: Order, header: Sketch, records: Sequence[str], has_more: bool) -> dict[str, Any]:
        """Return the next reply. ``header`` has no tokens, parts or digests. Only the last reply lacks the key ``has_more``."""
        fields = header.encode()
        if not order.wants_digests:
            parts = [each["part"] for each in map(json.loads, records) if "part" in each]
            return fields | {"tokens": list(self._tokens), "parts": parts}
        tokens = self._tokens[self._num_sent : self._num_sent + _REPLY_TOKENS]
        self._num_sent += len(tokens)
        fields["records"] = list(records)
        if tokens:
            fields["records"].append(json.dumps({"tokens": encode_integers(np.array(tokens, np.int64))}))
        if has_more or self._num_sent < len(self._tokens):
            fields["has_more"] = True
        return fields
