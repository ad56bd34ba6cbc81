"""Reads and writes ``kv_transfer_params``, which the router copies from the prefill response to the decode request. Pure.

The fields follow NixlConnector's, so routers built for it work unchanged. For concurrent dispatch, a router puts its own
``transfer_id`` into both requests. ``may_share`` in both additionally allows split prefill.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from kvferry.errors import InvalidRequestError, Stage, Where
from kvferry.types import RequestId

__all__ = ["Source", "build_response_params", "get_transfer_id", "source_of"]


@dataclass(frozen=True, slots=True)
class Source:
    """The prefill instance that has a prompt's KV.

    Attributes:
        engine: Its engine ID.
        addresses: The HOST:PORT of ConnectorService for each rank. Ranks that share a sidecar repeat its address.
        name: The transfer ID.
        early: Whether the prefill may not have started yet.
        tokens: The split point, or 0 for the whole prompt.
        may_share: Whether the split point must still be queried.
    """

    engine: str
    addresses: tuple[str, ...]
    name: RequestId
    early: bool = False
    tokens: int = 0
    may_share: bool = False


def get_transfer_id(params: Mapping[str, Any] | None, request: RequestId) -> RequestId | None:
    """Return the transfer ID of a prefill request, or None if no decode instance will request its KV."""
    if not params or not params.get("do_remote_decode"):
        return None
    return RequestId(str(params.get("transfer_id") or request))


def source_of(params: Mapping[str, Any] | None) -> Source | None:
    """Return the source of a decode request's KV, or None for local prefill.

    Raises:
        InvalidRequestError: A required field is missing or has the wrong type.
    """
    if not params or not params.get("do_remote_prefill"):
        return None
    early = "transfer_id" in params
    name = "transfer_id" if early else "remote_request_id"
    others, tokens = params.get("remote_other_ranks", []), params.get("remote_tokens")
    may_share = early and params.get("may_share") is True
    valid = {"remote_other_ranks": isinstance(others, list) and all(isinstance(address, str) for address in others)}
    for field, kind in (("remote_engine_id", str), (name, str), ("remote_host", str), ("remote_port", int)):
        valid[field] = isinstance(params.get(field), kind)
    for field, is_valid in valid.items():
        if not is_valid:
            raise InvalidRequestError(
                f"kv_transfer_params has no {field}",
                where=Where(stage=Stage.DECODE),
                why="do_remote_prefill is set, so the prefill instance must be identified",
                hint="Copy kv_transfer_params from the prefill instance's response.",
                field=field,
            )
    addresses = (f"{params['remote_host']}:{params['remote_port']}", *others)
    tokens = (
        tokens if isinstance(tokens, int) and not early else 0
    )  # Under concurrent dispatch it is left over from another prompt.
    return Source(params["remote_engine_id"], addresses, RequestId(params[name]), early, tokens, may_share)


def build_response_params(source: Source, blocks: list[int]) -> dict[str, Any]:
    """Return the ``kv_transfer_params`` of a prefill response. ``shares_prompts`` tells routers that split prefill works."""
    first, *others = source.addresses
    host, _, port = first.rpartition(":")
    return {
        "do_remote_prefill": True,
        "do_remote_decode": False,
        "remote_engine_id": source.engine,
        "remote_request_id": source.name,
        "remote_host": host,
        "remote_port": int(port),
        "remote_other_ranks": others,
        "remote_block_ids": blocks,
        "tp_size": len(source.addresses),
        "shares_prompts": source.may_share,
        **({"remote_tokens": source.tokens} if source.tokens else {}),
    }
