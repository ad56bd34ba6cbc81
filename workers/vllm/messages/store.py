"""The messages with which vLLM's scheduler, its sidecar clients and its ranks coordinate use of the KV store. No I/O.

The store allocates a prompt's blocks in numbered sets, called *parts*. Part ``CHAIN`` has the full-attention blocks. For a hybrid
model, part ``HIT_TAIL`` has the sliding window or recurrent state that is loaded with a cache hit. Each window or state that the
request stores gets a further part.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from kvferry.keys import Fingerprint, Namespace
from kvferry.types import BlockId, RequestId
from kvferry.workers.vllm.messages.block_events import Change

CHAIN = 0
HIT_TAIL = 1


@dataclass(frozen=True, slots=True)
class Adapter:
    """A request's LoRA adapter, by its ID and path in this engine. KV is matched by the adapter's content, not by these."""

    id: int
    path: str


@dataclass(frozen=True, slots=True)
class StoreAccess:
    """Tells vLLM's scheduler how to reach the KV store pool that a rank uses.

    Attributes:
        pool: An ID that is equal for ranks that use the same pool through the same session with the sidecar.
        membership: The engine's ID in a pool that its ranks share. Blocks allocated under this ID are kept until the last rank
            disconnects. It is 0 if the sidecar does not support shared pools.
        socket_id: Identifies the pool's Unix socket file, so that another process can check that it sees the same file.
        has_shards: Whether the store may have blocks in the per-rank format of earlier kvferry releases. To find those, a lookup
            must include the prompt's tokens.
        num_ranks: The number of ranks that each write a part of every stored block.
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
    """Everything besides the model that determines a prompt's KV, and so is hashed into its block keys.

    Attributes:
        weights: Identifies the loaded weights. It is empty for weights from checkpoint files.
        media: Maps the index of a block of tokens to the digest of the media and embeddings that begin in it.
        adapter_digest: The hash of the LoRA adapter, or "" if the engine has not loaded it and its files must be hashed.
        earlier_media: ``media`` as earlier kvferry releases computed it, to find the blocks that they stored. It is set only
            where the two differ, which is with a draft model whose KV depends on later tokens.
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
    """Asks a store pool to allocate blocks for saving a prompt's sliding-window KV and recurrent states.

    ``boundaries`` are the positions in the prompt at which to save them, so that later prompts can resume there. They are counted
    in units of ``Chains.unit_tokens`` tokens, the least common multiple of the KV cache groups' block sizes.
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
class Expect:
    """Tells a pool that a request has ended before its prompt was written, so that peers should wait for the copy."""

    request: RequestId


@dataclass(frozen=True, slots=True)
class Release:
    """Asks a pool to release all blocks that it holds for a prompt."""

    request: RequestId


@dataclass(frozen=True, slots=True)
class Discard:
    """Asks a pool to delete a prompt's blocks once it has released them, from unit ``first`` on, because that one is bad."""

    request: RequestId
    first: int


Order = Find | Reserve | Seal | Expect | Discard | Release


@dataclass(frozen=True, slots=True)
class Answer:
    """A KV store pool's response to a prefix lookup (:class:`Find`) or a block allocation (:class:`Reserve`).

    Attributes:
        slots: The IDs of the pool's blocks for the request, or None if the call failed.
        num_cached: How many leading ``slots`` already have KV.
        hit: The length of the reusable prefix that a lookup found. Its unit is the fewest tokens that fill whole blocks in all KV
            cache groups.
        tail: The pool's blocks with the sliding window or recurrent state at the end of that prefix.
        number: The sequence number of the lookup, since a prompt can be looked up several times.
        restored: How many of the cached blocks the lookup fetched from disk, from peers and from object storage.
        earlier: Further blocks of the prefix, which an earlier kvferry release stored under other keys. They are read in place of
            the ``slots`` that follow the cached ones.
        erased_at: The time of the latest erase of the request's tenant or weights, in Unix nanoseconds, or 0.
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
    erased_at: int = 0


@dataclass(frozen=True, slots=True)
class Copy:
    """The scheduler's instruction to all ranks to copy KV between the engine's ``blocks`` and the store.

    Attributes:
        number: The ID with which each rank reports the copy's result.
        slots: The store's block IDs that correspond to ``blocks``, by pool name. A write omits the leading blocks that a pool
            already has.
        adapter: The request's LoRA adapter. The copy fails on a rank where the adapter's hash is not ``adapter_digest``.
        overlaps_step: Whether a read may start during the previous engine step, because no queued kernel uses its blocks.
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
    """The results of KV store operations, which are sent back to the code that plans them in vLLM's scheduler.

    Attributes:
        copies: The ID of each store read or write that a rank has ended, and whether it succeeded.
        changes: The stored and evicted blocks to publish as vLLM KV events. Each comes with a generation number, so that the
            scheduler can ignore changes from before it last reset its list of published blocks.
        adapters: The hash of each loaded LoRA adapter by ID, with None for an unknown hash. It is set only if the adapters have
            changed.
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
