"""Reads how long a vLLM request wants its prefix to be kept."""

from __future__ import annotations

import math

from kvferry.workers.vllm.compat.types import Request

__all__ = ["read_retention_seconds"]


def read_retention_seconds(request: Request) -> float:
    """Return the ``retention_seconds`` of the request's ``kv_transfer_params``, or 0 unless that is a duration."""
    seconds = (request.kv_transfer_params or {}).get("retention_seconds")
    return float(seconds) if type(seconds) in (int, float) and 0 < seconds < math.inf else 0.0
