"""Request and response types of the control API. ``proto/*.proto`` documents the RPCs that use them."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

from kvferry.keys import NO_NAMESPACE, BlockKey, Fingerprint, Namespace
from kvferry.layout import Layout
from kvferry.node import NodeInfo
from kvferry.types import BlockId, NodeAddress, NodeId, OwnerId, Pin, RequestId

__all__ = [
    "Acquire",
    "Acquired",
    "Announce",
    "Attached",
    "CopyProgress",
    "CopyPrompt",
    "Drain",
    "DrainProgress",
    "Empty",
    "EvictPrompt",
    "FetchBlocks",
    "FindBlocks",
    "Lease",
    "ListPrompts",
    "OpenPool",
    "OpenRank",
    "OpenedPool",
    "Piece",
    "PinPrompt",
    "PoolPurpose",
    "Prefetch",
    "RankPools",
    "Receive",
    "ReservePart",
    "Seal",
]


@dataclass(frozen=True, slots=True)
class Empty:
    """A request or response without fields."""


@dataclass(frozen=True, slots=True)
class Drain:
    """Asks a daemon to drain. It exits after ``timeout_seconds`` even if work is still in flight."""

    timeout_seconds: float


@dataclass(frozen=True, slots=True)
class DrainProgress:
    """A progress report from a draining daemon.

    Attributes:
        holders: Number of requests and hand-offs that still hold blocks.
        handed_over: Number of cached blocks migrated to ``successor`` so far.
        successor: The peer that takes the cached blocks. If there is none, ``why`` gives the reason.
        done: Whether the daemon is about to exit.
        error: Set with ``done`` if no successor has taken over a hard pin.
    """

    holders: int
    handed_over: int
    successor: NodeAddress | None
    why: str
    done: bool
    error: str = ""


@dataclass(frozen=True, slots=True)
class FindBlocks:
    """Asks how many leading ``keys`` have been cached for at least ``min_age_seconds``.

    With ``disk`` and no minimum age, blocks that are only on disk also count.
    """

    keys: tuple[BlockKey, ...]
    min_age_seconds: float = 0.0
    disk: bool = False


@dataclass(frozen=True, slots=True)
class ListPrompts:
    """Asks for the most recently used cached prefixes.

    Attributes:
        key: Hex digits. Only prefixes that contain a block whose key starts with them are listed.
        most: Maximum number of results, or 0 for the default.
        disk: Whether to include blocks that are only on disk.
        order: "size" or "hits" sorts by that value, descending, instead of by last use.
        shared: Also list prefixes that others extend, if they are pinned or have several branches.
        keys: List exactly the prefixes that end at these keys.
    """

    key: str
    most: int
    disk: bool = False
    order: str = ""
    tenant: str | None = None
    pinned_only: bool = False
    shared: bool = False
    keys: tuple[BlockKey, ...] = ()


@dataclass(frozen=True, slots=True)
class PinPrompt:
    """Pins the cached prefix whose last block key starts with the hex digits ``key``, or unpins it if ``pin`` is None.

    If the prompt is stored in batches that are not linked, ``earlier_batches`` has the last key of each of the others.
    """

    key: str
    pin: Pin | None
    earlier_batches: tuple[BlockKey, ...] = ()


@dataclass(frozen=True, slots=True)
class EvictPrompt:
    """Requests the eviction of a prefix from some tiers.

    EvictPromptRequest in daemon.proto documents the fields. A request that has only a ``key`` is passed as a plain string.
    """

    key: str = ""
    keep_disk: bool = False
    object_keys: tuple[BlockKey, ...] = ()
    first_block: int = 0
    keys: tuple[BlockKey, ...] = ()


@dataclass(frozen=True, slots=True)
class CopyPrompt:
    """Copies the cached prefix whose last block key starts with the hex digits ``key`` to ``node``.

    ``copy_id`` is the same for all ranks of one instance, so that the destination can link their keys.
    """

    key: str
    node: NodeId
    copy_id: str = ""


@dataclass(frozen=True, slots=True)
class CopyProgress:
    """Progress of a prefix copy: the target has the first ``stored`` of ``blocks`` blocks, ``copied`` of which are new to it."""

    stored: int
    blocks: int
    copied: int


@dataclass(frozen=True, slots=True)
class FetchBlocks:
    """Asks a node to fetch cached blocks from ``source``, which must use the same block size.

    ``keys`` are in token order. With ``spare_only``, only idle blocks may be evicted to make room. With ``unused_seconds``,
    only blocks that have been unused for longer.
    """

    source: NodeAddress
    keys: tuple[BlockKey, ...]
    spare_only: bool
    namespace: Namespace = NO_NAMESPACE
    copy_id: str = ""
    stamp: int = 0
    unused_seconds: float = 0.0


HAND_OVER_SECONDS = 20.0
"""How long a stop waits for peers to take over a store. The rest of Kubernetes' default grace period of 30 s is the engine's."""

RESHARDING_OFFSET = 100_000
"""A vLLM rank opens its pool for resharded hand-offs as a rank of a further engine, by adding this to its local and DP ranks."""


@dataclass(frozen=True, slots=True)
class OpenRank:
    """Asks a sidecar for the pools of one rank.

    Attributes:
        kind: The engine's protocol, such as "vllm".
        rank: Pipeline stage * ``tp_size`` + tensor-parallel rank.
        local_rank: The rank's index among those that share this sidecar.
        wants_store: Whether the rank would use a store pool.
        dp_rank: Distinguishes the data-parallel engines of one API server.
        num_store_ranks: Number of ranks that share the rank's store pool, or 0 for a pool of its own.
        store_rank: The local rank of the first of them.
        store_obstacle: Why the engine cannot use a store, if it cannot.
        pci_address: The address of the rank's GPU, whose NUMA node its pools prefer.
        is_store_block_major: Whether every rank accesses all of the shared store pool, instead of a part of its own.
        url: Where routers reach the engine, if it knows that. The sidecar's ``--engine-url`` takes precedence.
    """

    kind: str
    rank: int
    local_rank: int
    tp_size: int
    wants_store: bool
    pp_size: int = 1
    dp_rank: int = 0
    num_store_ranks: int = 0
    store_rank: int = 0
    store_obstacle: str = ""
    pci_address: str = ""
    is_store_block_major: bool = False
    url: str = ""


@dataclass(frozen=True, slots=True)
class RankPools:
    """The response to :class:`OpenRank`.

    Attributes:
        transfer: The transfer pool's subdirectory of the socket directory. Empty for the directory itself.
        store: The store pool's subdirectory. Empty if there is no store.
        connector: The HOST:PORT at which the sidecar serves ConnectorService. Empty if it has no TCP control address.
        is_store_shared: Whether the store pool is the shared one that the rank asked for.
    """

    transfer: str
    store: str
    connector: str
    is_store_shared: bool = False


class PoolPurpose(Enum):
    """What a client keeps in a pool. The value is the pool's name without its rank."""

    STORE = "store"
    WEIGHTS = "weights"


@dataclass(frozen=True, slots=True)
class OpenPool:
    """Asks a sidecar for one pool of a client. A weights pool grows to ``min_bytes``.

    A store pool can be shared by ``num_ranks`` ranks, which all pass the number of the first rank. With 0, it is not shared.
    If the store ``is_required``, a sidecar without ``--store-bytes`` creates one of ``--pool-bytes``.
    """

    purpose: PoolPurpose
    local_rank: int
    rank: int
    min_bytes: int = 0
    num_ranks: int = 0
    is_required: bool = False


@dataclass(frozen=True, slots=True)
class OpenedPool:
    """A pool's socket subdirectory and gRPC target, and the format of its blocks if it has any."""

    name: str
    control: str
    layout: Layout | None = None
    fingerprint: Fingerprint | None = None


@dataclass(frozen=True, slots=True)
class Lease:
    """Holds the longest available prefix of ``keys``. ``source`` is the gRPC target of a pool to read missing blocks from.

    If ``keys`` are a hybrid model's tail, ``after`` is the last key of its prefix.

    If the keys are hashes of ``names``, ``shard_salts`` has the salt with which each of :attr:`WorkerInfo.shards` hashed those.
    With ``skip_objects``, the sidecar does not look for missing blocks in the object store.
    """

    owner: OwnerId
    keys: tuple[BlockKey, ...]
    namespace: Namespace = NO_NAMESPACE
    source: str = ""
    retention_seconds: float = 0.0
    after: BlockKey | None = None
    names: tuple[str, ...] = ()
    shard_salts: tuple[str, ...] = ()
    key_salt: str = ""
    skip_objects: bool = False


@dataclass(frozen=True, slots=True)
class ReservePart:
    """Reserves one block per key, so that a rank can write one of the ``num_parts`` parts of each block.

    The writers of all parts get the same blocks.
    """

    owner: OwnerId
    keys: tuple[BlockKey, ...]
    part: int
    num_parts: int
    namespace: Namespace = NO_NAMESPACE
    key_salt: str = ""


@dataclass(frozen=True, slots=True)
class Prefetch:
    """Starts to restore the prefix of ``keys`` for a request that is about to arrive. ``skip_peer_fetch`` limits it to disk."""

    keys: tuple[BlockKey, ...]
    namespace: Namespace = NO_NAMESPACE
    skip_peer_fetch: bool = False


@dataclass(frozen=True, slots=True)
class Attached:
    """The pool assigned to an attached worker: ``layout.blocks`` blocks at the start of an arena of ``arena_bytes``.

    ``attachment`` is the sequence number of the attachment within this daemon incarnation. The memory socket echoes it.
    In a shared pool, ``membership`` names the engine's holds for as long as any of its workers stays attached.
    """

    address: NodeAddress
    layout: Layout
    arena_bytes: int
    attachment: int
    membership: int = 0


@dataclass(frozen=True, slots=True)
class Acquire:
    """Acquires a total of ``blocks`` blocks for ``owner``, reusing the longest cached prefix of ``keys``.

    Attributes:
        namespace: The namespace for which the keys were computed.
        key_salt: The extra key that was hashed into them, if any. Operators need it to find a prefix by its text.
        engine_hashes: The last 8 bytes of each block's hash in the engine's KV events, if it publishes any.
        skip_restore: The worker already has all the blocks, so only a prefix in memory is reused, and no lookup is counted.
        skip_peer_fetch: The router chose to recompute whatever this host does not store.
        retention_seconds: How long to protect the cached blocks from eviction after their release.
        token_ids: The hashed tokens as little-endian uint32, for the keys of :attr:`WorkerInfo.shards`.
    """

    owner: OwnerId
    keys: tuple[BlockKey, ...]
    blocks: int
    namespace: Namespace = NO_NAMESPACE
    key_salt: str = ""
    engine_hashes: tuple[bytes, ...] = ()
    skip_restore: bool = False
    skip_peer_fetch: bool = False
    retention_seconds: float = 0.0
    token_ids: bytes = b""


@dataclass(frozen=True, slots=True)
class Acquired:
    """The acquired ``blocks``, in token order. The first ``cached_blocks`` are cache hits and must not be written.

    ``restored`` counts the last of those hits that the call brought from disk, from peers and from objects, in that order. It
    is empty if there were none.

    ``erased_at`` is the stamp of the latest erase that covers the request, or 0. The worker must not store older KV of its own.
    """

    blocks: tuple[BlockId, ...]
    cached_blocks: int
    restored: tuple[int, ...] = ()
    erased_at: int = 0


@dataclass(frozen=True, slots=True)
class Seal:
    """Marks blocks of ``owner`` as completely written and caches each under its key.

    ``after`` is the key that precedes the owner's first block, if its blocks continue another prefix.

    A request without blocks says that the owner's remaining blocks are computed and being copied, so that peers wait for them.
    """

    owner: OwnerId
    blocks: tuple[BlockId, ...]
    keys: tuple[BlockKey, ...]
    after: BlockKey | None = None


@dataclass(frozen=True, slots=True)
class Receive:
    """Lets a peer write the KV of ``tokens`` prompt tokens into ``blocks``, which the engine holds until the transfer ends.

    ``blocks`` are in token order. The first ``cached_tokens``, a whole number of blocks, are already present.
    """

    request: RequestId
    tokens: int
    blocks: tuple[BlockId, ...]
    cached_tokens: int
    timeout_seconds: float


@dataclass(frozen=True, slots=True)
class Piece:
    """A piece of a prompt's KV that a sender packs into a hand-off.

    It covers some head shards of one part of a layer's pages, in ``num_units`` kernel blocks that are ``unit_step`` apart.

    With ``num_shards`` 0, each sender contributes all the shards that it has. See :mod:`kvferry.workers.handoff.packing`.
    """

    layer: int
    part: int
    first_shard: int
    num_shards: int
    first_unit: int
    unit_step: int
    num_units: int


@dataclass(frozen=True, slots=True)
class Announce:
    node: NodeInfo
    ttl_seconds: float
