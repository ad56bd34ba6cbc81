"""The definition of every RPC, named as in the .proto files."""

from __future__ import annotations

from typing import Any, TypeVar

from google.protobuf.message_factory import GetMessageClass

from kvferry import control
from kvferry.common.protocol.generation import WorkerLoad
from kvferry.common.protocol.pool_lists import ListPools, PoolList
from kvferry.errors import Stage
from kvferry.handoff import HandoffReport
from kvferry.keys import BlockKey
from kvferry.kvstore.directory.placements import Holder, InventoryDigest, Replica
from kvferry.kvstore.order.messages import Erasure, RecentErase, RemovedValues
from kvferry.kvstore.value_batches import DeletedValues, HeldValues
from kvferry.node import NodeStatus
from kvferry.proto import daemon_pb2, directory_pb2, worker_pb2
from kvferry.proto.codec import messages, order, values
from kvferry.proto.codec.derive import derive
from kvferry.proto.codec.rpc import Rpc, Wire
from kvferry.stored import LocateBlocks, LocatedBlocks, Lookup, MapBlocks, StoredPrompts, TierMap
from kvferry.types import BlockId, NodeAddress, OwnerId, RequestId

__all__ = [
    "ACQUIRE",
    "ANNOUNCE",
    "ATTACH",
    "AWAIT_EVICTIONS",
    "AWAIT_START",
    "COMMIT",
    "COPY_PROMPT",
    "DECLINE",
    "DELETE_BLOCKS",
    "DRAIN",
    "EVICT_PROMPT",
    "FETCH_BLOCKS",
    "FIND_BLOCKS",
    "GET_HANDOFF",
    "GET_LOAD",
    "GET_LOOKUPS",
    "GET_STATUS",
    "LEASE",
    "LIST_NODES",
    "LIST_POOLS",
    "LIST_PROMPTS",
    "LOCATE",
    "LOCATE_BLOCKS",
    "LOCATE_CHANNEL",
    "LOCATE_POOLS",
    "MAP_BLOCKS",
    "OPEN_POOL",
    "OPEN_RANK",
    "PIN_PROMPT",
    "PREFETCH",
    "PROBE_BLOCKS",
    "RELEASE",
    "REPORT_INVENTORY",
    "RESERVE",
    "RESERVE_PART",
    "SEAL",
    "WITHDRAW",
]

_DAEMON = daemon_pb2.DESCRIPTOR.services_by_name["DaemonService"]
_ATTACHMENT = daemon_pb2.DESCRIPTOR.services_by_name["AttachmentService"]
_WORKER = worker_pb2.DESCRIPTOR.services_by_name["WorkerService"]
_CONNECTOR = worker_pb2.DESCRIPTOR.services_by_name["ConnectorService"]
_DIRECTORY = directory_pb2.DESCRIPTOR.services_by_name["DirectoryService"]

Q = TypeVar("Q")
A = TypeVar("A")


def _define(
    service: Any, name: str, request: type[Q] | Wire[Q], response: type[A] | Wire[A], stage: Stage | None = None
) -> Rpc[Q, A]:
    """Define a method of ``service``. If the request or response is given as a type, its encoder and decoder are derived."""
    method = service.methods_by_name[name]
    request = request if isinstance(request, Wire) else derive(GetMessageClass(method.input_type), request)
    response = response if isinstance(response, Wire) else derive(GetMessageClass(method.output_type), response)
    return Rpc(service.full_name, name, request, response, stage, method.server_streaming, method.client_streaming)


GET_STATUS = _define(_DAEMON, "GetStatus", control.Empty, NodeStatus)
LIST_POOLS = _define(_DAEMON, "ListPools", ListPools, PoolList)
GET_LOOKUPS = _define(_DAEMON, "GetLookups", RequestId, tuple[Lookup, ...])
FIND_BLOCKS = _define(_DAEMON, "FindBlocks", control.FindBlocks, int)
LIST_PROMPTS = _define(_DAEMON, "ListPrompts", control.ListPrompts, StoredPrompts)
LOCATE_BLOCKS = _define(_DAEMON, "LocateBlocks", LocateBlocks, LocatedBlocks)
MAP_BLOCKS = _define(_DAEMON, "MapBlocks", MapBlocks, tuple[TierMap, ...])
PIN_PROMPT = _define(_DAEMON, "PinPrompt", control.PinPrompt, int)
EVICT_PROMPT = _define(_DAEMON, "EvictPrompt", messages.EVICT_PROMPT, int)
DRAIN = _define(_DAEMON, "Drain", messages.DRAIN, control.DrainProgress)
COPY_PROMPT = _define(_DAEMON, "CopyPrompt", control.CopyPrompt, control.CopyProgress)
FETCH_BLOCKS = _define(_DAEMON, "FetchBlocks", messages.FETCH_BLOCKS, int)
PREFETCH = _define(_DAEMON, "Prefetch", messages.PREFETCH, control.Empty)
SYNC_ORDER = _define(_DAEMON, "SyncOrder", order.ORDER_UPDATE, order.ORDER_RECEIPT)
DROP_VALUES = _define(_DAEMON, "DropValues", order.DROP_VALUES, order.DROPPED_VALUES)
ERASE = _define(_DAEMON, "EraseScope", order.ERASE, Erasure)
LIST_ERASES = _define(_DAEMON, "ListErases", control.Empty, tuple[RecentErase, ...])

OPEN_RANK = _define(_ATTACHMENT, "OpenRank", messages.OPEN_RANK, control.RankPools, Stage.ATTACH)
ATTACH = _define(_ATTACHMENT, "Attach", messages.ATTACH, control.Attached, Stage.ATTACH)
ACQUIRE = _define(_ATTACHMENT, "Acquire", messages.ACQUIRE, control.Acquired)
SEAL = _define(_ATTACHMENT, "Seal", messages.SEAL, control.Empty)
RELEASE = _define(_ATTACHMENT, "Release", OwnerId, control.Empty)
AWAIT_EVICTIONS = _define(_ATTACHMENT, "AwaitEvictions", control.Empty, tuple[BlockKey, ...])
OPEN_POOL = _define(_ATTACHMENT, "OpenPool", messages.OPEN_POOL, control.OpenedPool, Stage.ATTACH)
LEASE = _define(_ATTACHMENT, "Lease", messages.LEASE, tuple[BlockId, ...])
RESERVE = _define(_ATTACHMENT, "Reserve", messages.RESERVE, messages.RESERVED)
RESERVE_PART = _define(_ATTACHMENT, "ReservePart", messages.RESERVE_PART, messages.RESERVED_PART)
COMMIT = _define(_ATTACHMENT, "Commit", messages.COMMIT, control.Empty)
PROBE_BLOCKS = _define(_ATTACHMENT, "ProbeBlocks", messages.PROBE_BLOCKS, bytes)
DELETE_BLOCKS = _define(_ATTACHMENT, "DeleteBlocks", messages.DELETE_BLOCKS, int)
LEASE_VALUES = _define(_ATTACHMENT, "LeaseValues", values.LEASE_VALUES, HeldValues)
RESERVE_VALUES = _define(_ATTACHMENT, "ReserveValues", values.RESERVE_VALUES, HeldValues)
COMMIT_VALUES = _define(_ATTACHMENT, "CommitValues", values.COMMIT_VALUES, tuple[BlockKey, ...])
DELETE_VALUES = _define(_ATTACHMENT, "DeleteValues", values.DELETE_VALUES, DeletedValues)
AWAIT_HOLDERS = _define(_ATTACHMENT, "AwaitHolders", order.AWAIT_HOLDERS, control.Empty)
REMOVE_VALUES = _define(_ATTACHMENT, "RemoveValues", order.REMOVE_VALUES, RemovedValues)
MIGRATE_STORES = _define(_ATTACHMENT, "MigrateStores", control.Empty, control.Empty)

GET_HANDOFF = _define(_CONNECTOR, "GetHandoff", RequestId, HandoffReport)
DECLINE = _define(_CONNECTOR, "Decline", RequestId, control.Empty)
AWAIT_START = _define(_CONNECTOR, "AwaitStart", RequestId, control.Empty, Stage.PREFILL)
LOCATE_CHANNEL = _define(_CONNECTOR, "LocateChannel", control.Empty, str, Stage.CONNECT)
LOCATE_POOLS = _define(_CONNECTOR, "LocateChannel", control.Empty, messages.POOLS, Stage.CONNECT)
"""The same method as LOCATE_CHANNEL, with all of its response. Only a caller that wants the pools decodes them."""

GET_LOAD = _define(_WORKER, "GetLoad", control.Empty, WorkerLoad)

ANNOUNCE = _define(_DIRECTORY, "Announce", messages.ANNOUNCE, control.Empty)
WITHDRAW = _define(_DIRECTORY, "Withdraw", NodeAddress, control.Empty)
LIST_NODES = _define(_DIRECTORY, "ListNodes", control.Empty, messages.NODES)
REPORT_INVENTORY = _define(_DIRECTORY, "ReportInventory", messages.REPORT_INVENTORY, InventoryDigest)
LOCATE = _define(_DIRECTORY, "Locate", messages.LOCATE, tuple[Replica, ...])
LOCATE_IN_TURN = _define(_DIRECTORY, "LocateInTurn", messages.LOCATE_IN_TURN, tuple[Replica, ...])
LOCATE_EACH = _define(_DIRECTORY, "LocateEach", values.LOCATE_EACH, tuple[Holder, ...])
