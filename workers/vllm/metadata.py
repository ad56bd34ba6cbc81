"""The transfers that the scheduler side assigns to the ranks for one engine step. Pure (no I/O)."""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, auto
from functools import lru_cache
from hashlib import blake2b

from kvferry.keys import NO_NAMESPACE, Namespace
from kvferry.types import BlockId, RequestId
from kvferry.workers.vllm.messages.params import Source
from kvferry.workers.vllm.messages.store import EMPTY_STORE_PLAN, Adapter, StoreAccess, StorePlan
from kvferry.workers.vllm.topology import Sharding

_DIGEST_BYTES = 16
# Prompts are hashed in chunks of this size. The hash state after each chunk is cached, so that a prefix that recent prompts share
# is hashed only once. A full cache covers 4 million tokens and takes 18 MB.
_CHUNK_BYTES = 16 << 10
_MAX_CHUNKS = 1024
_EMPTY_STATE = blake2b(digest_size=_DIGEST_BYTES)


def digest_of(tokens: Sequence[int] | None, namespace: str = "") -> bytes:
    """Hash a prompt's token IDs; pass None for a prompt of embeddings.

    The prefill and decode instances compare this hash, because they can tokenize one request differently, for example if the chat
    template includes the date. ``namespace`` does not affect the result. It gives each tenant separate entries in the cache of
    hashed prefixes, so that the hashing time cannot reveal another tenant's recent prompts.
    """
    packed = array("I", tokens or ()).tobytes()
    end = len(packed) - len(packed) % _CHUNK_BYTES
    state = _EMPTY_STATE
    for start in range(0, end, _CHUNK_BYTES):
        state = _recall_state(state, packed[start : start + _CHUNK_BYTES], namespace)
    return _extend_state(state, packed[end:]).digest()


@lru_cache(_MAX_CHUNKS)
def _recall_state(state: blake2b, packed: bytes, _: str) -> blake2b:
    return _extend_state(state, packed)


def _extend_state(state: blake2b, packed: bytes) -> blake2b:
    extended = state.copy()
    extended.update(packed)
    return extended


@dataclass(frozen=True, slots=True)
class SidecarStatus:
    """A rank's report to the scheduler about its sidecar.

    Attributes:
        address: Where peers request the rank's KV. It is empty while the rank cannot serve them.
        sharding: How the engine divides KV among its ranks. It is set only if hand-offs send slices of KV instead of whole
            blocks, for engines whose blocks do not line up.
        store: How to reach the rank's KV store pool, or None while the rank is not attached to it.
        features_left_out: The features that the rank's environment leaves out, which must be those of the scheduler.
        resharding: Like ``sharding``, if the rank offers its KV in a second format for other tensor-parallel sizes.
    """

    address: str
    has_store: bool
    sharding: Sharding | None = None
    store: StoreAccess | None = None
    features_left_out: frozenset[str] = frozenset()
    resharding: Sharding | None = None


@dataclass(frozen=True, slots=True)
class Prompt:
    """A prompt whose KV a decode instance will request.

    Attributes:
        name: The transfer ID by which the decode instance requests the KV.
        blocks: The prompt's block IDs in token order, for each KV cache group. This is empty before the prefill's last step, when
            only the counts in ``num_blocks`` are known.
        digest: A hash of the prompt's tokens and other inputs.
        has_all_tokens: Whether ``blocks`` is one list that starts at token 0. Only then may the decode instance use another block
            size.
        num_tokens: The prompt's length, for hand-off reports.
        ends: For each KV cache group, the exclusive end index of ``blocks`` in the request's block table.
        has_checksums: Whether vLLM computes checksums of the prompt's KV.
        is_sequential: Whether the decode instance learns of the hand-off only from the prefill's response.
    """

    request: RequestId
    name: RequestId
    blocks: tuple[tuple[BlockId, ...], ...]
    digest: bytes = b""
    adapter: Adapter | None = None
    has_all_tokens: bool = False
    namespace: Namespace = NO_NAMESPACE
    num_tokens: int = 0
    ends: tuple[int, ...] = ()
    num_blocks: tuple[int, ...] = ()
    has_checksums: bool = False
    is_sequential: bool = False

    @property
    def lengths(self) -> tuple[int, ...]:
        return self.num_blocks or tuple(map(len, self.blocks))


@dataclass(frozen=True, slots=True)
class Chunk:
    """The blocks of a prompt whose KV this prefill step completes, so that they can be sent to the decode instance.

    Attributes:
        offer_hold: Set only in the prefill's last step, when the scheduler pins all blocks to hand off so that vLLM cannot reuse
            them. This is the ID of that pin. Each rank reports it back when its hand-off has ended.
        first: The index of the chunk's first block in the prompt's blocks, with all KV cache groups concatenated. None means that
            the chunk is at the end of that list.
        end_token: If not 0, full-attention layers have KV for this many leading tokens of the prompt after this chunk.
    """

    request: RequestId
    blocks: tuple[BlockId, ...]
    offer_hold: int = 0
    first: int | None = None
    end_token: int = 0


class Writer(Enum):
    """Says which engine step is the last that may write a set of KV blocks, and so must end before they are sent.

    It is the current step, the previous one or an earlier one. Steps that compute no tokens do not count.
    """

    EARLIER = auto()
    PREVIOUS = auto()
    CURRENT = auto()


@dataclass(frozen=True, slots=True)
class Prefix:
    """KV blocks that a prefill request already has when it starts, such as those of a prefix cache hit.

    They are copied to host memory only if the decode instance requests them, because it may have them cached too.
    """

    chunk: Chunk
    writer: Writer


@dataclass(frozen=True, slots=True)
class Load:
    """KV to receive from a prefill instance.

    Attributes:
        blocks: The destination blocks: first the already cached blocks of all KV cache groups, and then the missing ones.
        cached_tokens: Number of leading tokens that are already present.
        digest: Identifies the prompt's tokens and other inputs.
        num_missing: Number of blocks to receive for each KV cache group.
        ends: For each group, the index in its block table just after the last block to receive.
        overlaps_step: Whether the load may start while the previous step still runs, because no queued kernel uses its blocks.
        needs_checksums: Whether the rank must also fetch the prefill instance's checksums, with which vLLM verifies the KV.
        block_tokens: The block size of each group with full attention, and 0 for the others.
        namespace: The request's cache salt, which names its tenant.
        num_tokens: Number of tokens to receive. The blocks of a packed or hybrid cache do not show it.
    """

    request: RequestId
    source: Source
    blocks: tuple[BlockId, ...]
    cached_tokens: int
    digest: bytes = b""
    adapter: Adapter | None = None
    num_missing: tuple[int, ...] = ()
    ends: tuple[int, ...] = ()
    overlaps_step: bool = False
    needs_checksums: bool = False
    block_tokens: tuple[int, ...] = ()
    namespace: Namespace = NO_NAMESPACE
    num_tokens: int = 0


@dataclass(frozen=True, slots=True)
class LoadHold:
    """Asks the scheduler to keep the ``blocks`` of a failed GPU-to-GPU load allocated, as a late write may still reach them."""

    request: RequestId
    rank: int
    blocks: tuple[BlockId, ...]


@dataclass(frozen=True, slots=True)
class StepPlan:
    """The connector's work for one step.

    Attributes:
        prompts: The prompts that this step completes.
        unwanted: Finished prefills whose KV no decode instance will request, for example because they were aborted.
        declined: Remote prompts whose KV this engine will not request.
        stored: Operations on the KV store.
        chunks: Blocks that decode instances may read after the step.
        abandoned: Prefills that were aborted or preempted.
        hold: The ID of the scheduler's extra references on the blocks that this step copies to host memory, or 0. Each rank
            reports this ID when its copies have ended.
        renewed: Remote prompts whose KV the prefill instance must keep longer, because their requests are still queued here.
        started: The prompts that this step starts but does not complete.
        failed: Requests whose GPU-to-GPU load has failed on one rank, so that the other ranks must abort theirs.
        checksums: vLLM's checksums of the prompts that have finished since the last step.
        prefixes: The blocks that the prefills which start in this step already have, from vLLM's prefix cache or from a load.
        preempted: Requests whose loads must fail at once, because a pause waits for them.
    """

    prompts: tuple[Prompt, ...] = ()
    loads: tuple[Load, ...] = ()
    unwanted: tuple[RequestId, ...] = ()
    declined: tuple[Source, ...] = ()
    stored: StorePlan = EMPTY_STORE_PLAN
    chunks: tuple[Chunk, ...] = ()
    abandoned: tuple[RequestId, ...] = ()
    hold: int = 0
    renewed: tuple[Source, ...] = ()
    started: tuple[Prompt, ...] = ()
    failed: tuple[RequestId, ...] = ()
    checksums: tuple[tuple[RequestId, bytes], ...] = ()
    prefixes: tuple[Prefix, ...] = ()
    preempted: tuple[RequestId, ...] = ()


EMPTY_PLAN = StepPlan()
