"""The connector's scheduler side, which decides what KV each request receives, offers and stores."""

from __future__ import annotations

import logging
import time
import uuid
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from itertools import chain
from typing import Any, NamedTuple

from kvferry.digest import Field, with_field
from kvferry.errors import InvalidRequestError
from kvferry.keys import Namespace
from kvferry.types import BlockId, RequestId
from kvferry.workers.vllm.compat.requests import (
    can_hold_back,
    get_adapter,
    get_first_sample_id,
    has_plain_prompt,
    has_succeeded,
    is_loading,
    may_reuse_kv,
    rehash_blocks,
    truncate_prompt,
)
from kvferry.workers.vllm.compat.runtime import watch_prefix_cache_resets
from kvferry.workers.vllm.compat.types import BlockPool, KVCacheBlock, KVCacheBlocks, Request, Step
from kvferry.workers.vllm.groups import Groups, order_blocks
from kvferry.workers.vllm.identity.inputs import AdapterFiles, MediaHasher
from kvferry.workers.vllm.identity.weights import EngineWeights, WeightIdentity, WeightReport
from kvferry.workers.vllm.legacy.shards import HeadShards
from kvferry.workers.vllm.legacy.split_scheduler import SplitPoints, choose_split_point
from kvferry.workers.vllm.metadata import Load, Prompt, SidecarStatus, StepPlan, digest_of
from kvferry.workers.vllm.params import Renewals, Source, build_response_params, get_transfer_id, source_of
from kvferry.workers.vllm.store.scheduler import StoreScheduler
from kvferry.workers.vllm.topology import Topology

__all__ = ["SchedulerSide"]

log = logging.getLogger(__name__)


class _Response(NamedTuple):
    """The ``kv_transfer_params`` of a prefill response that vLLM has not sent yet, and what they are built from."""

    params: dict[str, Any]
    source: Source
    blocks: list[int]


class SchedulerSide:
    """The connector's state in vLLM's scheduler.

    Args:
        engine: This engine's ID.
        parts: The head shards of rank 0.
        step_tokens: Maximum number of tokens per step.
        has_store: Whether a separate store daemon is configured. A sidecar's own store is reported by the ranks.
        has_events: Whether KV events are enabled.
        can_wait: Whether a step can wait for individual layers, as split prefill requires.
        hands_off: False if ``kv_transfer_params`` belong to another connector.
        lease_seconds: How long prefill instances keep KV unless its lease is renewed.
        can_resume: Whether the model can continue a prompt from the KV of its beginning.
    """

    def __init__(
        self,
        engine: str,
        parts: HeadShards,
        groups: Groups,
        step_tokens: int,
        *,
        has_store: bool = False,
        has_events: bool = False,
        can_wait: bool = True,
        media: MediaHasher | None = None,
        adapters: AdapterFiles | None = None,
        topology: Topology | None = None,
        hands_off: bool = True,
        lease_seconds: float = 60.0,
        can_resume: bool = True,
    ) -> None:
        self._topology = topology = topology or Topology(tp_size=parts.ranks)
        self.weights = EngineWeights()
        self._media = media or MediaHasher()
        self._stale: set[RequestId] = set()  # requests that hold KV from before a weight update
        self._deferred: dict[RequestId, Request] = {}  # new requests that wait for a check of the weights
        self._num_unidentified = 0
        self._sidecars: dict[int, SidecarStatus] = {}  # by rank
        self._responses: dict[RequestId, _Response] = {}  # of the prefills that the last step finished
        self.store: StoreScheduler
        self._adapters = adapters or AdapterFiles()
        self._renewals = Renewals(lease_seconds)
        self._hands_off = hands_off
        self._can_resume = can_resume
        self._has_events = has_events
        self.splits = SplitPoints()
        self._step_tokens = step_tokens
        is_single_rank = topology.num_ranks == parts.own == 1 and not topology.shares_server
        self._may_share = can_wait and not has_store and is_single_rank and groups.has_all_tokens
        self._cut: set[RequestId] = set()  # requests whose suffix the decode instance computes
        self._planned: dict[RequestId, tuple[int, bool]] = {}  # cached tokens, and whether the load overlaps a step
        self._present: dict[RequestId, Request] = {}  # all unfinished requests
        self._failed_loads: set[RequestId] = set()  # requests whose load failed, to be skipped once
        self._unverified: tuple[BlockId, ...] = ()  # blocks that depend on the last split prefill's prefix
        self._has_store = has_store
        self._groups = groups
        self._engine = engine
        self._shards = parts
        self.prefills: dict[RequestId, tuple[RequestId, Request]] = {}  # requests to hand off, with their transfer IDs
        # With n above 1, only the first sample of a prompt is handed off.
        self._transfer_ids: dict[RequestId, RequestId] = {}  # kept until the offer ends, because other samples may arrive late
        self._other_samples: dict[RequestId, RequestId] = {}  # prefills, with the first sample's transfer ID
        self._followers: dict[RequestId, RequestId] = {}  # decode requests, with the first sample that they wait for
        self._offered: dict[RequestId, tuple[tuple[BlockId, ...], ...]] = {}  # the blocks on offer
        self._started: dict[RequestId, int] = {}  # the number of preemptions before each prefill's latest first step
        self._pool: BlockPool
        self._held: dict[RequestId, list[KVCacheBlock]] = {}  # extra references while a peer may read
        self._loads: list[Load] = []
        self._unwanted: list[RequestId] = []
        self._declined: list[Source] = []

    @property
    def num_requests(self) -> int:
        """The number of unfinished requests in the engine."""
        return len(self._present)

    def bind_pool(self, pool: BlockPool) -> None:
        """Bind vLLM's block pool."""
        self._pool = pool
        self.store = StoreScheduler(
            self._groups, pool, self._topology.num_ranks, self._media, self._adapters, has_events=self._has_events
        )
        watch_prefix_cache_resets(pool, self._reset_prefix_cache)

    def add_request(self, request: Request) -> None:
        """Register a new request."""
        req_id = RequestId(request.request_id)
        first = RequestId(get_first_sample_id(request))  # With data parallelism it may be on another engine.
        if first in self._present and self._source(request) is not None:
            request.kv_transfer_params = request.kv_transfer_params | {"do_remote_prefill": False}  # Samples may share the dict.
            self._followers[req_id] = first
        self._present[req_id] = request
        if (source := self._source(request)) is not None:
            self._renewals.add(req_id, source, time.monotonic())
        # Under HiSparse the KV reaches its transferable blocks only some time after it has been computed.
        can_offer = self._hands_off and all(group.is_transferred for group in self._groups.members)
        name = get_transfer_id(request.kv_transfer_params, req_id) if can_offer else None
        # A request that keeps decoding could be preempted, and its blocks reused while a peer reads them.
        if name is not None and request.max_tokens == 1 and can_hold_back(request, self._groups.num_held_back):
            if first in self._transfer_ids:
                self._other_samples[req_id] = self._transfer_ids[first]
            else:
                self._transfer_ids[req_id] = name
                self.prefills[req_id] = name, request
            if self._groups.num_held_back:
                truncate_prompt(request, request.num_prompt_tokens - self._groups.num_held_back)
        if self.weights.is_checking:
            self._deferred[req_id] = request
        else:
            self._admit(req_id, request)

    def update_weights(self, reports: Iterable[WeightReport]) -> None:
        """Take in what ranks report of their weights, at start or after a step."""
        if self.weights.update(reports):
            _log_identity(self.weights.identity)
            self._isolate_stale_kv()
        if not self.weights.is_checking:
            deferred, self._deferred = self._deferred, {}
            for req_id, request in deferred.items():
                self._admit(req_id, request)

    def update_sidecars(self, statuses: Mapping[int, SidecarStatus]) -> None:
        """Apply the ranks' reports after their sidecars appeared, disappeared or changed address."""
        self._sidecars.update(statuses)
        self.store.update_ranks({rank: status.store for rank, status in statuses.items()})
        if all(status.has_store for status in self._sidecars.values()):
            self._has_store, self._may_share = True, False  # A split prefill's suffix would be missing from the store.
        # vLLM finishes a step's requests before it delivers that step's reports, but sends the responses afterwards.
        for response in self._responses.values():
            self._fill_params(response)

    def take_num_unidentified(self) -> int:
        """Return how many requests since the last call could not share KV because the weights are unknown."""
        count, self._num_unidentified = self._num_unidentified, 0
        return count

    def count_external_tokens(self, request: Request, computed: int) -> tuple[int | None, bool]:
        """Return the number of external tokens after ``computed`` (None if pending), and whether they load asynchronously."""
        req_id, source = RequestId(request.request_id), self._source(request)
        if self.weights.is_checking or self._awaits_first_sample(req_id):
            return None, False
        if req_id in self._failed_loads:
            self._failed_loads.remove(req_id)
            return None, False
        if source is None:
            self._split_prompt(req_id, request, computed)
            stored = self.store.count_stored(request, computed)
            stored = stored and stored * may_reuse_kv(request)  # The store still learns which blocks it lacks.
            return stored, bool(stored)
        is_usable = self._can_resume and may_reuse_kv(request) and can_hold_back(request, self._groups.num_held_back)
        if self._weight_salt(req_id) is None or not is_usable:
            return 0, False
        split_point = self.splits.tokens(req_id, source)
        if split_point is None:
            return None, False
        whole = self._groups.tokens(request.num_prompt_tokens)
        end = min(split_point or whole, whole)
        tokens = max(0, end - computed)
        # Waiting inside a step blocks all other requests, and could deadlock two engines that prefill for each other.
        is_alone = self._present.keys() == {req_id} and self._may_share
        # Transfers write whole blocks, so an unaligned prefix would overwrite the step's output.
        in_step = is_alone and 0 < tokens < whole - computed and end % self._groups.block_tokens == 0
        self._planned[req_id] = computed, in_step
        return tokens, bool(tokens) and not in_step

    def plan_load(self, request: Request, blocks: KVCacheBlocks, tokens: int) -> None:
        """Plan the load of ``tokens`` external tokens into the request's newly allocated ``blocks``."""
        source = self._source(request)
        if source is None:
            if tokens:
                self.store.read(request, tokens, blocks.get_block_ids())
            return
        req_id = RequestId(request.request_id)
        request.kv_transfer_params["do_remote_prefill"] = False  # After a preemption the prompt is recomputed locally.
        self.splits.ended(req_id)
        if not tokens:
            self.stop_renewing([req_id])
            self._declined.append(source)
            return
        start, in_step = self._planned.pop(req_id)
        end = start + tokens  # If vLLM takes fewer tokens than were offered, the digests differ and the prompt is recomputed.
        is_whole = end == self._groups.tokens(request.num_prompt_tokens)
        transferred = request.num_prompt_tokens if is_whole else end
        num_missing = self._groups.count_missing(transferred, start)
        load = order_blocks(self._groups.blocks(blocks.get_block_ids(), transferred), num_missing)
        digest = self._digest(request, transferred - self._groups.num_held_back)
        num_cached = load.there * self._groups.block_tokens
        adapter, ends = get_adapter(request), self._groups.find_ends(transferred)
        self._loads.append(Load(req_id, source, load.blocks, num_cached, digest, in_step, adapter, num_missing, ends))
        if in_step:
            self.stop_renewing([req_id])
            self._unverified = tuple(map(BlockId, blocks.get_block_ids()[0][load.there :]))

    def list_loaded_groups(self, request: Request) -> tuple[int, ...]:
        """Return the groups that a request's load fills. Only a hand-off includes rings and replayed windows."""
        if self.store.was_asked(RequestId(request.request_id)):
            return self.store.chains.stored
        return tuple(number for number, group in enumerate(self._groups.members) if group.is_transferred)

    def stop_renewing(self, requests: Iterable[str]) -> None:
        """Stop renewing the leases of requests that no longer wait for remote KV."""
        for req_id in map(RequestId, requests):
            self._renewals.discard(req_id)

    def defer_failed_loads(self, requests: Iterable[str]) -> None:
        """Make requests whose loads failed yield their place in the queue once.

        vLLM schedules them first. With sliding windows, recomputing can need more blocks than receiving, so they could deadlock
        with waiting requests that hold the rest.
        """
        self._failed_loads.update(filter(self._present.__contains__, map(RequestId, requests)))  # Some may have been aborted.

    def evict_failed_split(self) -> None:
        """Evict the blocks of a failed split prefill, which vLLM has already put into its prefix cache."""
        self._pool.evict_blocks(set(self._unverified))

    def build_plan(self, step: Step) -> StepPlan:
        """Return the ranks' work for this step."""
        self._unwanted += [req_id for req_id, response in self._responses.items() if not response.params["do_remote_prefill"]]
        self._responses.clear()
        prompts, started = [], []
        for req_id, (name, request) in self.prefills.items():
            first, count = request.num_computed_tokens, step.num_scheduled_tokens.get(req_id, 0)
            # After a preemption this offers the prompt again, with its new blocks.
            if first < request.num_prompt_tokens <= first + count:
                prompts.append(self._describe(name, request, step.kv_connector_block_state.get_block_ids(req_id)))
                self._offered[req_id] = prompts[-1].blocks
            elif count and first < request.num_prompt_tokens and self._started.get(req_id) != request.num_preemptions:
                started.append(self._describe(name, request, None))
                self._started[req_id] = request.num_preemptions
        stored = self.store.build_plan(step, self._present)
        transfers = tuple(prompts), tuple(self._loads), tuple(self._unwanted), tuple(self._declined)
        self._loads, self._unwanted, self._declined = [], [], []
        renewed = self._renewals.take_due(time.monotonic())
        return StepPlan(*transfers, stored, self.splits.take_asked(), renewed=renewed, started=tuple(started))

    def finish_request(self, request: Request, blocks: tuple[list[int], ...]) -> tuple[bool, dict[str, Any] | None]:
        """Finish a request. Return whether vLLM must keep its blocks for a hand-off, and its ``kv_transfer_params``."""
        source = self._source(request)
        if source is not None:  # The request was aborted before allocation.
            self._declined.append(source)
        req_id = RequestId(request.request_id)
        self.store.finish_request(request, blocks, self._weight_salt(req_id) if has_succeeded(request) else None)
        self._renewals.discard(req_id)
        self._present.pop(req_id, None)
        self._deferred.pop(req_id, None)
        self._stale.discard(req_id)
        self.splits.ended(req_id)
        self._planned.pop(req_id, None)
        self._failed_loads.discard(req_id)
        is_cut = req_id in self._cut
        self._cut.discard(req_id)
        name, _ = self.prefills.pop(req_id, (req_id, None))
        self._started.pop(req_id, None)
        self._followers.pop(req_id, None)
        is_offered = req_id in self._offered
        if is_offered:
            self._hold(req_id, self._offered.pop(req_id), blocks)
            if not has_succeeded(request):
                self._unwanted.append(req_id)
                return True, None
        elif req_id in self._other_samples:  # The response has the params of whichever sample finishes last.
            name, blocks = self._other_samples.pop(req_id), ([],)
        else:
            self._transfer_ids.pop(req_id, None)
            return False, None
        tokens = request.num_prompt_tokens if is_cut else 0
        source = Source(self._engine, (), name, tokens=tokens, may_share=self._may_share)
        source = replace(source, pp_size=self._topology.pp_size * self._topology.pcp_size, dp_rank=self._topology.dp_rank)
        response = self._responses[req_id] = _Response({}, source, blocks[0])
        self._fill_params(response)
        return is_offered, response.params

    def release_sent(self, requests: Iterable[str]) -> None:
        """Drop the extra block references of requests whose hand-offs have ended."""
        for req_id in map(RequestId, requests):
            self._transfer_ids.pop(req_id, None)
            if req_id in self._held:
                self._pool.free_blocks(self._held.pop(req_id))

    def _awaits_first_sample(self, req_id: RequestId) -> bool:
        """Return whether the first sample has yet to put the prompt into vLLM's prefix cache, where this one will find it."""
        first = self._present.get(self._followers[req_id]) if req_id in self._followers else None
        return first is not None and not first.num_output_tokens

    def _describe(self, name: RequestId, request: Request, tables: tuple[list[int], ...] | None) -> Prompt:
        """Return the prompt that a prefill offers. Its block ``tables`` are known in its last step."""
        req_id, groups, length = RequestId(request.request_id), self._groups, request.num_prompt_tokens
        whole = length + groups.num_held_back
        return Prompt(
            req_id,
            name,
            () if tables is None else groups.blocks(tables, whole),
            self._digest(request, length),
            length if req_id in self._cut else 0,
            get_adapter(request),
            groups.has_all_tokens,
            Namespace(request.cache_salt or ""),
            length,
            groups.find_ends(whole),
            groups.count_blocks(whole) if tables is None else (),
        )

    def _fill_params(self, response: _Response) -> None:
        """Write the ranks' current addresses into a response. If one has none, tell the decode instance to recompute."""
        addresses = tuple(self._sidecars[rank].address for rank in sorted(self._sidecars))
        if len(addresses) == self._topology.num_ranks and all(addresses):
            source = replace(response.source, addresses=addresses, sharding=self._sidecars[0].sharding)
            response.params.update(build_response_params(source, response.blocks))
        else:
            response.params.clear()
            response.params.update(do_remote_prefill=False, do_remote_decode=False)

    def _admit(self, req_id: RequestId, request: Request) -> None:
        """Start the store lookup for a new request, under the weights that will compute it."""
        weights = self._weight_salt(req_id)
        if weights is None:
            self._num_unidentified += 1
        elif not (request.kv_transfer_params or {}).get("do_remote_prefill"):
            self.store.add_request(request, weights)

    def _weight_salt(self, req_id: RequestId) -> str | None:
        return None if req_id in self._stale else self.weights.identity.salt

    def _digest(self, request: Request, num_tokens: int) -> bytes:
        """Return the hand-off digest for the first ``num_tokens`` of the prompt. The worker adds the adapter."""
        digest = digest_of(request.prompt_token_ids and request.prompt_token_ids[:num_tokens])
        digest = with_field(digest, Field.WEIGHTS, self._weight_salt(RequestId(request.request_id)))
        return with_field(digest, Field.MEDIA, self._media.identify(request))

    def _reset_prefix_cache(self, reset: Callable[[], bool]) -> bool:
        """Operators reset the prefix cache around a weight update, including one that the workers could not observe."""
        self.weights.request_check()
        self.store.release_blocks()
        if is_cleared := reset():  # vLLM publishes AllBlocksCleared, which subscribers apply to the store's blocks too.
            self.store.forget_events()
        return is_cleared

    def _isolate_stale_kv(self) -> None:
        """Keep KV of the previous weights from being handed off or stored under the new identity, through vLLM's prefix cache."""
        self.store.reset()
        self._pool.evict_blocks({block.block_id for block in self._pool.blocks if block.block_hash is not None})
        for req_id, request in self._present.items():
            if request.num_computed_tokens or is_loading(request):
                self._stale.add(req_id)
                # Its later blocks build on stale ones. A salt of its own hides them from all other requests.
                request.cache_salt = uuid.uuid4().hex
                rehash_blocks(request)

    def _hold(self, req_id: RequestId, transferred: tuple[tuple[BlockId, ...], ...], blocks: tuple[list[int], ...]) -> None:
        """Take references on offered blocks that vLLM has just freed because they left the sliding window."""
        if not any(self._groups.windows):
            return
        left = set(chain.from_iterable(blocks))
        freed = [self._pool.blocks[block] for block in chain.from_iterable(transferred) if block not in left]
        if freed:
            self._pool.touch(freed)
            self._held[req_id] = freed

    def _source(self, request: Request) -> Source | None:
        """Return the source of a request's KV, or None if it has none or the source is unusable."""
        try:
            source = source_of(request.kv_transfer_params) if self._hands_off else None
        except InvalidRequestError as error:
            log.warning("recomputing the prompt of request %s: %s", request.request_id, error)
            request.kv_transfer_params["do_remote_prefill"] = False
            return None
        if source is None or not self._shards.is_cut or (source.pp_size == 1 and self._shards.fit(source.tp_size)):
            return source
        why = f"the prefill instance has {len(source.addresses)} ranks and this engine has {self._shards.ranks}"
        hint = "Remove max_tp_size from both, and forward kv_transfer_params unchanged."
        log.warning("recomputing the prompt of request %s: %s. %s", request.request_id, why, hint)
        request.kv_transfer_params["do_remote_prefill"] = False
        self._declined.append(source)
        return None

    def _split_prompt(self, req_id: RequestId, request: Request, computed: int) -> None:
        """Truncate a prefill request at its split point, if split prefill applies."""
        is_wanted = req_id in self.prefills and request.kv_transfer_params.pop("may_share", False)
        if not (is_wanted and self._may_share and has_plain_prompt(request)):
            return
        tokens = choose_split_point(request.num_prompt_tokens, computed, self._step_tokens, self._groups.block_tokens)
        if tokens < request.num_prompt_tokens:
            truncate_prompt(request, tokens)
            self._cut.add(req_id)


def _log_identity(identity: WeightIdentity) -> None:
    if identity.salt is None:
        log.warning(
            "hand-offs and the KV store are suspended and prompts are recomputed, because the weights cannot be identified: %s. "
            "Load a complete set of weights, or name them with weight_version or the worker RPC kvferry_set_weight_version.",
            identity.value,
        )
    else:
        log.info("weights identified by %s", identity)
