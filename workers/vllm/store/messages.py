"""The messages between the store's planner, the client of each pool, and the ranks. Pure (no I/O).

A pool holds a prompt's blocks in numbered *parts*. ``CHAIN`` has the full-attention blocks, and ``HIT_TAIL`` the window or state
at which the hit ends. Each window or state that the prompt writes is a further part.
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
    """The LoRA adapter of a request, by this engine's ID and path. Hand-off digests and block keys cover its content."""

    id: int
    path: str


@dataclass(frozen=True, slots=True)
class StoreAccess:
    """How to call the pool that a rank is attached to.

    Attributes:
        pool: Names the pool and the lifetime of the engine's holds in it. Ranks that share both have equal values.
        membership: See :class:`kvferry.control.Attached`. It is 0 with a sidecar that cannot share pools.
        socket_id: Identifies the pool's socket file, so that another process can tell whether it sees the same one.
        has_shards: Whether the sidecar needs a prompt's tokens to find what released versions stored for each rank.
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
        weights: The salt of the weight identity, which is empty for checkpoint weights.
        media: Digests of media and embeddings, by the unit in which they begin.
        adapter_digest: The content of ``adapter``, or "" if the engine has not loaded it and its files must be hashed.
        earlier_media: With a lookahead, ``media`` as earlier releases hashed them, without it.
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
    """Asks a pool to look up and hold a prompt's stored prefix, and to allocate room for its other full-attention blocks.

    Attributes:
        names: vLLM's hashes of the blocks, if they are to appear in KV events.
        skip_restore: The engine has all the blocks and only writes.
        skip_peer_fetch: The router chose to recompute whatever this host does not store.
        generation: Increases whenever all KV events have been retracted.
        number: Tells it from earlier lookups of the same request, whose answers may still arrive.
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
    """Asks a pool to allocate room for a prompt's sliding windows and recurrent states at ``boundaries``."""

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
    """One pool's response to a Find or a Reserve.

    Attributes:
        slots: The pool's blocks for the part, of which the first ``num_cached`` are filled. None if it cannot serve the part.
        hit: For a Find, the last boundary at which the prompt can resume. ``tail`` has the window or state there.
        number: The sequence number of the prompt's lookup.
        restored: See :class:`kvferry.control.Acquired`.
        earlier: Blocks to read in place of the ``slots`` after the filled ones. An earlier release stored them under other keys.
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
    """A read or write of the engine's ``blocks``, which every rank reports by its ``number``.

    Attributes:
        slots: Each pool's blocks for the last of ``blocks``. A pool that already has the first ones gets fewer.
        adapter: The request's adapter, which must have the content ``adapter_digest``.
        overlaps_step: For a read, whether the last step that computes, and all later ones, leave its blocks alone.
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
        writes: Copies that start when the step has been computed.
        orders: Calls to the pools that the scheduler cannot reach. ``relays`` names the rank that calls each.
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
        copies: The number of each copy that a rank has ended, and whether it succeeded.
        changes: Changes for KV events, each with its :attr:`Find.generation`.
        adapters: The content of the loaded adapters by ID, if that has changed. None stands for unknown content.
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
