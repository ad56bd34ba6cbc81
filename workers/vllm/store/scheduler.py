"""Connects vLLM's scheduler to the KV store. It reports requests to the planner, and sends the planner's calls to the pools.

On a busy instance, a store hit takes one step more than a cold prompt (``make sim-vllm ARGS=--scenarios``). Saving that step
would mean scheduling the prompt before its read has succeeded, which vLLM cannot undo under asynchronous scheduling. In a
MultiConnector, and on a kv_producer of vLLM 0.32, the read also waits for the queued step, which may still use its blocks.
"""

from __future__ import annotations

import asyncio
import secrets
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import count

from kvferry.keys import Namespace
from kvferry.types import RequestId
from kvferry.workers.vllm.compat.hints import read_retention_seconds
from kvferry.workers.vllm.compat.requests import can_store, copy_tokens, disable_cascade_attention, get_adapter
from kvferry.workers.vllm.compat.types import BlockPool, Request, Step
from kvferry.workers.vllm.groups import Groups
from kvferry.workers.vllm.identity.inputs import AdapterFiles, MediaHasher
from kvferry.workers.vllm.messages.block_events import Change, EventAggregator
from kvferry.workers.vllm.messages.store import EMPTY_STORE_PLAN, Find, Inputs, Order, StoreAccess, StorePlan, StoreReport
from kvferry.workers.vllm.store.blocks import EngineBlocks
from kvferry.workers.vllm.store.chains import Chains
from kvferry.workers.vllm.store.index import Indexes
from kvferry.workers.vllm.store.planner import StorePlanner, Tables
from kvferry.workers.vllm.store.rank import identify_socket
from kvferry.workers.vllm.store.tails import Tails

# The scheduler blocks for up to this long per step for the results of store lookups, which take 1 ms for a short prompt. That is
# worthwhile because a request without a result cannot join the step, and is delayed by the step's whole duration.
_WAIT_SECONDS = 0.005
# For prompts of at least this many tokens, the scheduler blocks longer for the result of a store lookup. Their lookups are
# slower, and putting the request off to the next step is costly, because vLLM would repeat its own prefix cache search.
_MIN_LONG_TOKENS = 8192
_WAIT_SECONDS_PER_TOKEN = 1e-7
_MAX_WAIT_SECONDS = 0.025
# If vLLM has cached a long prefix of a prompt, the request waits for its store lookup only as long as a hit could save time:
# (uncached tokens - _BREAK_EVEN_TOKENS) * _COMPUTE_SECONDS_PER_TOKEN. The rate is that of a large model's prefill, and computing
# _BREAK_EVEN_TOKENS tokens takes as long as a lookup and a load.
_COMPUTE_SECONDS_PER_TOKEN = 2e-4
_BREAK_EVEN_TOKENS = 256
_STOP_SECONDS = 2.0


class StoreScheduler:
    """Plans, in vLLM's scheduler, which blocks to load from the sidecar's KV store and which to save to it.

    It does nothing until all ``num_ranks`` ranks are attached to the store.

    Args:
        pool: vLLM's block pool.
        has_events: Whether to publish KV cache events for stored blocks. They are published only for full-attention models, and
            only for text prompts without a LoRA adapter.
        may_wait: Whether scheduling a step may block briefly for the results of store lookups and allocations.
        on_erase: Called when a pool reports a new erase. It must keep the engine's present KV out of the store.
    """

    def __init__(
        self,
        groups: Groups,
        pool: BlockPool,
        num_ranks: int,
        media: MediaHasher,
        adapters: AdapterFiles,
        *,
        has_events: bool,
        may_wait: bool = True,
        on_erase: Callable[[], None] = lambda: None,
    ) -> None:
        self.chains = Chains(groups)
        self._blocks = EngineBlocks(pool)
        self._planner = StorePlanner(self.chains, self._blocks, num_ranks)
        self._tails = Tails(self.chains, self._blocks, self._planner)
        self._num_ranks = num_ranks
        self._media = media
        self._adapter_files = adapters
        self._on_erase = on_erase
        self._erased_at = time.time_ns()  # The engine has no KV from before this time.
        self._adapters: Mapping[int, str | None] = {}
        self._has_events = has_events and groups.has_all_tokens
        self._events = EventAggregator(1)
        self._is_preempted = False  # Whether a pause is waiting for the latest step.
        self._generation = 0
        self._retracted: list[Change] = []
        self._ended_events: list[EventAggregator] = []  # These still have blocks to retract, which takes several steps.
        self._accesses: dict[int, StoreAccess | None] = {}
        # The store pool to which each rank was most recently attached, even if it has since detached.
        self._latest: dict[int, StoreAccess] = {}
        self._local: list[StoreAccess] = []
        self._relays: dict[int, StoreAccess] = {}
        self._relayed: list[Order] = []
        self._indexes: Indexes | None = None
        self._loop: asyncio.AbstractEventLoop
        # For each request whose KV store hit was reported to vLLM, the number of tokens that vLLM's own prefix cache had at that
        # time. The read from the store starts after those tokens.
        self._offered: dict[RequestId, int] = {}
        self._loaded: dict[RequestId, range] = {}  # The tokens that each request has last read from the store.
        # The time at which each request began to wait for its store lookup. It is kept only for requests with a long hit in
        # vLLM's prefix cache, which stop waiting once computing the rest of the prompt would have been faster.
        self._waiting_since: dict[RequestId, float] = {}
        self._outputs = (RequestId(f"output-{name}-{number}") for name in (secrets.token_hex(4),) for number in count())
        self._lookups = count(1)
        self._wait_seconds = self._max_wait_seconds = _WAIT_SECONDS if may_wait else 0.0
        # The total seconds for which the scheduler may block on store lookups while it schedules the current step. The lookup of
        # a long prompt raises this limit, up to _MAX_WAIT_SECONDS.
        self._wait_limit = self._max_wait_seconds

    @property
    def is_busy(self) -> bool:
        """Whether the engine must keep running steps for the KV store's pending work, even if it has no requests.

        That work includes pending KV events, because vLLM publishes them only during a step.
        """
        awaits_events = self._has_events and bool(self._planner.pools) and self.has_pending_calls and not self._is_preempted
        return self._planner.is_busy or self._tails.is_busy or bool(self._relayed) or awaits_events

    @property
    def has_pending_calls(self) -> bool:
        """Whether this process still awaits the result of a call to a store pool."""
        return self._indexes is not None and self._indexes.is_busy

    def close(self) -> None:
        if self._indexes is not None:
            closing = asyncio.run_coroutine_threadsafe(self._indexes.close(), self._loop)
            self._indexes = None
            closing.add_done_callback(lambda _: self._loop.call_soon_threadsafe(self._loop.stop))
            closing.result(_STOP_SECONDS)

    def update_ranks(self, accesses: Mapping[int, StoreAccess | None]) -> None:
        """Record the store pool to which each rank is now attached, or None. The store is used only while all are attached."""
        if accesses.items() <= self._accesses.items():
            return
        self._accesses.update(accesses)
        attached = {rank: access for rank, access in self._accesses.items() if access is not None}
        # Remember each rank's last store pool even after the rank detaches, so that the scheduler can still tell that pool to
        # free this engine's blocks. A sidecar normally frees them itself when it sees the detach. But if it was stalled until the
        # rank attached again, it may never see one, and the blocks would leak.
        self._latest.update(attached)
        firsts = {access.pool: (rank, access) for rank, access in sorted(self._latest.items(), reverse=True)}
        sizes = Counter(access.pool for access in attached.values())
        is_whole = len(attached) == self._num_ranks and all(sizes[each.pool] == each.num_ranks for each in attached.values())
        self.reset(list(firsts) if is_whole else [])
        self._local = [access for _, access in firsts.values() if _is_reachable(access)]
        self._relays = {rank: access for rank, access in firsts.values() if access not in self._local}
        if self._local and self._indexes is None:
            self._loop = asyncio.new_event_loop()
            threading.Thread(target=_run, args=(self._loop,), name="kvferry-store", daemon=True).start()
            self._indexes = Indexes(self._loop, self.chains, self._adapter_files.hash)
        if self._indexes is not None:
            self._indexes.submit(self._local, ())

    def reset(self, pools: Sequence[str] | None = None) -> None:
        """Make all current requests go on without the store, and publish removal events for all blocks announced as stored."""
        self._tails.cancel()
        self._planner.reset(self._planner.pools if pools is None else pools)
        self._retracted += self._take_events()
        self._events.end()
        self._ended_events.append(self._events)
        self.forget_events()
        self._send_orders()

    def forget_events(self) -> None:
        """Forget which stored blocks were announced in KV events, so that each is announced again when a request finds it."""
        self._events = EventAggregator(len(self._planner.pools))
        self._generation = self._generation + 1

    def release_blocks(self) -> None:
        """Drop the store writes that have not started, because their block references would make a prefix cache reset fail."""
        self._tails.cancel()
        self._planner.cancel_waiting()
        self._send_orders()

    def preempt(self) -> None:
        """Stop waiting for the store's pools, so that only running copies keep the engine busy. This lasts for one step."""
        self.release_blocks()
        self._is_preempted = True

    def add_request(self, request: Request, weights: str) -> None:
        """Start the store lookup for a new request. ``weights`` identifies the engine's weights in the block keys."""
        skips = (request.kv_transfer_params or {}).get("skip_peer_fetch") is True
        if find := self._describe(RequestId(request.request_id), request, request.num_prompt_tokens, weights, skips=skips):
            self._planner.look_up(find)
            self._send_orders()
            if self._max_wait_seconds and request.num_prompt_tokens >= _MIN_LONG_TOKENS:
                self._hurry_lookup(request.num_prompt_tokens)

    def follow_prompt(self, request: Request) -> None:
        """Look a request up again if another connector has shortened its prompt, as NIXL does for recurrent models.

        The first lookup's hit could reach or exceed the prompt's new end, and it would store blocks that are never completed.
        """
        name = RequestId(request.request_id)
        chains = self.chains
        if (inputs := self._planner.get_inputs(name)) is None:
            return
        before = len(inputs.token_ids)
        now = request.num_prompt_tokens
        if chains.count_units(now) < chains.count_units(before) or chains.find_max_hit(now) < chains.find_max_hit(before):
            self._planner.finish(name)
            self.add_request(request, inputs.weights)
            self._send_orders()

    def count_stored(self, request: Request, num_cached: int) -> int | None:
        """Return the number of stored tokens after the first ``num_cached``, or None to wait for the lookup."""
        name = RequestId(request.request_id)
        self.follow_prompt(request)
        should_wait = self._should_wait(request, num_cached)
        erased_at = self._erased_at
        while (hit := self._planner.get_hit(name)) is None and self._collect(may_wait=should_wait):
            pass
        if hit is None and should_wait:
            return None
        if self._erased_at != erased_at:  # The cached tokens have just been dropped.
            return None
        hit = hit or 0
        self._tails.request_states(name, request, max(num_cached, hit * self.chains.unit_tokens))
        self._offered[name] = num_cached
        return max(0, hit * self.chains.unit_tokens - num_cached)

    def was_asked(self, name: RequestId) -> bool:
        """Return whether the external tokens last reported to vLLM for request ``name`` are a hit in the KV store."""
        return name in self._offered

    def split_by_tier(self, name: RequestId, num_tokens: int) -> list[int]:
        """Return how many of a store read's tokens were in memory, on disk, on peers and in object storage."""
        return self._planner.split_by_tier(name, self._offered[name], self._offered[name] + num_tokens)

    def read(self, request: Request, num_tokens: int, tables: Tables) -> None:
        """Plan the store read of the ``num_tokens`` tokens that follow the request's hit in vLLM's prefix cache."""
        num_cached = self._offered.get(name := RequestId(request.request_id), 0)
        self._planner.read(name, num_cached, num_cached + num_tokens, tables)
        self._loaded[name] = range(num_cached, num_cached + num_tokens)

    def abandon(self, name: RequestId, bad_tokens: Iterable[int] = ()) -> None:
        """Make a request that has computed NaN go on without the store, and publish nothing that it is still writing.

        ``bad_tokens`` has the first token of each of its blocks that is proved bad. Only those that came from the store are
        deleted there, because the store's copy of any other may be good.
        """
        loaded = self._loaded.pop(name, range(0))
        units = [token // self.chains.unit_tokens for token in bad_tokens if token in loaded]
        self._tails.forget(name)
        self._planner.abandon(name, min(units, default=None))
        self._send_orders()

    def finish_request(self, request: Request, tables: Tables, weights: str | None) -> None:
        """End a finished request's use of the store, and store its output's KV for the conversation's next turn.

        ``weights`` identifies the weights that computed the output. If it is None, the output's KV is not stored.
        """
        name = RequestId(request.request_id)
        chains = self.chains
        boundary = chains.find_last_boundary(request.num_tokens)
        # Store the output's KV only if it extends beyond num_covered, the length that was already stored for the prompt. With
        # vLLM's streaming input, a prompt can grow after it was looked up in the store. The added tokens were not stored, so they
        # do not count.
        is_streamed = getattr(request, "resumable", False)
        num_covered = self._planner.count_units(name) if is_streamed else chains.count_units(request.num_prompt_tokens)
        if weights is not None and boundary > num_covered:
            num_tokens = boundary * chains.unit_tokens + chains.lookahead
            find = self._describe(next(self._outputs), request, num_tokens, weights, skips=None)
            if find is not None and (find.inputs.adapter is None or find.inputs.adapter_digest):
                self._planner.look_up(find, self._blocks.get_all(chains.list_chain_ids(tables, 0, boundary)))
                self._tails.store_response(find.request, request, boundary, tables)
        self._tails.forget(name)
        self._offered.pop(name, None)
        self._loaded.pop(name, None)
        self._waiting_since.pop(name, None)
        self._planner.finish(name)
        self._send_orders()

    def build_plan(self, step: Step, requests: Mapping[RequestId, Request]) -> StorePlan:
        """Return the ranks' store reads and writes for a step whose blocks have been allocated."""
        planner = self._planner
        self._is_preempted = False
        if not self._latest:  # There is no store work if no rank has ever attached to a store pool.
            return EMPTY_STORE_PLAN
        if planner.pools:
            for name, num_tokens in step.num_scheduled_tokens.items():
                if planner.lacks_chain(name):
                    tables = step.kv_connector_block_state.get_block_ids(name)
                    planner.write_chain(name, requests[name].num_computed_tokens + num_tokens, tables)
                elif planner.get_hit(name) is None and _ends_prompt(requests[name], num_tokens):
                    planner.defer_chain(name, step.kv_connector_block_state.get_block_ids(name))
            self._tails.follow(step, requests)
            self._send_orders()
        self._collect(may_wait=not requests and (planner.awaits_room or (self._has_events and not planner.is_busy)))
        reads, writes = planner.take_copies()
        self._send_orders()
        if self._blocks.num_held:
            disable_cascade_attention(step)
        self._wait_limit = self._max_wait_seconds
        orders = tuple(self._relayed)
        self._relayed = []
        self._wait_seconds = self._max_wait_seconds
        return StorePlan(reads, writes, orders, self._relays if orders else {}) if reads or writes or orders else EMPTY_STORE_PLAN

    def apply(self, report: StoreReport) -> None:
        """Update the scheduler's state with the KV store lookups, allocations and block copies that have finished."""
        if report.adapters is not None:
            self._adapters = report.adapters
        erased_at = max((answer.erased_at for answer in report.answers), default=0)
        if erased_at > self._erased_at:
            self._erased_at = erased_at
            self._on_erase()
        self._planner.apply(report)
        self._events.follow(change for generation, change in report.changes if generation == self._generation)
        self._send_orders()

    def take_changes(self) -> tuple[Change, ...]:
        """Return and clear the changes to publish as KV events."""
        if self._has_events:
            self._collect(may_wait=False)
        retracted = self._retracted
        self._retracted = []
        return (*retracted, *self._take_events())

    def _take_events(self) -> list[Change]:
        changes = self._events.take()
        retractions: list[Change] = []
        for ended in self._ended_events:
            retractions += ended.take(changes)
        self._ended_events = [ended for ended in self._ended_events if ended.is_retracting]
        return [*retractions, *changes]

    def _describe(self, name: RequestId, request: Request, num_tokens: int, weights: str, *, skips: bool | None) -> Find | None:
        """Build the store lookup for a request's first ``num_tokens`` tokens. Return None if they cannot use the store.

        If ``skips`` is False, the sidecar searches all storage tiers and its peers. If it is True, the sidecar does not ask its
        peers. If it is None, the sidecar searches only its own memory. Use None when saving a finished response, because the
        engine already has that KV.
        """
        unit = self.chains.unit_tokens
        num_units = self.chains.count_units(num_tokens)
        if not (self._planner.pools and num_units and can_store(request)):
            return None
        adapter = get_adapter(request)
        media = self._media.list_by_block(request, unit, self.chains.lookahead)
        digest = self._adapters.get(adapter.id, "") if adapter else ""
        if media is None or digest is None:
            return None
        inputs = Inputs(Namespace(request.cache_salt or ""), copy_tokens(request, num_tokens), weights, media, adapter, digest)
        if media and self.chains.lookahead:
            inputs = replace(inputs, earlier_media=self._media.list_by_block(request, unit) or {})
        names = tuple(request.block_hashes[:num_units]) if self._has_events and not (adapter or media) else ()
        retention = read_retention_seconds(request)
        return Find(name, inputs, names, skips is None, bool(skips), retention, self._generation, next(self._lookups))

    def _should_wait(self, request: Request, num_cached: int) -> bool:
        """Return whether a request should keep waiting for its store lookup, instead of computing its uncached tokens.

        vLLM's prefix cache has ``num_cached`` of its tokens. If few remain, computing them can be faster than the lookup, which
        may take seconds because the sidecar fetches the whole prefix from slower tiers, even the part that vLLM has.
        """
        # In two cases, wait for the store lookup however long it takes. The first is that vLLM's prefix cache has few of the
        # prompt's tokens. The second is that the model has no full-attention layers. The lookup also reserves room for saving the
        # request's KV, and if the request started without that room, vLLM would free its sliding-window blocks before they could
        # be saved.
        if num_cached < _MIN_LONG_TOKENS or not self.chains.has_full_attention:
            return True
        now = time.monotonic()
        since = self._waiting_since.setdefault(RequestId(request.request_id), now)
        num_missing: int = request.num_prompt_tokens - num_cached
        return now - since < (num_missing - _BREAK_EVEN_TOKENS) * _COMPUTE_SECONDS_PER_TOKEN

    def _hurry_lookup(self, num_tokens: int) -> None:
        """Send a long prompt's store lookup at once, so that it runs while vLLM searches its own prefix cache.

        This also extends the time for which the next step may wait for the result.
        """
        seconds = min(num_tokens * _WAIT_SECONDS_PER_TOKEN, _MAX_WAIT_SECONDS - self._wait_limit)
        if self._indexes is not None and seconds > 0:
            self._wait_limit += seconds
            started = time.monotonic()
            self._indexes.wait_until_sent(seconds)
            self._wait_seconds += seconds - (time.monotonic() - started)

    def _collect(self, *, may_wait: bool) -> bool:
        """Apply the KV store's replies to the scheduler, and return whether any answered a lookup or a block allocation."""
        if self._indexes is None:
            return False
        if may_wait and self._wait_seconds > 0:
            started = time.monotonic()
            self._indexes.wait(self._wait_seconds)
            self._wait_seconds -= time.monotonic() - started
        if report := self._indexes.take_report():
            self.apply(report)
        return bool(report.answers)

    def _send_orders(self) -> None:
        if orders := self._planner.take_orders():
            if self._indexes is not None and self._local:
                self._indexes.submit(self._local, orders)
            if self._relays:
                self._relayed += orders


def _ends_prompt(request: Request, num_scheduled: int) -> bool:
    """Return whether a step that computes ``num_scheduled`` of a request's tokens includes its prompt's last token."""
    return bool(request.num_computed_tokens < request.num_prompt_tokens <= request.num_computed_tokens + num_scheduled)


def _is_reachable(access: StoreAccess) -> bool:
    """Return whether this process can reach a store pool's socket. Another pod can have a different one at the same path."""
    return bool(access.membership and access.socket_id) and identify_socket(access.directory) == access.socket_id


def _run(loop: asyncio.AbstractEventLoop) -> None:
    loop.run_forever()
    loop.close()
