"""Reads and suppresses the KV checksums that vLLM 0.36 and later compute with ``enable_kv_checksum``."""

from __future__ import annotations

from typing import Any

from kvferry.workers.vllm.compat.types import Request, Step

_PARAM = "kv_checksums"


def has_checksums(transfer: Any) -> bool:
    """Return whether the engine enables KV checksums. Under a MultiConnector, pass the parent's ``KVTransferConfig``."""
    return bool(getattr(transfer, "enable_kv_checksum", False))


def lacks_checksums(request: Request) -> bool:
    """Return whether a decode request came without the prefill's KV checksums, so that the connector must fetch them."""
    return request.kv_transfer_params.get(_PARAM) is None


def drop_checksums(request: Request) -> None:
    request.kv_transfer_params.pop(_PARAM, None)


def skip_checksums(request: Request) -> None:
    """Keep vLLM from computing checksums for a prefill request and adding them to its response."""
    # Replace the dict instead of editing it, because the samples of one request may share it.
    request.kv_transfer_params = request.kv_transfer_params | {"do_remote_decode": False}


def get_checksums(step: Step, request_id: str) -> bytes:
    """Return vLLM's KV checksums for a request whose prefill finished just before ``step``, or empty bytes if it has none."""
    return bytes((step.kv_checksums_to_send or {}).get(request_id, b""))
