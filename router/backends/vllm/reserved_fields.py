"""Separates the transfer parameters that a client may set from those that only the router may. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from kvferry.errors import InvalidRequestError
from kvferry.router.backends.vllm.bodies import find_transfer_fields

_FIELD = "kv_transfer_params"
_CLIENT_PARAMS = ("prompt_token_ids", "retention_seconds")
# vLLM accepts this beside prompt_token_ids, and discards it.
_UNUSED_PARAMS = ("prompt_features",)
_MAX_SHOWN_CHARS = 200


def read_client_params(body: Mapping[str, Any]) -> dict[str, Any]:
    """Return the ``kv_transfer_params`` that concern only the client's own request."""
    params = body.get(_FIELD)
    if not isinstance(params, dict):
        return {}
    return {name: params[name] for name in _CLIENT_PARAMS if params.get(name) is not None}


def check_transfer_params(body: dict[str, Any]) -> None:
    """Raise InvalidRequestError if a request instructs a connector. Null, false and empty values instruct nothing."""
    for holder, field in find_transfer_fields(body):
        params = holder[field]
        if holder is body and field == _FIELD and isinstance(params, dict):
            for name, value in params.items():
                if value and name not in (*_CLIENT_PARAMS, *_UNUSED_PARAMS):
                    raise explain_reserved(f"{field}.{name}")
        elif params:
            raise explain_reserved(field)


def explain_reserved(field: str) -> InvalidRequestError:
    shown = field[:_MAX_SHOWN_CHARS].encode(errors="replace").decode()
    return InvalidRequestError(
        f"{shown}: transfer parameters are reserved for the router",
        why="it arranges the hand-off itself, and a client's could name another request's KV or a host to connect to",
        hint=f"Remove it. In the top-level {_FIELD}, a client may set {' and '.join(_CLIENT_PARAMS)}.",
        field=shown,
    )
