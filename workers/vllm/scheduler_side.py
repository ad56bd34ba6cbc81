"""The connector's scheduler side, which decides what KV each request receives, offers and stores."""

from __future__ import annotations

import logging
import time
import uuid
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from kvferry.common.protocol.digest import Field, with_field
from kvferry.common.protocol.features import OptionalFeature
from kvferry.common.protocol.trails import AFTER_SAMPLE
from kvferry.common.protocol.withdrawals import extend_weights
from kvferry.errors import InvalidRequestError
from kvferry.keys import Namespace
from kvferry.types import RequestId
from kvferry.workers.features import report_off, report_on
from kvferry.workers.vllm.compat.checksums import drop_checksums, lacks_checksums
from kvferry.workers.vllm.compat.requests import (
    can_hold_back,
    get_adapter,
    get_first_sample_id,
    get_sample_id,
    has_failed,
    is_loading,
    may_chain_block_copies,
    may_reuse_kv,
    rehash_blocks,
    unchain_block_copies,
)
from kvferry.workers.vllm.compat.speculation import rewind
from kvferry.workers.vllm.compat.types import BlockPool, KVCacheBlocks, Request, Step
from kvferry.workers.vllm.groups import Groups, order_blocks
from kvferry.workers.vllm.handoff.prefills import PrefillPlanner
from kvferry.workers.vllm.identity.encoder_cache import StaleEmbeddings
from kvferry.workers.vllm.identity.inputs import AdapterFiles, MediaHasher
from kvferry.workers.vllm.identity.weights import PENDING, EngineWeights, WeightIdentity, WeightReport
from kvferry.workers.vllm.messages.params import Renewals, Source, source_of
from kvferry.workers.vllm.messages.store import EMPTY_STORE_PLAN
from kvferry.workers.vllm.metadata import Load, SidecarStatus, StepPlan
from kvferry.workers.vllm.prompt_meter import PromptMeter
from kvferry.workers.vllm.records import Record, RecordTable, RequestView, Wait
from kvferry.workers.vllm.store.scheduler import StoreScheduler
from kvferry.workers.vllm.topology import Topology

log = logging.getLogger(__name__)


class SchedulerSide:
    """The connector's state in vLLM's scheduler.

    Args:
        engine: This engine's ID.
        step_tokens: Maximum number of tokens per step.
        has_events: Whether KV events are enabled.
        hands_off: Whether this connector transfers KV from prefill to decode. If not, it leaves ``kv_transfer_params`` to another
            connector.
        lease_seconds: How long prefill instances keep KV unless its lease is renewed.
        can_resume: Whether the model can compute the rest of a prompt from the loaded KV of a prefix.
        has_checksums: Whether vLLM computes and verifies checksums of hand-offs.
    """

    def __init__(
        self,
        engine: str,
        groups: Groups,
        step_tokens: int,
        *,
        has_events: bool = False,
        media: MediaHasher | None = None,
        adapters: AdapterFiles | None = None,
        topology: Topology | None = None,
        hands_off: bool = True,
        lease_seconds: float = 60.0,
        can_resume: bool = True,
        has_checksums: bool = False,
    ) -> None:
        self.weights = EngineWeights()
        self.stale_embeddings: StaleEmbeddings | None = None  # This is set if the model takes media and its weights can change.
        self.meter = PromptMeter()
        self.store: StoreScheduler
        self._pool: BlockPool
        self._engine = engine
        self._groups = groups
        self._step_tokens = step_tokens
        self._topology = topology = topology or Topology()
        self._media = media or MediaHasher()
        self._adapters = adapters or AdapterFiles()
        self._hands_off = hands_off
        self._can_resume = can_resume
        self._has_checksums = has_checksums
        self._has_events = has_events
        self._sidecars: dict[int, SidecarStatus] = {}  # The latest status of each rank's sidecar, such as its address, by rank.
        self._withdrawal_salt = ""
        self._num_unidentified = 0

        self._records = RecordTable()
        self.requests: Mapping[RequestId, Request] = RequestView(self._records.unfinished)
        self.prefills: Mapping[RequestId, tuple[RequestId, Request]] = self._records.prefills
        self._renewals = Renewals(lease_seconds)
        self._prefill_planner = PrefillPlanner(
            self._records, groups, topology, compute_digest=self._compute_digest, has_checksums=has_checksums
        )

        # The work to send to the ranks with the next step: KV to load, and remote prefills whose KV this engine does not need.
        self._loads: list[Load] = []
        self._declined: list[Source] = []
        self._preempted: list[RequestId] = []

    @property
    def num_requests(self) -> int:
        """The number of unfinished requests in the engine."""
        return len(self._records.unfinished)

    @property
    def has_handoffs(self) -> bool:
        """Whether this engine keeps KV for another instance, or another keeps KV for this one."""
        return bool(self._records.kept or self._renewals.requests or self._declined)

    @property
    def may_skip_states(self) -> bool:
        """Whether vLLM may count a hybrid model's cached attention blocks as a hit even if the recurrent state is missing.

        vLLM applies this flag to all requests, so it is true only while every new request will get its state from a prefill
        instance.

        Any other request may need a state from the KV store. The store is searched only beyond vLLM's own hit, so a longer hit
        could skip past the stored state.
        """
        return self._groups.lags_only_in_states and not self._records.needs_states

    def bind_pool(self, pool: BlockPool) -> None:
        """Finish the setup that needs vLLM's block pool, such as creating the KV store's scheduler."""
        self._pool = pool
        self._prefill_planner.bind_pool(pool)
        self._may_chain_copies = may_chain_block_copies(pool)
        self.store = StoreScheduler(
            self._groups,
            pool,
            self._topology.num_ranks,
            self._media,
            self._adapters,
            has_events=self._has_events,
            may_wait=not self._topology.is_lockstep,
            on_erase=self._drop_erased_kv,
        )

    def count_reserved_blocks(self) -> int:
        """Return how many blocks must stay free so that a waiting request can start running after its load."""
        return self._records.count_reserved_blocks()

    def add_request(self, request: Request, num_outputs: int = 0) -> None:
        """Register a new request.

        ``num_outputs`` is set for a prefill request that continues another instance's response, and counts the output tokens at
        the end of its prompt.
        """
        record = Record(
            RequestId(request.request_id), request, source=self._read_source(request), num_restored=request.num_output_tokens
        )
        # Leave decode requests out of the prompt metrics, because their prefill instance has counted them. remote_engine_id is
        # checked too, because another connector clears do_remote_prefill once it has the KV.
        record.is_counted = any(map((request.kv_transfer_params or {}).get, ("do_remote_prefill", "remote_engine_id")))
        # With ``n`` above 1, vLLM creates one request per sample. Only the first sample loads the prompt's KV, and the others
        # wait to find it in the prefix cache. With data parallelism, the first sample may run on another engine, whose cache is
        # of no use here. This sample is then treated as an independent request.
        first_id = RequestId(get_first_sample_id(request))
        # AFTER_SAMPLE is set when a request with ``n`` above 1 migrates here from another instance. Each sample then has its own
        # KV hand-off, but waits until the named sample has put their common prompt into the prefix cache, so that the prompt is
        # loaded only once.
        if type(index := (request.kv_transfer_params or {}).get(AFTER_SAMPLE)) is int:
            awaited = RequestId(get_sample_id(request, index))
            record.first_sample = awaited if awaited in self._records.unfinished else None
        elif record.source is not None and first_id in self._records.unfinished:
            # Replace the dict instead of editing it, because the samples of one request may share it.
            request.kv_transfer_params = request.kv_transfer_params | {"do_remote_prefill": False}
            record.source = None
            record.first_sample = first_id
        if record.source is not None:
            self._renewals.add(record.id, record.source, time.monotonic())
            # Drop the KV checksums of a decode request that was sent before its prefill finished, because the router may have
            # copied them from another prompt's response.
            if record.source.early:
                drop_checksums(request)
                record.early_source = record.source
        if self._hands_off:
            first_sample = self._records.unfinished.get(first_id) or self._records.kept.get(first_id)
            self._prefill_planner.add_request(record, first_sample, num_outputs)
        self._records.add(record)
        if not (request.kv_transfer_params or {}).get("do_remote_prefill"):
            self._records.set_wait(record, record.wait._replace(needs_state=True))
        if not self.weights.is_checking:
            self._admit(record)

    def update_weights(self, reports: Iterable[WeightReport]) -> None:
        """Record which model weights each rank reports having loaded, at start-up or after an engine step."""
        if self.weights.update(reports):
            _report_identity(self.weights.identity)
            self._isolate_stale_kv()
        if not self.weights.is_checking:
            for record in self._records.unfinished.values():
                if not record.is_admitted:
                    self._admit(record)

    def withdraw_kv(self, salt: str) -> None:
        """Keep all present KV from later requests, and share new KV only with engines that have the same ``salt``."""
        self._withdrawal_salt = salt
        self._isolate_stale_kv()

    def isolate_request(self, name: RequestId) -> None:
        """Make a request that has computed NaN share no more KV with others, in either direction."""
        _isolate(self._records.unfinished[name])

    def withhold_handoff(self, name: RequestId) -> None:
        """Make the response of a prefill that has computed NaN tell its decode instance to compute the prompt."""
        self._prefill_planner.withheld.add(name)

    def preempt_transfers(self) -> int:
        """Make the next step end all transfers that depend on another process. Return the number of hand-offs that this ends.

        Their prompts are recomputed by their decode instances.
        """
        self.store.preempt()
        incoming = map(self._records.unfinished.__getitem__, self._renewals.requests)
        records = [each for each in (*self._records.kept.values(), *incoming) if not each.is_preempted]
        for record in records:
            record.is_preempted = True
            if record.id in self._records.kept:
                self._prefill_planner.withdraw(record)
            elif record.source is None:
                self._preempted.append(record.id)
            else:
                self._decline(record, record.source)
                self._records.set_wait(record, record.wait._replace(needs_state=True))
        return len(records)

    def rename_engine(self, engine: str) -> None:
        """Use the ID that vLLM gives each engine that it restores from a process snapshot."""
        self._engine = engine

    def update_sidecars(self, statuses: Mapping[int, SidecarStatus]) -> None:
        """Apply the ranks' reports after their sidecars appeared, disappeared or changed address."""
        self._sidecars.update(statuses)
        self.store.update_ranks({rank: status.store for rank, status in statuses.items()})
        self._prefill_planner.update_sidecars(self._sidecars)

    def take_num_unidentified(self) -> int:
        """Return and reset the count of requests that could not share KV because the engine's weights could not be identified."""
        count = self._num_unidentified
        self._num_unidentified = 0
        return count

    def count_external_tokens(self, request: Request, computed: int) -> tuple[int | None, bool]:
        """Return the number of external tokens after ``computed`` (None if pending), and whether they load asynchronously."""
        record = self._records.unfinished[request.request_id]
        if self.weights.is_checking or self._records.reuses_id(record) or self._awaits_first_sample(record):
            return None, False
        if record.has_failed_load:
            record.has_failed_load = False
            return None, False
        if self._records.has_recomputing and not record.wait.is_recomputing:
            return None, False
        if record.source is None:
            if self._prefill_planner.shorten_later_sample(record, computed):
                return None, False
            record.num_cached = computed
            stored = self.store.count_stored(request, computed)
            # Report no hit for a request that may not reuse KV. Its store lookup still runs, so that its missing blocks get
            # stored.
            stored = stored and stored * may_reuse_kv(request)
            return stored, bool(stored)
        # Count the prompt tokens that this decode instance must compute itself. For some models, such as recurrent ones, the
        # sender of the KV leaves out the sequence's last num_held_back tokens. In a resumed request the sequence ends with output
        # tokens, so fewer prompt tokens are left out.
        num_cut = max(0, self._groups.num_held_back - record.source.num_outputs)
        is_usable = self._can_resume and may_reuse_kv(request) and can_hold_back(request, num_cut)
        if self._get_weight_salt(record) is None or not is_usable or record.source.num_outputs > request.num_output_tokens:
            return 0, False
        end = self._groups.tokens(request.num_prompt_tokens + record.source.num_outputs)
        tokens = max(0, end - computed)
        if 0 < tokens <= self._groups.count_provisional():
            return 0, False
        # Keep a hybrid model from running without its recurrent state. vLLM may have accepted a local prefix cache hit that lacks
        # the state, expecting the hand-off to supply it. But vLLM skips the hand-off if a cached partial block covers the few
        # remaining tokens. So postpone the request, and make its next cache lookup require the state.
        if self.may_skip_states and tokens <= self._count_partial_hit():
            self._records.set_wait(record, record.wait._replace(needs_state=True))
            return None, False
        record.num_cached = computed
        return tokens, bool(tokens)

    def plan_load(self, request: Request, blocks: KVCacheBlocks, tokens: int) -> None:
        """Plan the load of ``tokens`` external tokens into the request's newly allocated ``blocks``."""
        record = self._records.unfinished[request.request_id]
        record.num_earlier_outputs = request.num_output_tokens
        # The prefill may have been queued during a weight update, in which its sidecar forgets that the KV was declined.
        if record.early_source is not None and (record.wait.is_recomputing or record.is_preempted):
            self._declined.append(record.early_source)
            record.early_source = None
        num_reserved = 0
        if tokens:
            num_left = request.num_tokens - record.num_cached - tokens
            num_reserved = self._groups.count_window_blocks(min(num_left, self._step_tokens))
            # The hand-off can include the first output token, whose KV may not fit into the prompt's last block. Reserve one more
            # block in each KV cache group for it.
            if self._groups.transfers_last_token:
                num_reserved += len(self._groups.members)
        self._records.set_wait(record, Wait(num_reserved_blocks=num_reserved))
        # The prefill instance's KV is requested only once. After a preemption, the prompt is recomputed locally.
        source = record.source
        if source is None:
            # Another connector in a MultiConnector may have shortened the prompt after kvferry looked it up in the KV store. If
            # so, look it up again.
            self.store.follow_prompt(request)
            if not record.is_counted:
                stored = self.store.split_by_tier(record.id, tokens) if tokens else ()
                record.is_counted = True
                self.meter.count_prompt(request.num_prompt_tokens, record.num_cached, stored)
            if tokens:
                self.store.read(request, tokens, blocks.get_block_ids())
            return
        if not tokens:
            self._decline(record, source)
            return
        self._forget_source(record)
        start = record.num_cached
        # If vLLM loads fewer tokens than the connector reported as available, the hand-off fails safely. The two instances then
        # hash different numbers of prompt tokens, so the prefill instance refuses the transfer and vLLM recomputes the prompt.
        end = start + tokens
        length = request.num_prompt_tokens + source.num_outputs
        transferred = length if end == self._groups.tokens(length) else end
        num_missing = self._groups.count_missing(transferred, start)
        load = order_blocks(self._groups.blocks(blocks.get_block_ids(), transferred), num_missing)
        digest = self._compute_digest(record, transferred - self._groups.num_held_back)
        num_cached = load.there * self._groups.block_tokens
        adapter = get_adapter(request)
        ends = self._groups.find_ends(transferred)
        planned = Load(
            request=record.id,
            source=source,
            blocks=load.blocks,
            cached_tokens=num_cached,
            digest=digest,
            adapter=adapter,
            num_missing=num_missing,
            ends=ends,
            block_tokens=tuple(group.block_tokens if group.has_all_tokens else 0 for group in self._groups.members),
            needs_checksums=self._has_checksums and lacks_checksums(request),
            namespace=Namespace(request.cache_salt or ""),
            num_tokens=tokens,
        )
        self._loads.append(planned)
        if num_provisional := self._groups.count_provisional():
            record.num_final = end - num_provisional

    def list_loaded_groups(self, request: Request) -> tuple[int, ...]:
        """Return the indices of the KV cache groups into which the connector loads KV for ``request``.

        A load from the KV store can fill fewer groups than a hand-off. Like vLLM's prefix cache, it skips per-request circular
        buffers and those sliding windows that vLLM recomputes after a hit.
        """
        if self.store.was_asked(RequestId(request.request_id)):
            return self.store.chains.stored
        return tuple(number for number, group in enumerate(self._groups.members) if group.is_transferred)

    def split_by_source(self, request: Request, num_tokens: int) -> Sequence[int]:
        """Return how many of a load's tokens come from host memory, disk, other instances and object storage."""
        name = RequestId(request.request_id)
        return self.store.split_by_tier(name, num_tokens) if self.store.was_asked(name) else (0, 0, num_tokens, 0)

    def stop_renewing(self, requests: Iterable[str]) -> None:
        """Stop asking prefill instances to keep the KV of these requests, whose loads have ended."""
        for req_id in map(RequestId, requests):
            self._renewals.discard(req_id)

    def drop_provisional(self, requests: Iterable[str]) -> None:
        """Make vLLM recompute the last few loaded tokens of ``requests``, if their speculative draft model's KV may be wrong.

        The draft model's KV for those tokens depends on the tokens after them, which the prefill instance could only guess.
        """
        for req_id in map(RequestId, requests):
            record = self._records.unfinished.get(req_id)
            if record is not None and record.num_final is not None:
                rewind(record.request, record.num_final)
                record.num_final = None

    def count_unfinished(self, requests: Iterable[str]) -> int:
        """Return how many of the requests have neither finished nor been aborted."""
        return sum(request in self._records.unfinished for request in requests)

    def defer_failed_loads(self, requests: Iterable[str]) -> None:
        """Order the ``requests`` whose KV loads have failed behind waiting requests that hold blocks, but ahead of new ones.

        By default, vLLM would schedule a failed request first. With sliding windows, recomputing a prompt can need more blocks
        than loading it, so the request could wait forever for blocks that the requests behind it hold. The connector therefore
        postpones it for one step, in which those requests can start.

        New requests are postponed until the failed one has its blocks. If one overtook it, that one could wait forever at the
        head of the queue for the blocks that vLLM reserves for the recomputation.
        """
        for req_id in map(RequestId, requests):
            # A request that was aborted while its KV was loading is no longer tracked, and needs no recomputation.
            if (record := self._records.unfinished.get(req_id)) is not None:
                record.has_failed_load = True
                self._records.set_wait(record, record.wait._replace(is_recomputing=True))

    def build_plan(self, step: Step) -> StepPlan:
        """Return the ranks' work for this step."""
        if self._may_chain_copies:
            unchain_block_copies(step)
        plan = self._prefill_planner.build_plan(step)
        stored = self.store.build_plan(step, self.requests)
        self._records.note_step()
        renewed = self._renewals.take_due(time.monotonic())
        if not (self._loads or self._declined or self._preempted or renewed) and stored is EMPTY_STORE_PLAN:
            return plan
        plan = replace(
            plan,
            loads=tuple(self._loads),
            declined=tuple(self._declined),
            preempted=tuple(self._preempted),
            stored=stored,
            renewed=renewed,
        )
        self._loads = []
        self._declined = []
        self._preempted = []
        return plan

    def finish_request(self, request: Request, blocks: tuple[list[int], ...]) -> tuple[bool, dict[str, Any] | None]:
        """Finish a request. Return whether vLLM must keep its blocks for a hand-off, and its ``kv_transfer_params``."""
        record = self._records.finish(request.request_id)
        self._renewals.discard(record.id)
        if record.source is not None:
            # The request was aborted before its load was planned, so tell the prefill instance to free its KV.
            self._declined.append(record.source)
        # Store the output's KV for aborted requests too, because the API server aborts a request when it finds a stop string.
        stores_response = record.holds_response and not has_failed(request)
        self.store.finish_request(request, blocks, self._get_weight_salt(record) if stores_response else None)
        return self._prefill_planner.finish_request(record, blocks, engine=self._engine)

    def release_sent(self, requests: Iterable[str]) -> None:
        """Forget the requests whose hand-offs have ended, and release the blocks that the connector kept allocated for them."""
        self._prefill_planner.release_sent(requests)

    def reset_prefix_cache(self, reset: Callable[[], bool]) -> bool:
        """Reset vLLM's prefix cache, and have the ranks check whether their weights have changed.

        Operators reset the cache around a weight update, so this catches updates that bypass the workers' hooks.
        """
        self.weights.request_check()
        self.store.release_blocks()
        # A reset publishes AllBlocksCleared, on which KV event subscribers also forget the blocks that are still in the KV store.
        # Mark those blocks as unpublished, so that each gets a new event when a request finds it.
        if is_cleared := reset():
            self.store.forget_events()
        return is_cleared

    def _decline(self, record: Record, source: Source) -> None:
        """Tell a request's prefill instance to free its KV. The request goes on without it."""
        self._forget_source(record)
        self._renewals.discard(record.id)
        self._declined.append(source)

    def _forget_source(self, record: Record) -> None:
        record.source = None
        record.request.kv_transfer_params["do_remote_prefill"] = False

    def _count_partial_hit(self) -> int:
        """Return by how many tokens vLLM's prefix cache hit can exceed the length that it tells the connector.

        vLLM reports only whole blocks, but can also hit on part of a block if it hashes in units smaller than a block.
        """
        return max(0, max(group.block_tokens for group in self._groups.members) - int(self._pool.hash_block_size))

    def _awaits_first_sample(self, record: Record) -> bool:
        """Return whether this sample of a request with ``n`` > 1 must still wait for the request's first sample.

        Only the first sample loads the prompt's KV. The others then find it in vLLM's prefix cache.
        """
        first = None if record.first_sample is None else self._records.unfinished.get(record.first_sample)
        # The shared prompt is in the prefix cache once the first sample has finished loading KV and has output a token. The token
        # alone does not prove it, because one that the prefill instance sampled can be output earlier.
        return first is not None and (is_loading(first.request) or first.request.num_output_tokens <= first.num_restored)

    def _admit(self, record: Record) -> None:
        """Start looking up a new request's prompt in the KV store. Only KV computed with the current model weights can match."""
        if not self._avoid_stale_embeddings(record):
            _isolate(record)
        weights = self._get_weight_salt(record)
        record.is_admitted = True
        if weights is None:
            self._num_unidentified += 1
        elif not (record.request.kv_transfer_params or {}).get("do_remote_prefill"):
            self.store.add_request(record.request, weights)
            # Hash the prompt for its hand-off now and cache the result, so that the hashing overlaps with the store lookup.
            if record.prefill is not None:
                record.hash_tokens(record.request.num_prompt_tokens + len(record.prefill.uncomputed))

    def _avoid_stale_embeddings(self, record: Record) -> bool:
        """Keep a request from using the media embeddings of earlier weights. Return False if it is too late for that."""
        return self.stale_embeddings is None or self.stale_embeddings.avoid(record.request)

    def _get_weight_salt(self, record: Record) -> str | None:
        weights = self.weights.identity.salt
        return None if record.is_stale or weights is None else extend_weights(weights, self._withdrawal_salt)

    def _compute_digest(self, record: Record, num_tokens: int) -> bytes:
        """Return the digest of a request's first ``num_tokens`` tokens, its media and the engine's weights.

        A hand-off is refused unless both instances have the same digest. Each rank later adds the identity of the LoRA adapter.
        """
        digest = record.hash_tokens(num_tokens)
        digest = with_field(digest, Field.WEIGHTS, self._get_weight_salt(record))
        digest = with_field(digest, Field.PROCESSOR, self._media.identify_processor(record.request))
        return with_field(digest, Field.MEDIA, self._media.identify(record.request))

    def _isolate_stale_kv(self) -> None:
        """Purge vLLM's prefix cache after a weight update or a withdrawal, so that its KV is not shared under the new keys."""
        self.store.reset()
        self._evict_prefix_cache()
        if self.stale_embeddings is not None:
            self.stale_embeddings.note_change()
        for record in self._records.unfinished.values():
            # A request that keeps KV or embeddings from the old weights taints all blocks that it computes from now on.
            if _has_kv(record.request) or not self._avoid_stale_embeddings(record):
                _isolate(record)

    def _drop_erased_kv(self) -> None:
        """Keep the engine's KV out of the store after an erase. All of it goes, because vLLM's blocks do not name a tenant."""
        log.info("dropping the prefix cache, because the store was erased")
        self.store.release_blocks()
        self._evict_prefix_cache()
        for record in self._records.unfinished.values():
            if _has_kv(record.request):
                _isolate(record)
                self.store.abandon(record.id)

    def _evict_prefix_cache(self) -> None:
        self._pool.evict_blocks({block.block_id for block in self._pool.blocks if block.block_hash is not None})

    def _read_source(self, request: Request) -> Source | None:
        """Return the prefill instance that a new request's ``kv_transfer_params`` name, or None if there is no usable one."""
        try:
            return source_of(request.kv_transfer_params) if self._hands_off else None
        except InvalidRequestError as error:
            log.warning("recomputing the prompt of request %s: %s", request.request_id, error)
            request.kv_transfer_params["do_remote_prefill"] = False
            return None


def _has_kv(request: Request) -> bool:
    return bool(request.num_computed_tokens) or is_loading(request)


def _isolate(record: Record) -> None:
    """Keep a request's KV out of hand-offs and the store. A random cache salt also hides it in the prefix cache."""
    record.is_stale = True
    record.request.cache_salt = uuid.uuid4().hex
    rehash_blocks(record.request)


def _report_identity(identity: WeightIdentity) -> None:
    if identity == PENDING:
        report_off(OptionalFeature.WEIGHT_IDENTITY, f"{identity.value}. KV is shared once it is known.", is_expected=True)
    elif identity.salt is None:
        report_off(
            OptionalFeature.WEIGHT_IDENTITY,
            f"the weights cannot be identified: {identity.value}. "
            "Hand-offs and the KV store are suspended and prompts are recomputed. "
            'Load a complete set of weights, or set the same "weight_version" in kv_connector_extra_config on all instances.',
        )
    else:
        report_on(OptionalFeature.WEIGHT_IDENTITY)
        log.info("weights identified by %s", identity)
