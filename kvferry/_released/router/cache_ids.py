"""Removes the IDs that a client gives its media. The router scopes them to the tenant instead."""

from __future__ import annotations

from typing import Any

from kvferry.router.backends.vllm.media_ids import find_parts, refuse_features
from kvferry.router.payloads.raw import Raw


def drop_cache_ids(body: dict[str, Any]) -> None:
    """Remove the ``uuid`` of each content part. Raises InvalidRequestError for precomputed ``features``."""
    for holder, through in find_parts(body):
        if isinstance(holder, Raw):
            holder.drop("uuid", through)
        else:
            holder.pop("uuid", None)
    refuse_features(body)
