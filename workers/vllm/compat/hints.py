"""Reads how long a vLLM request wants its prefix to be kept."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from kvferry.workers.vllm.compat.types import Request

# A retention hint without a duration lasts this long. vLLM's own offloading has the same default.
_DEFAULT_SECONDS = 300.0
_MAX_SECONDS = 365 * 86400.0


def read_retention_seconds(request: Request) -> float:
    """Return the longest time for which the request's hints ask to keep its prefix, or 0. Malformed hints are ignored.

    The hints are ``retention_seconds`` in ``kv_transfer_params``, and the ``cpu.retain`` and ``cpu.release`` actions in
    ``kv_hints``. A request that has none of them but has a ``session_id`` gets the default retention time.
    """
    params = request.kv_transfer_params
    given = _read_seconds(params.get("retention_seconds")) if isinstance(params, Mapping) else None
    times = [*_read_leases(getattr(request, "kv_hints", None)).values(), *([] if given is None else [given])]
    return max(times, default=_DEFAULT_SECONDS if getattr(request, "session_id", None) else 0.0)


def _read_leases(envelope: Any) -> dict[str, float]:
    """Return for how many seconds a request's ``kv_hints`` ask to keep its prefix cached, by each hint's ``lease_id``.

    A ``cpu.release`` hint sets the time to 0.
    """
    leases: dict[str, float] = {}
    try:
        for action in envelope.actions if envelope and envelope.protocol_version == "0.1" else ():
            lease = action.payload.get("lease_id")
            ttl = action.payload.get("ttl_s")
            if action.action_version.partition(".")[0] != "1" or not (lease and isinstance(lease, str)):
                continue
            if action.action_type == "cpu.release":
                leases[lease] = 0.0
            elif action.action_type == "cpu.retain" and (seconds := _DEFAULT_SECONDS if ttl is None else _read_seconds(ttl)):
                leases[lease] = max(seconds, leases.get(lease, 0.0))
    except (AttributeError, TypeError):
        # Ignore malformed kv_hints. They can get here because vLLM does not validate them if the engine core runs in-process.
        return {}
    return leases


def _read_seconds(value: Any) -> float | None:
    """Return ``value`` as seconds, or None if it is no duration. It is capped first, because a huge integer overflows a float."""
    return float(min(value, _MAX_SECONDS)) if type(value) in (int, float) and value >= 0 else None
