"""What the scheduler side knows about each request. Pure (no I/O)."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from kvferry.transfer.prompt_keys import pack_tokens
from kvferry.types import BlockId, RequestId
from kvferry.workers.vllm.compat.requests import copy_tokens
from kvferry.workers.vllm.compat.types import KVCacheBlock, Request
from kvferry.workers.vllm.handoff.params import Source
from kvferry.workers.vllm.metadata import digest_of

__all__ = ["Prefill", "Record", "RequestView"]


@dataclass(slots=True, eq=False)
class Prefill:
    """The hand-off of a request on the prefill instance.

    Attributes:
        name: The transfer ID.
        is_first: False for the later samples of a prompt. Their responses name the first sample's offer, and they make none.
        is_cut: Whether the decode instance computes the prompt's suffix.
        attempt: The request's number of preemptions when it was last offered.
        blocks: The offered blocks of each KV cache group, once that attempt has reached its last step.
        held: Offered blocks that vLLM has freed, on which the connector keeps a reference until the hand-off ends.
        num_outputs: The number of tokens at the end of the prompt that are the earlier output of a resumed stream.
        uncomputed: Tokens that were cut from the end of the prompt, but are part of its digest.
    """

    name: RequestId
    is_first: bool = True
    is_cut: bool = False
    attempt: int | None = None
    blocks: tuple[tuple[BlockId, ...], ...] = ()
    held: Sequence[KVCacheBlock] = ()
    num_outputs: int = 0
    uncomputed: Sequence[int] = ()


@dataclass(slots=True, eq=False)
class Record:
    """One request, from its arrival until it has finished and its hand-off has ended.

    Attributes:
        source: The prefill instance that has its KV, until that is requested or declined.
        first_sample: The sample that receives the prompt's KV instead of this one.
        is_admitted: False while it waits for a check of the weights.
        is_stale: Whether it has held KV from before a weight update.
        has_failed_load: Whether a load has failed and the request has not yielded its place since.
        is_counted: Whether the sources of its prompt have been counted, here or by its prefill instance.
        num_cached: The number of tokens that vLLM had when it was last offered a load.
        loads_in_step: Whether that load overlaps with the step that computes the suffix.
        num_earlier_outputs: The number of its output tokens when vLLM last allocated its blocks.
        num_restored: The number of output tokens with which it arrived, because it resumes a stream.
        token_digest: A number of leading prompt tokens and their digest, as last computed.
        num_final: The number of tokens to keep of a running load, if the draft KV of its last ones is provisional.
    """

    id: RequestId
    request: Request
    prefill: Prefill | None = None
    source: Source | None = None
    first_sample: RequestId | None = None
    is_admitted: bool = False
    is_stale: bool = False
    has_failed_load: bool = False
    num_cached: int = 0
    loads_in_step: bool = False
    num_earlier_outputs: int = 0
    num_restored: int = 0
    is_counted: bool = False
    token_digest: tuple[int, bytes] | None = None
    num_final: int | None = None

    @property
    def is_offered(self) -> bool:
        """Whether the ranks offer the request's current blocks for a hand-off. A preemption frees them and ends the offer."""
        return self.prefill is not None and bool(self.prefill.blocks) and self.prefill.attempt == self.request.num_preemptions

    @property
    def holds_response(self) -> bool:
        """Whether the request's blocks have the KV of all its tokens but the last.

        They do not after a preemption, or during a load, which vLLM already counts as computed. An output token since the last
        allocation proves that the KV is complete.
        """
        return bool(self.request.num_computed_tokens and self.request.num_output_tokens > self.num_earlier_outputs)

    def hash_tokens(self, num_tokens: int) -> bytes:
        """Return the digest of the request's first ``num_tokens`` tokens. It is cached, and stays valid if the prompt is cut."""
        if self.token_digest is not None and self.token_digest[0] == num_tokens:
            return self.token_digest[1]
        namespace = self.request.cache_salt or ""
        tokens = pack_tokens(self.request.prompt_token_ids or ())
        if self.prefill is not None:
            tokens.extend(self.prefill.uncomputed)
        if tokens and num_tokens > len(tokens):
            return digest_of(copy_tokens(self.request, num_tokens), namespace)
        digest = digest_of(tokens[:num_tokens], namespace)
        self.token_digest = num_tokens, digest
        return digest


class RequestView(Mapping[RequestId, Request]):
    """A read-only mapping from request IDs to vLLM's ``Request`` objects, backed by the connector's records."""

    def __init__(self, records: Mapping[RequestId, Record]) -> None:
        self._records = records

    def __getitem__(self, req_id: RequestId) -> Request:
        return self._records[req_id].request

    def __iter__(self) -> Iterator[RequestId]:
        return iter(self._records)

    def __len__(self) -> int:
        return len(self._records)
