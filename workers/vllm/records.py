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
        is_first: False for the further samples of a request with ``n`` above 1. They hand off no KV, and their responses refer to
            the first sample's hand-off.
        is_cut: Whether the decode instance computes the prompt's suffix.
        attempt: The request's number of preemptions when its KV was last offered to decode instances. If the request's count has
            grown since, the KV must be offered again.
        blocks: The blocks to hand off in each KV cache group, once the prefill has reached its last step.
        held: Blocks of the hand-off that vLLM has freed because they left a sliding window. The connector keeps a reference on
            them until the hand-off ends.
        num_outputs: The number of tokens at the end of the prompt that are the earlier output of a resumed stream.
        uncomputed: Tokens that the connector has removed from the end of the prompt so that they are not prefilled. They still
            enter the prompt hash that both instances compare.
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
        first_sample: With ``n`` above 1, the sample that loads the prompt's KV, which this one then finds in the prefix cache.
        is_admitted: False while the request waits for the ranks to check whether their weights have changed.
        is_stale: Whether it has held KV from before a weight update.
        has_failed_load: Whether its load has failed, so that it must be postponed once in favor of requests that hold blocks.
        is_counted: Whether its prompt is already in the metric of prompt tokens by source, here or on its prefill instance.
        num_cached: The number of its tokens in vLLM's prefix cache when the connector last reported its external tokens.
        loads_in_step: Whether its external KV arrives during the step that computes the rest of its prompt.
        num_earlier_outputs: The number of its output tokens when vLLM last allocated its blocks.
        num_restored: The number of output tokens with which it arrived, because it resumes a stream.
        token_digest: A number of leading prompt tokens and their digest, as last computed.
        num_final: The number of tokens to keep once its running load ends, or None for all. The others are recomputed, because
            the draft model's KV for them was based on guessed tokens.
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

        That is false after a preemption and during a KV load. vLLM's ``num_computed_tokens`` alone cannot tell, because it
        includes tokens that are still loading. So the request must also have produced an output token since its blocks were last
        allocated, which it can do only with complete KV.
        """
        return bool(self.request.num_computed_tokens and self.request.num_output_tokens > self.num_earlier_outputs)

    def hash_tokens(self, num_tokens: int) -> bytes:
        """Return the digest of the request's first ``num_tokens`` tokens, which the prefill and decode instances compare.

        The result is cached, and stays valid if the prompt is later truncated.
        """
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
