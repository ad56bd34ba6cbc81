"""The messages between the API server's plug-in and the scheduler about which model computes a resumable request.

Pure (no I/O).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

KEY = "kvferry_proof"
"""The key under which the API server and the scheduler exchange messages about a request's weights and adapter.

A :class:`ModelOrder` travels in a request's ``extra_args``, and a :class:`ModelReport` in an output's ``kv_transfer_params``. The
values are bytes, so that no client can forge one in JSON.
"""


class ModelOrder(msgspec.Struct, frozen=True):
    """The API server's request that the scheduler report which weights and LoRA adapter compute a response.

    If the response is resumed from another instance, the scheduler refuses it unless ``weights`` and ``adapter`` match its own.

    Attributes:
        stream: An ID that all sequences of one response share.
        weights: The ID of the weights that produced the earlier output, or None if any will do.
        is_move: Whether the request is migrating from an instance that still runs it. If so, an engine without room refuses it.
    """

    stream: str = ""
    weights: str | None = None
    adapter: str = ""
    is_move: bool = False


class ModelReport(msgspec.Struct, frozen=True):
    """Tells the API server which weights and LoRA adapter produce a request's tokens from this output on.

    If the scheduler has refused to resume the request, ``difference`` gives the reason instead.
    """

    weights: str = ""
    adapter: str = ""
    has_stale_kv: bool = False
    difference: str = ""
    versions: tuple[str, ...] = ()


def encode(message: ModelOrder | ModelReport) -> dict[str, Any]:
    return {KEY: msgspec.msgpack.encode(message)}


def read_order(extra_args: Mapping[str, Any] | None) -> ModelOrder | None:
    encoded = extra_args.get(KEY) if extra_args else None
    return msgspec.msgpack.decode(encoded, type=ModelOrder) if isinstance(encoded, bytes) else None


def take_report(output: Any) -> ModelReport | None:
    """Remove and return the scheduler's report of weights and adapter in an ``EngineCoreOutput``, or return None.

    It must be removed, because the output's ``kv_transfer_params`` go to the client.
    """
    params = output.kv_transfer_params
    if not params or not isinstance(params.get(KEY), bytes):
        return None
    encoded = params.pop(KEY)
    output.kv_transfer_params = params or None
    return msgspec.msgpack.decode(encoded, type=ModelReport)
