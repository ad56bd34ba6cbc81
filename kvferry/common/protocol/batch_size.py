"""The header of ``/health`` in which a vLLM instance announces how many requests each of its ranks runs at once. Pure."""

from __future__ import annotations

import math
import re

BATCH_SIZE_HEADER = "x-kvferry-batch-size"

_VALUE = re.compile(r"[1-9]\d{0,8}", re.ASCII)


def parse_batch_size(text: str) -> float:
    """Return the announced size, or infinity if the header is missing or malformed."""
    return int(text) if _VALUE.fullmatch(text) else math.inf
