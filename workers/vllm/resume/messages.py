"""What the API server's plug-in and the scheduler exchange about a request that has a trail. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

KEY = "kvferry_proof"
"""The key of an encoded :class:`ModelOrder` in a request's ``extra_args``, and of a :class:`ModelReport` in an output's
``kv_transfer_params``. The values are bytes, which no client can express in JSON."""


class ModelOrder(msgspec.Struct, frozen=True):
    """Asks the scheduler to report what computes a request, and to refuse it unless that is the given model.

    Attributes:
        stream: The same for all sequences of one response.
        weights: Those of the trail, or None if any will do.
        is_move: Also refuse it if there is no room for it.
    """

    stream: str = ""
    weights: str | None = None
    adapter: str = ""
    is_move: bool = False


class ModelReport(msgspec.Struct, frozen=True):
    """What has produced an output and those that follow it, or the ``difference`` for which the request has been refused."""

    weights: str = ""
    adapter: str = ""
    has_stale_kv: bool = False
    difference: str = ""


def encode(message: ModelOrder | ModelReport) -> dict[str, Any]:
    return {KEY: msgspec.msgpack.encode(message)}


def read_order(extra_args: Mapping[str, Any] | None) -> ModelOrder | None:
    encoded = extra_args.get(KEY) if extra_args else None
    return msgspec.msgpack.decode(encoded, type=ModelOrder) if isinstance(encoded, bytes) else None


def take_report(output: Any) -> ModelReport | None:
    """Remove the report from an ``EngineCoreOutput``, whose other ``kv_transfer_params`` go to the client."""
    params = output.kv_transfer_params
    if not params or not isinstance(params.get(KEY), bytes):
        return None
    encoded = params.pop(KEY)
    output.kv_transfer_params = params or None
    return msgspec.msgpack.decode(encoded, type=ModelReport)
