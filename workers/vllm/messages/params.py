"""Reads and writes ``kv_transfer_params``, which the router copies from the prefill response to the decode request.

Pure (no I/O).

The fields follow NixlConnector's, so routers built for it work unchanged. To send the decode request while the prefill still runs
(concurrent dispatch), a router puts its own ``transfer_id`` into both requests. A router that names a transfer only to be able to
release it also sets ``is_sequential``, and must use a new name for each attempt.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass
from itertools import takewhile
from typing import Any

from kvferry.errors import InvalidRequestError, Stage, Where
from kvferry.transfer.exchange.messages import MAX_NAME
from kvferry.types import RequestId
from kvferry.workers.vllm.topology import Sharding

_MAX_RANKS = 1024
_MAX_LAYERS = 4096
_MAX_DP_RANK = 1 << 20
_RENEWALS_PER_LEASE = 4


@dataclass(frozen=True, slots=True)
class Source:
    """The prefill instance from which a decode request gets its prompt's KV.

    Attributes:
        engine: The instance's engine ID.
        addresses: The HOST:PORT of ConnectorService for each rank. Ranks that share a sidecar repeat its address.
        name: The transfer ID.
        early: Whether the prefill may not have started yet.
        pp_size: The number of pipeline stages, times the prefill-context-parallel size if ``sharding`` is set. ``addresses``
            lists one stage after another.
        dp_rank: The engine's data-parallel rank, if its API server has several engines.
        sharding: How the instance divides KV among its ranks. It is set only if the KV must be repacked for the decode ranks.
        num_outputs: For a request that resumes a stream, the number of output tokens whose KV the instance also has.
        resharding: Like ``sharding``, if the instance offers the KV in a second format for other tensor-parallel sizes.
    """

    engine: str
    addresses: tuple[str, ...]
    name: RequestId
    early: bool = False
    pp_size: int = 1
    dp_rank: int | None = None
    sharding: Sharding | None = None
    num_outputs: int = 0
    resharding: Sharding | None = None

    @property
    def tp_size(self) -> int:
        return len(self.addresses) // self.pp_size


class Renewals:
    """Decides when a decode instance renews the leases on the prefilled KV of its queued requests. A lease lasts ``seconds``."""

    def __init__(self, seconds: float) -> None:
        self._interval = seconds / _RENEWALS_PER_LEASE
        # Maps each queued request to the time at which its KV lease must next be renewed, and to the prefill instance that has
        # the KV. The earliest renewal comes first.
        self._queued: dict[RequestId, tuple[float, Source]] = {}

    @property
    def requests(self) -> Collection[RequestId]:
        """The requests whose KV is still with a prefill instance."""
        return self._queued.keys()

    def add(self, request: RequestId, source: Source, now: float) -> None:
        self._queued[request] = now + self._interval, source

    def discard(self, request: RequestId) -> None:
        self._queued.pop(request, None)

    def take_due(self, now: float) -> tuple[Source, ...]:
        if not self._queued:
            return ()
        due = list(takewhile(lambda request: self._queued[request][0] <= now, self._queued))
        for request in due:
            self.add(request, self._queued.pop(request)[1], now)
        return tuple(self._queued[request][1] for request in due)


def get_transfer_id(params: Mapping[str, Any] | None, request: RequestId) -> RequestId | None:
    """Return the transfer ID of a prefill request, or None if no decode instance will request its KV."""
    if not params or not params.get("do_remote_decode"):
        return None
    name = str(params.get("transfer_id") or request)
    return RequestId(name) if len(name) <= MAX_NAME else None


def is_sequential(params: Mapping[str, Any] | None) -> bool:
    """Return whether a prefill request's KV will be requested only after its response."""
    return not params or not params.get("transfer_id") or params.get("is_sequential") is True


def source_of(params: Mapping[str, Any] | None) -> Source | None:
    """Return the source of a decode request's KV, or None for local prefill.

    Raises:
        InvalidRequestError: A required field is missing or has the wrong type.
    """
    if not params or not params.get("do_remote_prefill"):
        return None
    early = "transfer_id" in params
    name = "transfer_id" if early else "remote_request_id"
    others = params.get("remote_other_ranks", [])
    valid = {"remote_other_ranks": isinstance(others, list) and all(map(_is_name, others))}
    num_ranks = 1 + len(others) if isinstance(others, list) else 1
    tp_size = params.get("tp_size") or num_ranks
    dp_rank = params.get("remote_dp_rank")
    valid["remote_other_ranks"] &= num_ranks <= _MAX_RANKS
    valid["tp_size"] = type(tp_size) is int and tp_size > 0 and num_ranks % tp_size == 0
    valid["remote_dp_rank"] = dp_rank is None or (type(dp_rank) is int and 0 <= dp_rank <= _MAX_DP_RANK)
    sharding = _read_sharding(params.get("remote_sharding"))
    resharding = _read_sharding(params.get("remote_resharding"))
    for field, parsed in (("remote_sharding", sharding), ("remote_resharding", resharding)):
        valid[field] = parsed.num_ranks == num_ranks if parsed else params.get(field) is None
    valid |= {field: _is_name(params.get(field)) for field in ("remote_engine_id", name, "remote_host")}
    valid["remote_port"] = isinstance(port := params.get("remote_port"), int) and 0 <= port < 1 << 16
    valid["remote_outputs"] = type(num_outputs := params.get("remote_outputs", 0)) is int and num_outputs >= 0
    for field, is_valid in valid.items():
        if not is_valid:
            raise InvalidRequestError(
                f"kv_transfer_params has no {'valid ' if field in params else ''}{field}",
                where=Where(stage=Stage.DECODE),
                why="do_remote_prefill is set, so the prefill instance must be identified",
                hint="Copy kv_transfer_params from the prefill instance's response.",
                field=field,
            )
    addresses = (f"{params['remote_host']}:{params['remote_port']}", *others)
    engine = params["remote_engine_id"]
    transfer = RequestId(params[name])
    pp_size = num_ranks // tp_size
    return Source(engine, addresses, transfer, early, pp_size, dp_rank, sharding, num_outputs, resharding)


def _is_name(value: object) -> bool:
    return isinstance(value, str) and len(value) <= MAX_NAME


def _read_sharding(value: object) -> Sharding | None:
    """Parse the ``remote_sharding`` field of ``kv_transfer_params``. Return None if it is missing or invalid."""
    match value:
        case {"tp_size": int(tp), "pp_size": int(pp), "pcp_size": int(pcp), "dcp_size": int(dcp), "stages": list(stages)}:
            has_stages = len(stages) <= _MAX_LAYERS and all(type(stage) is int and 0 <= stage < pp for stage in stages)
            if has_stages and min(tp, pp, pcp, dcp) > 0 and tp * pcp % dcp == 0:
                return Sharding(tp, pp, pcp, dcp, tuple(stages))
            return None
        case _:
            return None


def _write_sharding(sharding: Sharding) -> dict[str, Any]:
    return asdict(sharding) | {"stages": list(sharding.stages)}


def build_response_params(source: Source, blocks: list[int]) -> dict[str, Any]:
    """Return the ``kv_transfer_params`` of a prefill response."""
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
        "tp_size": source.tp_size,
        **({"remote_outputs": source.num_outputs} if source.num_outputs else {}),
        **({} if source.dp_rank is None else {"remote_dp_rank": source.dp_rank}),
        **({"remote_sharding": _write_sharding(source.sharding)} if source.sharding else {}),
        **({"remote_resharding": _write_sharding(source.resharding)} if source.resharding else {}),
    }
