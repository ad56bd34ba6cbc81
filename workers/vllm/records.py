"""What the scheduler side knows about each request. Pure (no I/O)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from kvferry.common.prefixes.prompt_keys import pack_tokens
from kvferry.types import BlockId, RequestId
from kvferry.workers.vllm.compat.requests import copy_tokens
from kvferry.workers.vllm.compat.types import KVCacheBlock, Request
from kvferry.workers.vllm.messages.params import Source
from kvferry.workers.vllm.metadata import digest_of


@dataclass(slots=True, eq=False)
class Prefill:
    """The prefill instance's state for handing off one request's KV.

    Attributes:
        name: The transfer ID.
        is_first: Whether this is the first of a request's ``n`` parallel samples. The others hand off no KV, and their responses
            refer to the first one's hand-off.
        attempt: The request's preemption count when its KV was last made available to decode instances. After another preemption,
            that must be done again.
        blocks: The blocks to hand off in each KV cache group, once the prefill has reached its last step.
        held: Blocks that vLLM has freed because they left a sliding window. The connector keeps them allocated until the hand-off
            ends.
        num_outputs: If the request resumes an interrupted response, the number of already generated tokens that end its prompt.
        uncomputed: Tokens removed from the end of the prompt because the decode instance does not load their KV. They are still
            included in the hash by which both instances check that they have the same prompt.
    """

    name: RequestId
    is_first: bool = True
    attempt: int | None = None
    blocks: tuple[tuple[BlockId, ...], ...] = ()
    held: Sequence[KVCacheBlock] = ()
    num_outputs: int = 0
    uncomputed: Sequence[int] = ()


class Wait(NamedTuple):
    """What a waiting request requires of the scheduling of all others.

    Attributes:
        needs_state: No hand-off will supply its recurrent state. vLLM must then not count a hybrid model's cached attention
            blocks as a hit unless it also has the matching state.
        is_recomputing: Its KV load has failed, and it waits for blocks to recompute its prompt. Other waiting requests are
            postponed meanwhile, because one that got ahead could wait forever for the blocks that vLLM has reserved for this one.
        num_reserved_blocks: The blocks that must stay free so that it can start running once it has loaded its KV.
    """

    needs_state: bool = False
    is_recomputing: bool = False
    num_reserved_blocks: int = 0


@dataclass(slots=True, eq=False)
class Record:
    """The connector's state for one request, from its arrival until it has finished and its KV hand-off has ended.

    Attributes:
        source: The prefill instance that has the request's KV. It is cleared once that KV is requested or declined.
        first_sample: With ``n`` above 1, the sibling request that loads the prompt's KV into the prefix cache for this one.
        is_admitted: False while the request waits for the ranks to check whether their weights have changed.
        is_stale: Whether the request has held KV from before a weight update.
        has_failed_load: Whether its KV load has just failed. It then skips one step, so that waiting requests that already hold
            blocks can start first.
        early_source: Its source, if it was sent before its prefill had finished, until it has declined that KV again.
        is_preempted: Whether a pause has ended its hand-off.
        is_counted: Whether this instance or the prefill instance has counted the prompt in the metric of where KV came from.
        num_cached: The tokens that vLLM's prefix cache had when vLLM last asked the connector how many more it can load.
        num_earlier_outputs: The number of output tokens that it had when vLLM last allocated its blocks.
        num_restored: The number of output tokens with which it arrived, if it resumes an interrupted stream.
        token_digest: The latest hash of the prompt's leading tokens, as (number of tokens, hash).
        num_final: How many tokens to keep after the current KV load, or None for all. With speculative decoding, the last few are
            recomputed, because their draft KV depends on later tokens that the prefill instance could only guess.
        wait: Only :meth:`RecordTable.set_wait` changes it.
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
    num_earlier_outputs: int = 0
    num_restored: int = 0
    is_counted: bool = False
    token_digest: tuple[int, bytes] | None = None
    num_final: int | None = None
    wait: Wait = field(default_factory=Wait)
    early_source: Source | None = None
    is_preempted: bool = False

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


class RecordTable:
    """The records of an engine's requests, with the indexes that spare each step a scan. Only its own methods change them.

    Attributes:
        unfinished: The records by request ID.
        kept: Those of finished prefills, whose blocks vLLM keeps allocated until their hand-offs have ended.
        prefills: The unfinished requests whose KV a decode instance will fetch, as (transfer ID, request) by request ID.
    """

    def __init__(self) -> None:
        self.unfinished: dict[RequestId, Record] = {}
        self.kept: dict[RequestId, Record] = {}
        self.prefills: dict[RequestId, tuple[RequestId, Request]] = {}
        self._just_finished: set[RequestId] = set()
        self._waits = Counter[Wait]()  # Few values occur, however many requests wait.

    @property
    def needs_states(self) -> bool:
        return any(wait.needs_state for wait in self._waits)

    @property
    def has_recomputing(self) -> bool:
        return any(wait.is_recomputing for wait in self._waits)

    def count_reserved_blocks(self) -> int:
        return max((wait.num_reserved_blocks for wait in self._waits), default=0)

    def reuses_id(self, record: Record) -> bool:
        """Return whether a request with the same ID has finished since the last step.

        The next step tells the ranks so, and they would apply that to the transfers of the new request too.
        """
        return record.id in self._just_finished

    def add(self, record: Record) -> None:
        self.unfinished[record.id] = record
        self._waits[record.wait] += 1
        if record.prefill is not None and record.prefill.is_first:
            self.prefills[record.id] = record.prefill.name, record.request

    def set_wait(self, record: Record, wait: Wait) -> None:
        self._forget_wait(record)
        record.wait = wait
        self._waits[wait] += 1

    def finish(self, req_id: RequestId) -> Record:
        """Return the record of a request that has ended. It stays until :meth:`release` if its blocks are offered."""
        record = self.unfinished.pop(req_id)
        self.prefills.pop(req_id, None)
        self._just_finished.add(req_id)
        self._forget_wait(record)
        if record.is_offered:
            self.kept[req_id] = record
        return record

    def release(self, req_id: RequestId) -> Record | None:
        return self.kept.pop(req_id, None)

    def note_step(self) -> None:
        self._just_finished.clear()

    def _forget_wait(self, record: Record) -> None:
        self._waits[record.wait] -= 1
        if not self._waits[record.wait]:
            del self._waits[record.wait]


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
