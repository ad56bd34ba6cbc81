"""The definition of every RPC, named as in the .proto files."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

from google.protobuf.message import Message

from kvferry.common.protocol.generation import Token, WorkerLoad
from kvferry.control import (
    Acquire,
    Acquired,
    Announce,
    Attached,
    AwaitGrant,
    BlocksRead,
    CopyProgress,
    CopyPrompt,
    DecodeWork,
    Drain,
    DrainProgress,
    Empty,
    EvictPrompt,
    Extend,
    FetchBlocks,
    FindBlocks,
    HandOver,
    Lease,
    ListPrompts,
    OpenedPool,
    OpenGrant,
    OpenPool,
    OpenRank,
    PinPrompt,
    Prefetch,
    PrefillOutput,
    PrefillWork,
    PromptKeys,
    Pull,
    Pulled,
    PushOpen,
    RankPools,
    ReadBlocks,
    Receive,
    ReservePart,
    RevokeGrant,
    Seal,
    TakeOver,
)
from kvferry.errors import Stage
from kvferry.handoff import HandoffReport, RankPool, Ticket
from kvferry.keys import BlockKey
from kvferry.kvstore.directory.placements import InventoryDigest, InventoryReport, Replica
from kvferry.kvstore.value_heads import ListedValues, ListValues
from kvferry.node import NodeInfo, NodeStatus, WorkerInfo
from kvferry.proto import daemon_pb2, directory_pb2, worker_pb2
from kvferry.proto.codec import blocks, client, daemon, directory, shared, store, worker
from kvferry.proto.codec.rpc import Rpc, Wire
from kvferry.stored import LocateBlocks, LocatedBlocks, Lookup, MapBlocks, StoredPrompts, TierMap
from kvferry.types import BlockId, NodeAddress, OwnerId, RequestId

__all__ = [
    "ACQUIRE",
    "ANNOUNCE",
    "ATTACH",
    "AWAIT_EVICTIONS",
    "AWAIT_GRANT",
    "AWAIT_LAYERS",
    "AWAIT_PROMPT",
    "AWAIT_START",
    "COMMIT",
    "COPY_PROMPT",
    "DECLINE",
    "DECODE",
    "DELETE_BLOCKS",
    "DRAIN",
    "EVICT_PROMPT",
    "EXTEND",
    "FETCH_BLOCKS",
    "FIND_BLOCKS",
    "GET_HANDOFF",
    "GET_LOAD",
    "GET_LOOKUPS",
    "GET_PROMPT_KEYS",
    "GET_STATUS",
    "HAND_OVER",
    "LEASE",
    "LIST_NODES",
    "LIST_PROMPTS",
    "LIST_VALUES",
    "LOCATE",
    "LOCATE_BLOCKS",
    "LOCATE_CHANNEL",
    "LOCATE_POOLS",
    "MAP_BLOCKS",
    "OPEN_GRANT",
    "OPEN_POOL",
    "OPEN_RANK",
    "PIN_PROMPT",
    "PREFETCH",
    "PREFILL",
    "PROBE_BLOCKS",
    "PULL",
    "PUSH",
    "READ_BLOCKS",
    "RECEIVE",
    "RELEASE",
    "RENEW",
    "REPORT_INVENTORY",
    "RESERVE",
    "RESERVE_PART",
    "REVOKE_GRANT",
    "SEAL",
    "TAKE_OVER",
    "WITHDRAW",
]

_DAEMON = "kvferry.v1.DaemonService"
_ATTACHMENT = "kvferry.v1.AttachmentService"
_WORKER = "kvferry.v1.WorkerService"
_CONNECTOR = "kvferry.v1.ConnectorService"
_DIRECTORY = "kvferry.v1.DirectoryService"


def _flat(message: type[Message], cls: type[Any]) -> Wire[Any]:
    """Return the wire format of a dataclass whose fields are those of ``message``."""
    return Wire(message, lambda value: message(**blocks.get_fields(value)), lambda read: blocks.read_fields(cls, read))


def _empty(message: type[Message]) -> Wire[Empty]:
    return Wire(message, lambda _: message(), lambda _: Empty())


OPEN_GRANT: Rpc[OpenGrant, Ticket] = Rpc(
    _DAEMON,
    "OpenGrant",
    Wire(daemon_pb2.OpenGrantRequest, daemon.write_open_grant, daemon.read_open_grant),
    Wire(
        daemon_pb2.OpenGrantResponse,
        lambda ticket: daemon_pb2.OpenGrantResponse(ticket=shared.write_ticket(ticket)),
        lambda message: shared.read_ticket(message.ticket),
    ),
    stage=Stage.GRANT,
)
REVOKE_GRANT: Rpc[RevokeGrant, Empty] = Rpc(
    _DAEMON,
    "RevokeGrant",
    Wire(daemon_pb2.RevokeGrantRequest, daemon.write_revoke_grant, daemon.read_revoke_grant),
    _empty(daemon_pb2.RevokeGrantResponse),
    stage=Stage.GRANT,
)
GET_STATUS: Rpc[Empty, NodeStatus] = Rpc(
    _DAEMON,
    "GetStatus",
    _empty(daemon_pb2.GetStatusRequest),
    Wire(daemon_pb2.GetStatusResponse, daemon.write_status, daemon.read_status),
)
GET_LOOKUPS: Rpc[RequestId, tuple[Lookup, ...]] = Rpc(
    _DAEMON,
    "GetLookups",
    Wire(
        daemon_pb2.GetLookupsRequest,
        lambda request: daemon_pb2.GetLookupsRequest(request=request),
        lambda message: RequestId(message.request),
    ),
    Wire(daemon_pb2.GetLookupsResponse, blocks.write_lookups, blocks.read_lookups),
)
FIND_BLOCKS: Rpc[FindBlocks, int] = Rpc(
    _DAEMON,
    "FindBlocks",
    Wire(
        daemon_pb2.FindBlocksRequest,
        lambda wanted: daemon_pb2.FindBlocksRequest(keys=wanted.keys, min_age_seconds=wanted.min_age_seconds, disk=wanted.disk),
        lambda message: FindBlocks(tuple(map(BlockKey, message.keys)), message.min_age_seconds, message.disk),
    ),
    Wire(
        daemon_pb2.FindBlocksResponse,
        lambda stored: daemon_pb2.FindBlocksResponse(stored=stored),
        lambda message: int(message.stored),
    ),
)
LIST_PROMPTS: Rpc[ListPrompts, StoredPrompts] = Rpc(
    _DAEMON,
    "ListPrompts",
    Wire(daemon_pb2.ListPromptsRequest, blocks.write_list_prompts, blocks.read_list_prompts),
    Wire(daemon_pb2.ListPromptsResponse, blocks.write_prompts, blocks.read_prompts),
)
LOCATE_BLOCKS: Rpc[LocateBlocks, LocatedBlocks] = Rpc(
    _DAEMON,
    "LocateBlocks",
    _flat(daemon_pb2.LocateBlocksRequest, LocateBlocks),
    _flat(daemon_pb2.LocateBlocksResponse, LocatedBlocks),
)
MAP_BLOCKS: Rpc[MapBlocks, tuple[TierMap, ...]] = Rpc(
    _DAEMON,
    "MapBlocks",
    _flat(daemon_pb2.MapBlocksRequest, MapBlocks),
    Wire(daemon_pb2.MapBlocksResponse, blocks.write_maps, blocks.read_maps),
)
PIN_PROMPT: Rpc[PinPrompt, int] = Rpc(
    _DAEMON,
    "PinPrompt",
    Wire(daemon_pb2.PinPromptRequest, blocks.write_pin_prompt, blocks.read_pin_prompt),
    Wire(
        daemon_pb2.PinPromptResponse,
        lambda count: daemon_pb2.PinPromptResponse(blocks=count),
        lambda message: int(message.blocks),
    ),
)
EVICT_PROMPT: Rpc[str | EvictPrompt, int] = Rpc(
    _DAEMON,
    "EvictPrompt",
    Wire(daemon_pb2.EvictPromptRequest, blocks.write_eviction, blocks.read_eviction),
    Wire(
        daemon_pb2.EvictPromptResponse,
        lambda count: daemon_pb2.EvictPromptResponse(blocks=count),
        lambda message: int(message.blocks),
    ),
)
DRAIN: Rpc[Drain, DrainProgress] = Rpc(
    _DAEMON,
    "Drain",
    Wire(daemon_pb2.DrainRequest, daemon.write_drain, daemon.read_drain),
    Wire(daemon_pb2.DrainResponse, daemon.write_drain_progress, daemon.read_drain_progress),
    streams_out=True,
)
TAKE_OVER: Rpc[TakeOver, Ticket] = Rpc(
    _DAEMON,
    "TakeOver",
    Wire(daemon_pb2.TakeOverRequest, daemon.write_take_over, daemon.read_take_over),
    Wire(
        daemon_pb2.TakeOverResponse,
        lambda ticket: daemon_pb2.TakeOverResponse(ticket=shared.write_ticket(ticket)),
        lambda message: shared.read_ticket(message.ticket),
    ),
    stage=Stage.GRANT,
    streams_out=True,
)
READ_BLOCKS: Rpc[ReadBlocks, BlocksRead] = Rpc(
    _DAEMON,
    "ReadBlocks",
    Wire(daemon_pb2.ReadBlocksRequest, daemon.write_read_blocks, daemon.read_read_blocks),
    Wire(daemon_pb2.ReadBlocksResponse, daemon.write_blocks_read, daemon.read_blocks_read),
    stage=Stage.PREFILL,
)
COPY_PROMPT: Rpc[CopyPrompt, CopyProgress] = Rpc(
    _DAEMON,
    "CopyPrompt",
    Wire(daemon_pb2.CopyPromptRequest, daemon.write_copy_prompt, daemon.read_copy_prompt),
    Wire(daemon_pb2.CopyPromptResponse, daemon.write_copy_progress, daemon.read_copy_progress),
    streams_out=True,
)
FETCH_BLOCKS: Rpc[FetchBlocks, int] = Rpc(
    _DAEMON,
    "FetchBlocks",
    Wire(daemon_pb2.FetchBlocksRequest, daemon.write_fetch_blocks, daemon.read_fetch_blocks),
    Wire(
        daemon_pb2.FetchBlocksResponse,
        lambda copied: daemon_pb2.FetchBlocksResponse(copied=copied),
        lambda message: int(message.copied),
    ),
)
OPEN_RANK: Rpc[OpenRank, RankPools] = Rpc(
    _ATTACHMENT,
    "OpenRank",
    Wire(daemon_pb2.OpenRankRequest, lambda rank: daemon_pb2.OpenRankRequest(**asdict(rank)), daemon.read_open_rank),
    Wire(
        daemon_pb2.OpenRankResponse,
        lambda pools: daemon_pb2.OpenRankResponse(**asdict(pools)),
        lambda message: RankPools(message.transfer, message.store, message.connector, message.is_store_shared),
    ),
    stage=Stage.ATTACH,
)
ATTACH: Rpc[WorkerInfo, Attached] = Rpc(
    _ATTACHMENT,
    "Attach",
    store.ATTACH,
    Wire(daemon_pb2.AttachResponse, daemon.write_attached, daemon.read_attached),
    stage=Stage.ATTACH,
    streams_out=True,
)
ACQUIRE: Rpc[Acquire, Acquired] = Rpc(
    _ATTACHMENT,
    "Acquire",
    Wire(daemon_pb2.AcquireRequest, daemon.write_acquire, daemon.read_acquire),
    Wire(daemon_pb2.AcquireResponse, daemon.write_acquired, daemon.read_acquired),
)
EXTEND: Rpc[Extend, tuple[BlockId, ...]] = Rpc(
    _ATTACHMENT,
    "Extend",
    Wire(daemon_pb2.ExtendRequest, daemon.write_extend, daemon.read_extend),
    Wire(daemon_pb2.ExtendResponse, daemon.write_extended, daemon.read_extended),
)
SEAL: Rpc[Seal, Empty] = Rpc(
    _ATTACHMENT,
    "Seal",
    Wire(daemon_pb2.SealRequest, daemon.write_seal, daemon.read_seal),
    _empty(daemon_pb2.SealResponse),
)
RELEASE: Rpc[OwnerId, Empty] = Rpc(
    _ATTACHMENT,
    "Release",
    Wire(
        daemon_pb2.ReleaseRequest,
        lambda owner: daemon_pb2.ReleaseRequest(owner=owner),
        lambda message: OwnerId(message.owner),
    ),
    _empty(daemon_pb2.ReleaseResponse),
)
AWAIT_GRANT: Rpc[AwaitGrant, tuple[BlockId, ...]] = Rpc(
    _ATTACHMENT,
    "AwaitGrant",
    Wire(daemon_pb2.AwaitGrantRequest, daemon.write_await_grant, daemon.read_await_grant),
    Wire(daemon_pb2.AwaitGrantResponse, daemon.write_awaited, daemon.read_awaited),
    stage=Stage.HANDOFF,
)
AWAIT_LAYERS: Rpc[AwaitGrant, int] = Rpc(
    _ATTACHMENT,
    "AwaitLayers",
    Wire(daemon_pb2.AwaitLayersRequest, daemon.write_await_layers, daemon.read_await_grant),
    Wire(
        daemon_pb2.AwaitLayersResponse,
        lambda layers: daemon_pb2.AwaitLayersResponse(layers=layers),
        lambda message: int(message.layers),
    ),
    stage=Stage.HANDOFF,
    streams_out=True,
)
PUSH: Rpc[PushOpen, HandoffReport] = Rpc(
    _ATTACHMENT,
    "Push",
    Wire(daemon_pb2.PushRequest, daemon.write_push, daemon.read_push),
    Wire(
        daemon_pb2.PushResponse,
        lambda report: daemon_pb2.PushResponse(report=shared.write_report(report)),
        lambda message: shared.read_report(message.report),
    ),
    stage=Stage.HANDOFF,
)
RECEIVE: Rpc[Receive, Ticket] = Rpc(
    _ATTACHMENT,
    "Receive",
    Wire(daemon_pb2.ReceiveRequest, daemon.write_receive, daemon.read_receive),
    Wire(
        daemon_pb2.ReceiveResponse,
        lambda ticket: daemon_pb2.ReceiveResponse(ticket=shared.write_ticket(ticket)),
        lambda message: shared.read_ticket(message.ticket),
    ),
    stage=Stage.HANDOFF,
    streams_out=True,
)
AWAIT_EVICTIONS: Rpc[Empty, tuple[BlockKey, ...]] = Rpc(
    _ATTACHMENT,
    "AwaitEvictions",
    _empty(daemon_pb2.AwaitEvictionsRequest),
    Wire(
        daemon_pb2.AwaitEvictionsResponse,
        lambda keys: daemon_pb2.AwaitEvictionsResponse(keys=keys),
        lambda message: tuple(map(BlockKey, message.keys)),
    ),
    streams_out=True,
)
OPEN_POOL: Rpc[OpenPool, OpenedPool] = Rpc(_ATTACHMENT, "OpenPool", client.OPEN_POOL, client.OPENED_POOL, stage=Stage.ATTACH)
LEASE: Rpc[Lease, tuple[BlockId, ...]] = Rpc(_ATTACHMENT, "Lease", client.LEASE, client.LEASED)
RESERVE: Rpc[Acquire, Acquired] = Rpc(_ATTACHMENT, "Reserve", client.RESERVE, client.RESERVED)
RESERVE_PART: Rpc[ReservePart, Acquired] = Rpc(_ATTACHMENT, "ReservePart", client.RESERVE_PART, client.RESERVED_PART)
COMMIT: Rpc[Seal, Empty] = Rpc(_ATTACHMENT, "Commit", client.COMMIT, _empty(daemon_pb2.CommitResponse))
PROBE_BLOCKS: Rpc[tuple[BlockKey, ...], bytes] = Rpc(_ATTACHMENT, "ProbeBlocks", store.PROBE, store.PROBED)
DELETE_BLOCKS: Rpc[tuple[BlockKey, ...], int] = Rpc(_ATTACHMENT, "DeleteBlocks", store.DELETE, store.DELETED)
LIST_VALUES: Rpc[ListValues, ListedValues] = Rpc(
    _ATTACHMENT, "ListValues", _flat(daemon_pb2.ListValuesRequest, ListValues), _flat(daemon_pb2.ListValuesResponse, ListedValues)
)
PREFETCH: Rpc[Prefetch, Empty] = Rpc(_DAEMON, "Prefetch", store.PREFETCH, _empty(daemon_pb2.PrefetchResponse))
PULL: Rpc[Pull, Pulled] = Rpc(_CONNECTOR, "Pull", client.PULL, client.PULLED, stage=Stage.HANDOFF)
HAND_OVER: Rpc[HandOver, HandoffReport] = Rpc(
    _CONNECTOR,
    "HandOver",
    Wire(worker_pb2.HandOverRequest, worker.write_hand_over, worker.read_hand_over),
    Wire(
        worker_pb2.HandOverResponse,
        lambda report: worker_pb2.HandOverResponse(report=shared.write_report(report)),
        lambda message: shared.read_report(message.report),
    ),
    stage=Stage.HANDOFF,
)
GET_HANDOFF: Rpc[RequestId, HandoffReport] = Rpc(
    _CONNECTOR,
    "GetHandoff",
    Wire(
        worker_pb2.GetHandoffRequest,
        lambda request: worker_pb2.GetHandoffRequest(request=request),
        lambda message: RequestId(message.request),
    ),
    Wire(
        worker_pb2.GetHandoffResponse,
        lambda report: worker_pb2.GetHandoffResponse(report=shared.write_report(report)),
        lambda message: shared.read_report(message.report),
    ),
)
DECLINE: Rpc[RequestId, Empty] = Rpc(
    _CONNECTOR,
    "Decline",
    Wire(
        worker_pb2.DeclineRequest,
        lambda request: worker_pb2.DeclineRequest(request=request),
        lambda message: RequestId(message.request),
    ),
    _empty(worker_pb2.DeclineResponse),
)
RENEW: Rpc[RequestId, Empty] = Rpc(
    _CONNECTOR,
    "Renew",
    Wire(
        worker_pb2.RenewRequest,
        lambda request: worker_pb2.RenewRequest(request=request),
        lambda message: RequestId(message.request),
    ),
    _empty(worker_pb2.RenewResponse),
)
AWAIT_START: Rpc[RequestId, Empty] = Rpc(
    _CONNECTOR,
    "AwaitStart",
    Wire(
        worker_pb2.AwaitStartRequest,
        lambda request: worker_pb2.AwaitStartRequest(request=request),
        lambda message: RequestId(message.request),
    ),
    _empty(worker_pb2.AwaitStartResponse),
    stage=Stage.PREFILL,
)
LOCATE_CHANNEL: Rpc[Empty, str] = Rpc(
    _CONNECTOR,
    "LocateChannel",
    _empty(worker_pb2.LocateChannelRequest),
    Wire(
        worker_pb2.LocateChannelResponse,
        lambda address: worker_pb2.LocateChannelResponse(address=address),
        lambda message: str(message.address),
    ),
    stage=Stage.CONNECT,
)
LOCATE_POOLS: Rpc[Empty, tuple[str, Sequence[RankPool]]] = Rpc(
    _CONNECTOR,
    "LocateChannel",
    _empty(worker_pb2.LocateChannelRequest),
    Wire(
        worker_pb2.LocateChannelResponse,
        lambda found: worker_pb2.LocateChannelResponse(address=found[0], pools=map(shared.write_rank_pool, found[1])),
        lambda message: (str(message.address), tuple(map(shared.read_rank_pool, message.pools))),
    ),
    stage=Stage.CONNECT,
)
"""The same method as LOCATE_CHANNEL, with all of its response. Only a caller that wants the pools decodes them."""
AWAIT_PROMPT: Rpc[RequestId, int] = Rpc(
    _CONNECTOR,
    "AwaitPrompt",
    Wire(
        worker_pb2.AwaitPromptRequest,
        lambda request: worker_pb2.AwaitPromptRequest(request=request),
        lambda message: RequestId(message.request),
    ),
    Wire(
        worker_pb2.AwaitPromptResponse,
        lambda tokens: worker_pb2.AwaitPromptResponse(tokens=tokens),
        lambda message: int(message.tokens),
    ),
    stage=Stage.PREFILL,
)
PREFILL: Rpc[PrefillWork, PrefillOutput] = Rpc(
    _WORKER,
    "Prefill",
    Wire(worker_pb2.PrefillRequest, worker.write_prefill, worker.read_prefill),
    Wire(worker_pb2.PrefillResponse, worker.write_prefill_output, worker.read_prefill_output),
    stage=Stage.PREFILL,
    streams_out=True,
)
DECODE: Rpc[DecodeWork, Token] = Rpc(
    _WORKER,
    "Decode",
    Wire(worker_pb2.DecodeRequest, worker.write_decode, worker.read_decode),
    Wire(worker_pb2.DecodeResponse, worker.write_decode_output, worker.read_decode_output),
    stage=Stage.DECODE,
    streams_out=True,
)
GET_LOAD: Rpc[Empty, WorkerLoad] = Rpc(
    _WORKER,
    "GetLoad",
    _empty(worker_pb2.GetLoadRequest),
    Wire(worker_pb2.GetLoadResponse, worker.write_load, worker.read_load),
)
GET_PROMPT_KEYS: Rpc[PromptKeys, tuple[BlockKey, ...]] = Rpc(
    _WORKER,
    "GetPromptKeys",
    Wire(worker_pb2.GetPromptKeysRequest, worker.write_prompt_keys, worker.read_prompt_keys),
    Wire(
        worker_pb2.GetPromptKeysResponse,
        lambda keys: worker_pb2.GetPromptKeysResponse(keys=keys),
        lambda message: tuple(map(BlockKey, message.keys)),
    ),
)
ANNOUNCE: Rpc[Announce, Empty] = Rpc(
    _DIRECTORY,
    "Announce",
    Wire(directory_pb2.AnnounceRequest, directory.write_announce, directory.read_announce),
    _empty(directory_pb2.AnnounceResponse),
)
WITHDRAW: Rpc[NodeAddress, Empty] = Rpc(
    _DIRECTORY,
    "Withdraw",
    Wire(
        directory_pb2.WithdrawRequest,
        lambda address: directory_pb2.WithdrawRequest(address=shared.write_address(address)),
        lambda message: shared.read_address(message.address),
    ),
    _empty(directory_pb2.WithdrawResponse),
)
LIST_NODES: Rpc[Empty, tuple[NodeInfo, ...]] = Rpc(
    _DIRECTORY,
    "ListNodes",
    _empty(directory_pb2.ListNodesRequest),
    Wire(directory_pb2.ListNodesResponse, directory.write_nodes, directory.read_nodes),
)
REPORT_INVENTORY: Rpc[InventoryReport, InventoryDigest] = Rpc(
    _DIRECTORY,
    "ReportInventory",
    Wire(directory_pb2.ReportInventoryRequest, directory.write_report, directory.read_report),
    Wire(directory_pb2.ReportInventoryResponse, directory.write_digest, directory.read_digest),
)
LOCATE: Rpc[Sequence[BlockKey] | str, tuple[Replica, ...]] = Rpc(
    _DIRECTORY,
    "Locate",
    Wire(directory_pb2.LocateRequest, directory.write_locate, directory.read_locate),
    Wire(directory_pb2.LocateResponse, directory.write_replicas, directory.read_replicas),
)
