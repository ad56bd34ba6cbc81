"""The headers of ``/health`` in which a vLLM instance describes its batch. Pure.

One has the number of requests that each rank runs at once. The other stands in for the metrics, which may be turned off.
"""

from __future__ import annotations

import math
import re
from typing import NamedTuple

BATCH_SIZE_HEADER = "x-kvferry-batch-size"
BATCH_STATUS_HEADER = "x-kvferry-batch-status"

_VALUE = re.compile(r"[1-9]\d{0,8}", re.ASCII)
_FIELD = re.compile(r"\b(\w+)=(\d{1,9})(?=,|$)", re.ASCII)


class BatchStatus(NamedTuple):
    """What an API server knows about its engines without their statistics.

    Attributes:
        num_ranks: The data-parallel ranks to which it sends requests, or 0 if that is unknown.
        has_queue: Some of its requests have no first token yet.
        is_working: One of its requests has just received a token, even if it does not stream.
    """

    num_ranks: int = 0
    has_queue: bool = False
    is_working: bool = False


def parse_batch_size(text: str) -> float:
    """Return the announced size, or infinity if the header is missing or malformed."""
    return int(text) if _VALUE.fullmatch(text) else math.inf


def format_batch_status(status: BatchStatus) -> str:
    return f"ranks={status.num_ranks}, queue={status.has_queue:d}, working={status.is_working:d}"


def parse_batch_status(text: str) -> BatchStatus:
    """Return the announced status. Unknown and malformed fields are ignored."""
    fields = dict(_FIELD.findall(text))
    return BatchStatus(int(fields.get("ranks", 0)), fields.get("queue") == "1", fields.get("working") == "1")
