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
from kvferry.workers.vllm.handoff.params import Source
from kvferry.workers.vllm.store.messages import EMPTY_STORE_PLAN, Adapter, StoreAccess, StorePlan
from kvferry.workers.vllm.topology import Sharding

__all__ = ["EMPTY_PLAN", "Adapter", "Chunk", "Load", "LoadHold", "Prompt", "SidecarStatus", "SplitQuery", "StepPlan", "digest_of"]

_DIGEST_BYTES = 16
# The hash state after each whole chunk of recent prompts is cached, so that a shared prefix is hashed once. The cache covers 4
# million tokens in 18 MB.
_CHUNK_BYTES = 16 << 10
_MAX_CHUNKS = 1024
_EMPTY_STATE = blake2b(digest_size=_DIGEST_BYTES)


def digest_of(tokens: Sequence[int] | None, namespace: str = "") -> bytes:
    """Hash a prompt's token IDs; pass None for a prompt of embeddings.

    Two engines can tokenize one request differently, for example if the chat template includes the date.
    The result does not depend on ``namespace``, which keeps the hashing time from revealing another tenant's recent prompts.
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
    """What a rank reports about its sidecar. ``address`` is where peers request its KV, and is empty while they cannot.

    ``sharding`` is set if its hand-offs must be packed, and ``store`` while it is attached to its store pool.
    """

    address: str
    has_store: bool
    sharding: Sharding | None = None
    store: StoreAccess | None = None


@dataclass(frozen=True, slots=True)
class Prompt:
    """A prompt whose KV a decode instance will request.

    Attributes:
        name: The transfer ID by which it is requested.
        blocks: Its blocks in token order, for each KV cache group. Before its last step, there is only ``num_blocks``.
        digest: Identifies its tokens and other inputs.
        tokens: The split point under split prefill, otherwise 0.
        has_all_tokens: Whether ``blocks`` is one list that starts at token 0, as unequal block sizes require.
        num_tokens: Its length, for hand-off reports.
        ends: The position in each group's block table behind the last of ``blocks``.
        has_checksums: Whether vLLM computes checksums of its KV.
    """

    request: RequestId
    name: RequestId
    blocks: tuple[tuple[BlockId, ...], ...]
    digest: bytes = b""
    tokens: int = 0
    adapter: Adapter | None = None
    has_all_tokens: bool = False
    namespace: Namespace = NO_NAMESPACE
    num_tokens: int = 0
    ends: tuple[int, ...] = ()
    num_blocks: tuple[int, ...] = ()
    has_checksums: bool = False

    @property
    def lengths(self) -> tuple[int, ...]:
        return self.num_blocks or tuple(map(len, self.blocks))


@dataclass(frozen=True, slots=True)
class Chunk:
    """Blocks of a prompt that are complete after this step.

    Attributes:
        offer_hold: In the prompt's last step, the ID of the hold that keeps vLLM from reusing any offered block.
        first: The position of the first block among those of all groups. By default they are the last.
        end_token: If set, it completes this many leading tokens in all groups with full attention.
    """

    request: RequestId
    blocks: tuple[BlockId, ...]
    offer_hold: int = 0
    first: int | None = None
    end_token: int = 0


class Writer(Enum):
    """The last engine step that may write some blocks: the current, the previous or an earlier one. Empty steps do not count."""

    EARLIER = auto()
    PREVIOUS = auto()
    CURRENT = auto()


@dataclass(frozen=True, slots=True)
class Prefix:
    """Cached blocks with which a prefill starts. The decode instance may have them too, so they are read only on request."""

    chunk: Chunk
    writer: Writer


@dataclass(frozen=True, slots=True)
class Load:
    """KV to receive from a prefill instance.

    Attributes:
        blocks: The destination blocks, in the order that ``cache/groups.py`` defines.
        cached_tokens: Number of leading tokens that are already present.
        digest: Identifies the prompt's tokens and other inputs.
        in_step: Whether this step computes the suffix while the KV arrives.
        num_missing: Number of blocks to receive for each KV cache group.
        ends: The position in each group's block table behind the last of them.
        overlaps_step: Whether the last step that computes, and all later ones, leave its blocks alone.
        needs_checksums: Whether vLLM verifies it, and does not have the source's checksums yet.
        block_tokens: The block size of each group with full attention, and 0 for the others.
    """

    request: RequestId
    source: Source
    blocks: tuple[BlockId, ...]
    cached_tokens: int
    digest: bytes = b""
    in_step: bool = False
    adapter: Adapter | None = None
    num_missing: tuple[int, ...] = ()
    ends: tuple[int, ...] = ()
    overlaps_step: bool = False
    needs_checksums: bool = False
    block_tokens: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class LoadHold:
    """The destination ``blocks`` of a failed direct load, which a write of one rank may still reach."""

    request: RequestId
    rank: int
    blocks: tuple[BlockId, ...]


@dataclass(frozen=True, slots=True)
class SplitQuery:
    """A query that asks the prefill instance ``source`` how many tokens of a split prefill it computes."""

    request: RequestId
    source: Source


@dataclass(frozen=True, slots=True)
class StepPlan:
    """The connector's work for one step.

    Attributes:
        prompts: The prompts that this step completes.
        unwanted: Requests that were offered earlier but then aborted.
        declined: Remote prompts whose KV this engine will not request.
        stored: Operations on the KV store.
        asked: Split points to query.
        chunks: Blocks to make readable after the step.
        abandoned: Prefills that were aborted or preempted.
        hold: The hold on the device blocks that the step's downloads read, or 0.
        renewed: Remote prompts whose requests are still queued here.
        started: The prompts that this step starts but does not complete.
        failed: Loads that one rank has failed with a hold, and that the others must abort.
        checksums: vLLM's checksums of the prompts that have finished since the last step.
        prefixes: What the prompts that start in this step have found in vLLM's cache or loaded.
    """

    prompts: tuple[Prompt, ...] = ()
    loads: tuple[Load, ...] = ()
    unwanted: tuple[RequestId, ...] = ()
    declined: tuple[Source, ...] = ()
    stored: StorePlan = EMPTY_STORE_PLAN
    asked: tuple[SplitQuery, ...] = ()
    chunks: tuple[Chunk, ...] = ()
    abandoned: tuple[RequestId, ...] = ()
    hold: int = 0
    renewed: tuple[Source, ...] = ()
    started: tuple[Prompt, ...] = ()
    failed: tuple[RequestId, ...] = ()
    checksums: tuple[tuple[RequestId, bytes], ...] = ()
    prefixes: tuple[Prefix, ...] = ()


EMPTY_PLAN = StepPlan()
