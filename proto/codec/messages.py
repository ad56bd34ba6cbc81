"""The messages of daemon.proto, worker.proto and directory.proto that are validated, or that differ from their dataclasses."""

from __future__ import annotations

import base64
import contextlib
import math
import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from kvferry import control
from kvferry.errors import Stage, read_stage
from kvferry.handoff import RankPool
from kvferry.keys import KEY_BYTES, BlockKey
from kvferry.kvstore.directory.placements import InventoryReport
from kvferry.node import Holding, NodeInfo, ShardFormat, WorkerInfo
from kvferry.proto import daemon_pb2, directory_pb2, worker_pb2
from kvferry.proto.codec.derive import Wire, derive, register
from kvferry.proto.codec.order import read_stamp
from kvferry.proto.codec.shared import NODE_INFO, WORKER_INFO, read_axis, read_keys, read_name, write_axis
from kvferry.stored import Lookup, LookupPart, MissCount, MissReason, NamespaceUse

MAX_STORE_RANKS = 256
_MAX_OBSTACLE_CHARACTERS = 512  # The reason why a rank has no store is truncated, because the node announces it to the directory.
_REASONS = {reason.value: reason for reason in MissReason}
_HAS_OWNER = lambda m: m.owner, "the owner must not be empty"


def read_retention(seconds: float) -> float:
    """Return ``seconds``. Raises ValueError unless it is a duration."""
    if not 0 <= seconds < math.inf:
        raise ValueError("retention_seconds must be finite and not negative")
    return seconds


def _read_reason(name: str) -> MissReason:
    """Parse a miss reason. Reasons from later versions map to NEVER_STORED."""
    return _REASONS.get(name, MissReason.NEVER_STORED)


def _read_key(key: bytes) -> BlockKey:
    return read_keys([key])[0]


def _has_valid_ranks(message: daemon_pb2.OpenRankRequest) -> bool:
    num_ranks = message.tp_size * (message.pp_size or 1)
    return message.rank < num_ranks and message.local_rank <= message.dp_rank * num_ranks + message.rank


def _write_attach(worker: WorkerInfo) -> daemon_pb2.AttachRequest:
    nested: dict[str, Any] = {"worker": WORKER_INFO.write(worker), "shards": map(_SHARD.write, worker.shards)}
    return daemon_pb2.AttachRequest(engine_id=worker.engine_id, pool_order=map(write_axis, worker.pool_order), **nested)


def _read_attach(message: daemon_pb2.AttachRequest) -> WorkerInfo:
    if len(message.shards) > MAX_STORE_RANKS:
        raise ValueError(f"expected at most {MAX_STORE_RANKS} shards")
    shards = tuple(map(_SHARD.read, message.shards))
    order = tuple(map(read_axis, message.pool_order))
    return replace(WORKER_INFO.read(message.worker), engine_id=read_name(message.engine_id), shards=shards, pool_order=order)


def _read_eviction(message: daemon_pb2.EvictPromptRequest) -> str | control.EvictPrompt:
    wanted = _EVICTION.read(message)
    return wanted.key if wanted == control.EvictPrompt(wanted.key) else wanted


def _write_pools(value: tuple[str, Sequence[RankPool]]) -> worker_pb2.LocateChannelResponse:
    pools: Any = map(_RANK_POOL.write, value[1])
    return worker_pb2.LocateChannelResponse(address=value[0], pools=pools)


def _read_nodes(entries: Sequence[Any]) -> tuple[NodeInfo, ...]:
    """Decode a listing, skipping entries that this version cannot read so that they do not hide the others."""
    nodes = []
    for entry in entries:
        with contextlib.suppress(ValueError):
            nodes.append(NODE_INFO.read(entry))
    return tuple(nodes)


def _write_locate(value: Sequence[BlockKey] | str) -> directory_pb2.LocateRequest:
    return directory_pb2.LocateRequest(key=value) if isinstance(value, str) else directory_pb2.LocateRequest(keys=value)


def _read_locate(message: directory_pb2.LocateRequest) -> Sequence[BlockKey] | str:
    """Return the key chain, or the hex digits of its last key. JSON clients decode digits in ``keys`` as base64."""
    if len(message.keys) == 1 and len(only := message.keys[0]) != KEY_BYTES:
        for spelling in (only, base64.b64encode(only)):
            if re.fullmatch(b"[0-9a-f]{8,32}", spelling):
                return spelling.decode()
    return read_keys(message.keys) or message.key or ()


# These messages are fields of other messages, so their codecs are defined first.
register(derive(daemon_pb2.Holding, Holding, stage=read_stage))
register(derive(daemon_pb2.MissCount, MissCount, reason=_read_reason))
register(
    derive(
        daemon_pb2.LookupPart,
        LookupPart,
        encode={"reason": lambda part: part.missed and part.missed.value},
        decode={"missed": lambda m: _read_reason(m.reason) if m.reason else None},
    )
)
register(derive(daemon_pb2.Lookup, Lookup, stage=lambda name: read_stage(name) or Stage.PREFILL))
USE = register(derive(daemon_pb2.NamespaceUse, NamespaceUse))
_SHARD = derive(daemon_pb2.ShardFormat, ShardFormat)
_RANK_POOL = derive(worker_pb2.RankPool, RankPool)

# DaemonService
DRAIN = derive(
    daemon_pb2.DrainRequest, control.Drain, (lambda m: m.timeout_seconds >= 0, "the drain timeout must not be negative")
)
FETCH_BLOCKS = derive(
    daemon_pb2.FetchBlocksRequest,
    control.FetchBlocks,
    (lambda m: m.keys, "a fetch needs at least one key"),
    keys=read_keys,
    stamp=read_stamp,
)
PREFETCH = derive(daemon_pb2.PrefetchRequest, control.Prefetch, keys=read_keys)
_EVICTION = derive(daemon_pb2.EvictPromptRequest, control.EvictPrompt)
EVICT_PROMPT = Wire(
    _EVICTION.message,
    lambda value: _EVICTION.write(control.EvictPrompt(value) if isinstance(value, str) else value),
    _read_eviction,
)

# AttachmentService
OPEN_RANK = derive(
    daemon_pb2.OpenRankRequest,
    control.OpenRank,
    (_has_valid_ranks, "expected rank < tp_size * pp_size, and local_rank <= the global rank"),
    (lambda m: m.store_rank <= m.local_rank, "expected store_rank <= local_rank"),
    (lambda m: m.num_store_ranks <= MAX_STORE_RANKS, f"expected at most {MAX_STORE_RANKS} ranks in a store pool"),
    kind=read_name,
    pp_size=lambda size: size or 1,
    store_obstacle=lambda text: text[:_MAX_OBSTACLE_CHARACTERS],
)
ATTACH = Wire(daemon_pb2.AttachRequest, _write_attach, _read_attach)
ACQUIRE = derive(daemon_pb2.AcquireRequest, control.Acquire, _HAS_OWNER, retention_seconds=read_retention)
SEAL = derive(
    daemon_pb2.SealRequest,
    control.Seal,
    (lambda m: len(m.blocks) == len(m.keys), "the numbers of blocks and keys must be equal"),
    _HAS_OWNER,
)
OPEN_POOL = derive(
    daemon_pb2.OpenPoolRequest,
    control.OpenPool,
    (lambda m: m.num_ranks <= MAX_STORE_RANKS, f"expected at most {MAX_STORE_RANKS} ranks in a store pool"),
)
LEASE = derive(
    daemon_pb2.LeaseRequest, control.Lease, owner=read_name, keys=read_keys, retention_seconds=read_retention, after=_read_key
)
RESERVE = derive(
    daemon_pb2.ReserveRequest,
    control.Acquire,
    omit=("engine_hashes", "skip_restore", "skip_peer_fetch", "token_ids"),
    decode={"blocks": lambda m: len(m.keys)},
    owner=read_name,
    keys=read_keys,
    retention_seconds=read_retention,
)
RESERVED = derive(daemon_pb2.ReserveResponse, control.Acquired, omit=["restored", "erased_at"])
RESERVE_PART = derive(
    daemon_pb2.ReservePartRequest,
    control.ReservePart,
    (lambda m: m.part < m.num_parts <= MAX_STORE_RANKS, f"expected part < num_parts <= {MAX_STORE_RANKS}"),
    owner=read_name,
    keys=read_keys,
)
RESERVED_PART = derive(daemon_pb2.ReservePartResponse, control.Acquired, omit=["restored", "erased_at"])
COMMIT = derive(daemon_pb2.CommitRequest, control.Seal, omit=["after"], owner=read_name, keys=read_keys)
PROBE_BLOCKS = derive(daemon_pb2.ProbeBlocksRequest, tuple[BlockKey, ...], keys=read_keys)
DELETE_BLOCKS = derive(daemon_pb2.DeleteBlocksRequest, tuple[BlockKey, ...], keys=read_keys)

# ConnectorService
POOLS = Wire(worker_pb2.LocateChannelResponse, _write_pools, lambda m: (m.address, tuple(map(_RANK_POOL.read, m.pools))))

# DirectoryService
ANNOUNCE = derive(
    directory_pb2.AnnounceRequest, control.Announce, (lambda m: m.ttl_seconds > 0, "the TTL of an announcement must be positive")
)
NODES = derive(directory_pb2.ListNodesResponse, tuple[NodeInfo, ...], nodes=_read_nodes)
REPORT_INVENTORY = derive(directory_pb2.ReportInventoryRequest, InventoryReport, stored=read_keys, removed=read_keys)
LOCATE = Wire(directory_pb2.LocateRequest, _write_locate, _read_locate)
LOCATE_IN_TURN: Wire[Sequence[BlockKey]] = Wire(
    directory_pb2.LocateInTurnRequest, lambda keys: directory_pb2.LocateInTurnRequest(keys=keys), lambda m: read_keys(m.keys)
)
