"""The messages between the store's planner, the client of each pool, and the ranks. Pure (no I/O).

A pool allocates a prompt's blocks in numbered sets, called *parts*. Part ``CHAIN`` has the full-attention blocks, and part
``HIT_TAIL`` has the sliding window or recurrent state at the end of the store hit. Each window or state that the prompt writes is
a further part.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from kvferry.keys import Fingerprint, Namespace
from kvferry.types import BlockId, RequestId
from kvferry.workers.vllm.store.events import Change

__all__ = [
    "CHAIN",
    "EMPTY_STORE_PLAN",
    "HIT_TAIL",
    "Adapter",
    "Answer",
    "Copy",
    "Find",
    "Inputs",
    "Order",
    "Release",
    "Reserve",
    "Seal",
    "StoreAccess",
    "StorePlan",
    "StoreReport",
]

CHAIN = 0
HIT_TAIL = 1


@dataclass(frozen=True, slots=True)
class Adapter:
    """A request's LoRA adapter, by its ID and path in this engine. KV is matched by the adapter's content, not by these."""

    id: int
    path: str


@dataclass(frozen=True, slots=True)
class StoreAccess:
    """Tells the scheduler how to reach the KV store pool that a rank is attached to.

    Attributes:
        pool: Identifies the pool and the engine's session with it. Ranks that share both have equal values.
        membership: The ID under which the pool keeps blocks allocated for this engine while any of its ranks is attached. It is 0
            if the sidecar cannot share a pool among ranks.
        socket_id: Identifies the pool's socket file, so that another process can tell whether it sees the same one.
        has_shards: Whether lookups must include the prompt's tokens, so that the sidecar can also find the blocks that earlier
            kvferry releases stored separately for each rank.
        num_ranks: The number of the engine's ranks that write each block together.
    """

    pool: str
    directory: Path
    fingerprint: Fingerprint
    membership: int = 0
    socket_id: tuple[int, ...] = ()
    has_shards: bool = False
    num_ranks: int = 1


@dataclass(frozen=True, slots=True)
class Inputs:
    """Everything besides the model that determines a prompt's KV.

    Attributes:
        weights: The text that identifies the weights in block keys. It is empty for weights from checkpoint files.
        media: Digests of media and embeddings, keyed by the index of the hashed block of tokens in which they begin.
        adapter_digest: The hash of the LoRA adapter, or "" if the engine has not loaded it and its files must be hashed.
        earlier_media: ``media`` as earlier kvferry releases computed it, to find their blocks. It is set only with a draft model
            whose KV depends on later tokens, which those releases ignored.
    """

    namespace: Namespace
    token_ids: Sequence[int]
    weights: str = ""
    media: Mapping[int, bytes] = field(default_factory=dict)
    adapter: Adapter | None = None
    adapter_digest: str = ""
    earlier_media: Mapping[int, bytes] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Find:
    """Asks a pool to find and lease a prompt's stored prefix, and to allocate room for its other full-attention blocks.

    Attributes:
        names: vLLM's hashes of the blocks, if they are to appear in KV events.
        skip_restore: Whether to fetch nothing from slower tiers, because the engine has all the blocks and only writes them.
        skip_peer_fetch: Whether to fetch nothing from peers, because the router chose to recompute what this host lacks.
        generation: How often the scheduler has reset its record of the stored blocks that it has published in KV events. The
            lookup's events carry this number, and are dropped if another reset has happened since.
        number: A sequence number, by which late responses to earlier lookups of the same request are recognized.
    """

    request: RequestId
    inputs: Inputs
    names: tuple[bytes, ...] = ()
    skip_restore: bool = False
    skip_peer_fetch: bool = False
    retention_seconds: float = 0.0
    generation: int = 0
    number: int = 0


@dataclass(frozen=True, slots=True)
class Reserve:
    """Asks a pool to allocate room for a prompt's sliding windows and recurrent states at ``boundaries``.

    A boundary is a position in the prompt, in units of ``Chains.unit_tokens`` tokens.
    """

    request: RequestId
    part: int
    boundaries: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Seal:
    """Asks a pool to make the first ``end`` blocks of an allocation visible to lookups, because all ranks have written them."""

    request: RequestId
    part: int
    end: int


@dataclass(frozen=True, slots=True)
class Release:
    """Asks a pool to release all blocks that it holds for a prompt."""

    request: RequestId


Order = Find | Reserve | Seal | Release


@dataclass(frozen=True, slots=True)
class Answer:
    """One store pool's response to a prompt's lookup (:class:`Find`) or to an allocation (:class:`Reserve`).

    Attributes:
        slots: The IDs of the pool's blocks for the request, or None if the call failed. The first ``num_cached`` already have KV.
        hit: For a lookup, the length of the reusable prefix, in units of the fewest tokens that fill whole blocks in all KV cache
            groups. ``tail`` has the pool's blocks with the sliding window or recurrent state at its end.
        number: The sequence number of the prompt's lookup.
        restored: How many of the cached blocks the lookup fetched from disk, from peers and from object storage.
        earlier: Blocks that extend the hit beyond ``num_cached``, which an earlier kvferry release stored under other keys. They
            are read in place of the corresponding ``slots``.
    """

    pool: str
    request: RequestId
    part: int
    slots: tuple[BlockId, ...] | None = None
    num_cached: int = 0
    hit: int = 0
    tail: tuple[BlockId, ...] = ()
    adapter_digest: str = ""
    number: int = 0
    restored: tuple[int, ...] = ()
    earlier: tuple[BlockId, ...] = ()


@dataclass(frozen=True, slots=True)
class Copy:
    """A copy between the engine's KV ``blocks`` and the store. Every rank reports its result under ``number``.

    Attributes:
        slots: For each store pool, the IDs of its blocks that correspond to ``blocks``. If a pool already has the first blocks of
            a write, its list is shorter and corresponds to the end of ``blocks``.
        adapter: The request's LoRA adapter. The copy fails on a rank where the adapter's hash is not ``adapter_digest``.
        overlaps_step: Whether a read may start while the previous step still runs, because no queued kernel uses its blocks.
    """

    number: int
    request: RequestId
    blocks: tuple[BlockId, ...]
    slots: Mapping[str, tuple[BlockId, ...]]
    adapter: Adapter | None = None
    adapter_digest: str = ""
    overlaps_step: bool = False


@dataclass(frozen=True, slots=True)
class StorePlan:
    """The ranks' store operations for one step.

    Attributes:
        writes: Copies from the KV cache to the store, which start when the step has been computed.
        orders: Lookups and other calls that ranks make on the scheduler's behalf, to store pools that it cannot reach, such as
            those on other hosts. ``relays`` maps each of those ranks to the pool that it calls.
    """

    reads: tuple[Copy, ...] = ()
    writes: tuple[Copy, ...] = ()
    orders: tuple[Order, ...] = ()
    relays: Mapping[int, StoreAccess] = field(default_factory=dict)


EMPTY_STORE_PLAN = StorePlan()


@dataclass(frozen=True, slots=True)
class StoreReport:
    """The results of pool calls and block copies, which the pools' clients and the ranks send to the planner.

    Attributes:
        copies: The ID of each store read or write that a rank has ended, and whether it succeeded.
        changes: Stored and evicted blocks for KV events. Each is paired with a generation number, so that the scheduler can drop
            those from before it last reset its record of published blocks.
        adapters: The hash of each loaded LoRA adapter by ID, with None for an unknown hash. It is set only after a change.
    """

    answers: tuple[Answer, ...] = ()
    copies: tuple[tuple[int, bool], ...] = ()
    changes: tuple[tuple[int, Change], ...] = ()
    adapters: Mapping[int, str | None] | None = None

    def __bool__(self) -> bool:
        return bool(self.answers or self.copies or self.changes) or self.adapters is not None

    def __add__(self, other: StoreReport) -> StoreReport:
        adapters = self.adapters if other.adapters is None else other.adapters
        return StoreReport(self.answers + other.answers, self.copies + other.copies, self.changes + other.changes, adapters)
