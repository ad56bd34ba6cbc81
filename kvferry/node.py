"""The records that a daemon announces to the directory and returns as its status."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Enum

from kvferry.errors import Stage
from kvferry.handoff import DataEndpoint, HandoffRecord
from kvferry.keys import Fingerprint
from kvferry.layout import Axis, Layout
from kvferry.stored import NamespaceUse, Reuse
from kvferry.types import BlockId, BlockState, GrantId, NodeAddress, OwnerId, Path, PoolCounts, Role

__all__ = [
    "BlockRange",
    "DiskUse",
    "EngineInfo",
    "Holding",
    "NodeInfo",
    "NodeState",
    "NodeStatus",
    "Port",
    "PredictedHitRatio",
    "RailUse",
    "ReadCount",
    "Refusal",
    "RefusalCount",
    "ShardFormat",
    "TierUse",
    "WorkerInfo",
    "ranges_of",
]

RDMA_REQUIRED = "--path requires RDMA, but "


@dataclass(frozen=True, slots=True)
class ShardFormat:
    """The format of a pool that holds one rank's part of each block.

    With ``piece_bytes``, the layouts are opaque. A whole block then has that many bytes of each shard in turn, repeatedly.
    """

    layout: Layout
    fingerprint: Fingerprint
    piece_bytes: int = 0


@dataclass(frozen=True, slots=True)
class HandoffFormat:
    """What two ranks compare before a hand-off. The layout's block count is 0."""

    layout: Layout
    fingerprint: Fingerprint


@dataclass(frozen=True, slots=True)
class WorkerInfo:
    """The worker attached to a daemon.

    Attributes:
        target: Names a cache pool's worker, and is never called. Empty for a transfer pool's (:attr:`gives_blocks`).
        model: Model name that clients use in requests.
        model_dir: Model directory on the worker's host.
        context: Maximum sequence length in tokens, prompt and completion together.
        pci_address: The address of the worker's GPU, such as ``0000:1b:00.0``. Only its own sidecar uses it, to select NICs.
        engine_id: Set to share a store pool with other workers. Those with equal values also share their holds. Not announced.
        shards: The formats in which each rank stored its part of these blocks while it had a pool of its own. Not announced.
        pool_order: The axis order that the worker prefers for a store pool's memory. If set, it accepts any. Not announced.
        kv_settings: The engine's settings that shape its KV, each as ``FLAG=VALUE``. They only explain a mismatch.
        nvlink_domain: Names the GPUs that its GPU reaches over NVLink. Empty without NVLink, or if that is unknown.
        device_path: Its ``device_path`` setting. Empty unless its KV cache is on a GPU.
        target_format: The format in which it receives KV from prefill instances that lack its draft model, if it can.
        resharded_format: The format of its hand-offs with other tensor-parallel sizes, if that differs from its usual one.
    """

    role: Role
    target: str
    model: str
    model_dir: str
    context: int
    layout: Layout
    fingerprint: Fingerprint
    pci_address: str = field(default="", compare=False)
    engine_id: str = field(default="", compare=False)
    shards: tuple[ShardFormat, ...] = field(default=(), compare=False)
    pool_order: tuple[Axis, ...] = field(default=(), compare=False)
    kv_settings: tuple[str, ...] = ()
    nvlink_domain: str = ""
    device_path: str = ""
    target_format: HandoffFormat | None = None
    resharded_format: HandoffFormat | None = None

    @property
    def gives_blocks(self) -> bool:
        """Whether the engine allocates the pool's blocks itself, as it does in a transfer pool."""
        return not self.target


@dataclass(frozen=True, slots=True)
class EngineInfo:
    """An engine with its own HTTP API, as its sidecar announces it to routers.

    Attributes:
        kind: The protocol that the engine speaks, such as "vllm".
        url: Base URL of its HTTP API. The server may start listening some time after the announcement. Empty if the
            engine has no API that routers may call.
        tp_size: Number of tensor-parallel ranks.
        worker: Its role, its model, and the hand-off layout and fingerprint of rank 0, which form its compatibility class.
    """

    kind: str
    url: str
    tp_size: int
    worker: WorkerInfo


class NodeState(Enum):
    """The lifecycle state of a node. docs/design/state-machines.md lists the transitions."""

    STARTING = "starting"
    """No worker is attached yet, or the worker has detached."""
    READY = "ready"
    DRAINING = "draining"
    """The node rejects new work, finishes the work in flight, and then exits."""
    STOPPED = "stopped"


@dataclass(frozen=True, slots=True)
class NodeInfo:
    """The directory entry of one pool of a sidecar.

    Attributes:
        control: gRPC target. For all but a sidecar's primary pool it ends in ``#POOL``.
        worker: The worker that is attached to a store. None if there is none, and for a transfer pool.
        engine: The engine that routers may send HTTP requests to. Set only on the primary pool, while rank 0 is attached.
        sidecar: Node name of the primary pool of the same sidecar. Empty for a primary pool, except on the further nodes of an
            engine that spans several.
        rack: The sidecar's topology label, if any. Set only on the primary pool.
        key_salt: The extra key in the block keys of the worker's latest request, which names its weights.
        store_error: Why the attached engine cannot use the store that this sidecar was given. Set only on the primary pool.
        rdma_error: Why the sidecar sends over TCP although its host has an active RDMA port. If it may not use TCP, this starts
            with ``RDMA_REQUIRED``. Set only on the primary pool.
        attach_error: Why the sidecar refused a rank of its engine that has not attached since. Set only on the primary pool.
        loop_error: Which of the sidecar's background loops are failing. Set only on the primary pool.
        stalled_peers: The data or control addresses to which the sidecar's TCP makes no progress. Set only on the primary pool.
        unreachable_peers: The data addresses to which the sidecar cannot open a hand-off channel. Set only on the primary pool.
        report_error: Why the directory lacks some of the pool's blocks. Set only in announcements.
        memory_error: Why a store of the sidecar has stopped growing short of its size. Set only on the primary pool.
    """

    address: NodeAddress
    control: str
    endpoint: DataEndpoint
    worker: WorkerInfo | None
    draining: bool = False
    engine: EngineInfo | None = None
    sidecar: str = ""
    rack: str = ""
    key_salt: str = ""
    store_error: str = ""
    rdma_error: str = ""
    attach_error: str = ""
    loop_error: str = ""
    stalled_peers: tuple[str, ...] = ()
    report_error: str = ""
    memory_error: str = ""
    unreachable_peers: tuple[str, ...] = ()

    @property
    def state(self) -> NodeState:
        if self.draining:
            return NodeState.DRAINING
        return NodeState.STARTING if self.worker is None and self.engine is None else NodeState.READY


@dataclass(frozen=True, slots=True)
class BlockRange:
    """Blocks [first, first + blocks) of a pool, all in one state."""

    first: BlockId
    blocks: int
    state: BlockState


def ranges_of(states: Iterable[tuple[BlockId, BlockState]]) -> tuple[BlockRange, ...]:
    """Merge consecutive blocks with the same state into ranges. ``states`` must be sorted by block ID."""
    ranges: list[BlockRange] = []
    first = BlockId(0)
    count = 0
    common = BlockState.FREE
    for block, state in states:
        if count and block == first + count and state is common:
            count += 1
            continue
        if count:
            ranges.append(BlockRange(first, count, common))
        first = block
        count = 1
        common = state
    if count:
        ranges.append(BlockRange(first, count, common))
    return tuple(ranges)


@dataclass(frozen=True, slots=True)
class Holding:
    """The blocks that one owner holds. Optional fields are None when unknown.

    Attributes:
        blocks: Number of blocks.
        remaining_seconds: Time until the hold expires. None if it has no deadline, because the blocks are quarantined or the
            attached worker holds them for as long as it lives.
        stage: Stage of the request for which the blocks are held.
        grant: Grant under which the blocks are, or were to be, written, on this node or on ``peer``.
        peer: Node incarnation to which the blocks are being handed off.
        cause: Why a direct load failed, if the hold is on the blocks that it may still write. These belong to the engine's own
            cache, so they have no ``ranges``.
        source: The sidecar from which that load was reading.
    """

    owner: OwnerId
    blocks: int
    held_seconds: float
    remaining_seconds: float | None
    ranges: tuple[BlockRange, ...] = ()
    stage: Stage | None = None
    grant: GrantId | None = None
    peer: NodeAddress | None = None
    cause: str = ""
    source: str = ""


class Port(Enum):
    """A daemon's listener: the data port (TCP or Unix socket) or the control API."""

    DATA = "data"
    CONTROL = "control"


class Refusal(Enum):
    """Why a daemon rejected a peer's message, for rejections that have no typed error to supply a reason."""

    INCOMPLETE = "incomplete"
    """A handshake, link or call ended prematurely. gRPC also ends a call this way if its message is too large."""
    UNKNOWN_METHOD = "unknown_method"
    OUTSIDE_GRANT = "outside_grant"
    """A write targeted bytes outside its live grant."""
    OUTSIDE_MEMORY = "outside_memory"
    """A read or write targeted unregistered memory, or ran past the end of a region."""
    OPEN_FILES = "open_files"
    """A connection was closed because the sidecar is near its open-file limit."""


@dataclass(frozen=True, slots=True)
class RefusalCount:
    """The number of rejections since the daemon started. ``reason`` is a :class:`Refusal` value or an error reason."""

    port: Port
    reason: str
    count: int


@dataclass(frozen=True, slots=True)
class TierUse:
    """Counts of blocks written to, restored from, and found corrupt in a storage tier since the node began serving its model."""

    written: int
    restored: int
    damaged: int


@dataclass(frozen=True, slots=True)
class DiskUse(TierUse):
    """Disk tier counters, plus the number of ``blocks`` stored and the capacity in blocks (``room``)."""

    blocks: int
    room: int


@dataclass(frozen=True, slots=True)
class ReadCount:
    """The number of reads from peers' caches that had one outcome, and the number of blocks they delivered.

    ``outcome`` is "complete" or the reason of the error that ended the read. ``path`` is None if no data arrived.
    """

    outcome: str
    path: Path | None
    reads: int
    blocks: int


@dataclass(frozen=True, slots=True)
class RailUse:
    """Outbound statistics of one RDMA port. The counters start when the pool's arena is registered.

    Attributes:
        port: Device name and port number.
        rails: Number of connections that are up.
        broken: Number of connections that have failed.
    """

    port: str
    rails: int
    broken: int
    sent_bytes: int


@dataclass(frozen=True, slots=True)
class PredictedHitRatio:
    """The fraction of recently requested blocks that a cache pool of ``size_factor`` times the size would have had in memory."""

    size_factor: float
    hit_ratio: float


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """A daemon's response to a status request.

    Attributes:
        handoffs: A bounded list of recent hand-offs, newest first.
        disk: Disk tier usage, or None without a disk tier.
        replicas: Number of replicas of this node's hot prefixes that peers have stored since it started.
        objects: Object tier usage, or None without an object store.
        key_salt: The extra key that the engine last hashed into its block keys, or "".
        engine_managed: Whether an engine that allocates its own blocks is attached.
        disk_error: Why the disk tier is out of service, or "".
        reload_error: Why the sidecar cannot reload its mTLS files, or "".
        predicted_hit_ratios: By ascending size. Empty until a cache pool has served a lookup.
        client_salts: The extra keys with which clients have recently hashed prompts, newest first.
        former_worker: The last worker of a store pool that has none now.
    """

    info: NodeInfo
    pool: PoolCounts
    holdings: tuple[Holding, ...]
    handoffs: tuple[HandoffRecord, ...]
    refusals: tuple[RefusalCount, ...] = ()
    namespaces: tuple[NamespaceUse, ...] = ()
    disk: DiskUse | None = None
    reads: tuple[ReadCount, ...] = ()
    replicas: int = 0
    objects: TierUse | None = None
    rails: tuple[RailUse, ...] = ()
    key_salt: str = ""
    engine_managed: bool = False
    disk_error: str = ""
    reload_error: str = ""
    predicted_hit_ratios: tuple[PredictedHitRatio, ...] = ()
    reuse: Reuse | None = None
    client_salts: tuple[str, ...] = ()
    former_worker: WorkerInfo | None = None


def describe_unreachable_peers(node: NodeInfo) -> str:
    """Return the warning about a sidecar that announces ``unreachable_peers``."""
    first, *others = node.unreachable_peers
    more = f" and {len(others)} more" if others else ""
    return f"{node.address.node} cannot reach the data port {first}{more}, so it gets no KV from there"
