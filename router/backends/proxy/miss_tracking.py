"""Collects the evidence on a proxied request's cache misses, and reports their causes to the operator and the caller."""

from __future__ import annotations

import asyncio
import logging
import math
import re
import secrets
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from kvferry.clock import Clock
from kvferry.common.metrics import Metrics
from kvferry.common.protocol.hit_counts import HitCount
from kvferry.common.supervisor import Spawn
from kvferry.errors import KvferryError
from kvferry.proto.codec import api, rpc
from kvferry.proto.codec.channels import Channels
from kvferry.router.backends.proxy import usage
from kvferry.router.backends.proxy.monitor import ProxyMonitor
from kvferry.router.fleet.registry import Registry
from kvferry.router.misses import diagnostics
from kvferry.router.misses.attribution import Circumstances, attribute, estimate_reusable
from kvferry.router.misses.causes import Cause, Miss, hide_other_tenants
from kvferry.router.misses.diagnostics import MESSAGES_PATH, RESPONSES_PATH, Comparison, Sent, SentPrompts
from kvferry.router.misses.history import PromptHistory
from kvferry.router.misses.memory import Match, PromptMemory, Variant, digest, digest_small
from kvferry.router.misses.prompts import FIRST_MESSAGE, OPTION_FIELDS, Options, derive_scope, hash_options
from kvferry.router.payloads.bodies import is_set
from kvferry.router.request.run import Run
from kvferry.router.request.ttft import measure_prefill
from kvferry.router.scheduling.policy import Flight
from kvferry.stored import LookupPart
from kvferry.types import RequestId

if TYPE_CHECKING:
    from kvferry.router.misses.prompts import Prompt

log = logging.getLogger(__name__)

_LOOKUP_SECONDS = 1.0
# Limits the store lookups that explain misses to this many per request, with a small burst. One costs a fifth of a request.
_LOOKUPS_PER_REQUEST = 0.05
_MAX_SAVED_LOOKUPS = 32.0
# Attribution takes a quarter of the time in batches, because its code then stays in the CPU's caches.
_BATCH_SIZE = 64
_BYTES_PER_TOKEN = 4
_DEFAULT_BLOCK_TOKENS = 16  # vLLM's default, for an instance whose metrics the router cannot read.
_MAX_REPLY_BYTES = 1 << 32
_COMPARABLE_PATHS = frozenset({MESSAGES_PATH, RESPONSES_PATH})
_RARE_FIELDS = OPTION_FIELDS | {"echo", "prompt_logprobs", "return_logprob"}
_RESPONSE_ID = re.compile(rb'"id": ?"([!#-~]+)"')


class MissLedger:
    """What the requests to one kind of engine share."""

    def __init__(self, *, channels: Channels, clock: Clock, metrics: Metrics, registry: Registry, spawn: Spawn) -> None:
        self.clock = clock
        self.registry = registry
        self._channels = channels
        self._metrics = metrics
        self._spawn = spawn
        self.in_service: Mapping[str, ProxyMonitor] = {}  # By label. The backend keeps this current.
        self.history = PromptHistory(secrets.randbits(64))
        self._has_warned = False
        self._num_lookups = _MAX_SAVED_LOOKUPS
        self._batch: list[tuple[str, Match, Circumstances, list[Miss], float | None]] = []
        # Tokens and their measured seconds, by model, adapter and whether they were timed, and then by cause.
        self._uncollected = defaultdict[tuple[str, str, bool], dict[Cause, tuple[int, float]]](dict)

    @property
    def seed(self) -> int:
        return self.history.seed

    @property
    def sent(self) -> SentPrompts:
        return self.history.sent

    @property
    def memory(self) -> PromptMemory:
        return self.history.memory

    def submit(self, model: str, match: Match, seen: Circumstances, token_seconds: float | None) -> list[Miss]:
        """Return the list to which the next :meth:`flush` adds a finished request's misses.

        ``token_seconds`` is its prefill time per computed token, if that was measured.
        """
        if self._num_lookups < _MAX_SAVED_LOOKUPS:
            self._num_lookups += _LOOKUPS_PER_REQUEST
        # What the earlier request does after this one has ended cannot explain this one's misses.
        if match.base and not match.base.is_finished:
            match.base = replace(match.base)
        misses: list[Miss] = []
        self._batch.append((model, match, seen, misses, token_seconds))
        if len(self._batch) >= _BATCH_SIZE:
            self.flush()
        return misses

    def flush(self) -> None:
        """Attribute the misses of all finished requests. Call this before reading any."""
        for model, match, seen, misses, token_seconds in self._batch:
            try:
                misses.extend(attribute(match, seen))
            except Exception:  # The other requests still get their causes.
                log.exception("internal error while attributing cache misses")
            totals = self._uncollected[model, match.visit.variant.adapter, token_seconds is not None]
            for cause, num_tokens, _ in misses:
                num_before, seconds = totals.get(cause, (0, 0.0))
                totals[cause] = num_before + num_tokens, seconds + num_tokens * (token_seconds or 0.0)
        self._batch.clear()

    def collect(self) -> list[tuple[str, Miss, float | None]]:
        """Flush, update the metrics, and return each base model's misses since the last call, with any measured seconds."""
        self.flush()
        totals = []
        for (model, adapter, is_timed), counts in self._uncollected.items():
            misses = [Miss(cause, num_tokens) for cause, (num_tokens, _) in counts.items()]
            totals += [(model, each, counts[each.cause][1] if is_timed else None) for each in misses]
            for cause, num_tokens, _ in hide_other_tenants(misses):  # Reading the metrics needs no key.
                self._metrics.counter("missed_tokens").labels(adapter or model, cause.value).inc(num_tokens)
        self._uncollected.clear()
        return totals

    def has_stopped(self, label: str, since: float) -> bool:
        """Return whether an instance is gone, is stopping, or has restarted after ``since``."""
        monitor = self.in_service.get(label)
        return monitor is None or monitor.is_leaving or monitor.restarted_at > since

    def warn_of_missing_counts(self) -> None:
        if not self._has_warned:
            self._has_warned = True
            log.warning(
                "a caller asked for cache diagnostics, but the engine did not report its cached tokens. "
                "Without kvferry's feature hit_counts, vLLM needs --enable-prompt-tokens-details, "
                "and SGLang needs --enable-cache-report."
            )

    def request_lookup(self, address: str, request: str) -> asyncio.Future[Sequence[LookupPart]] | None:
        """Start asking a store what it found for a request, unless too many requests have done so."""
        if self._num_lookups < 1:
            return None
        self._num_lookups -= 1
        return self._spawn(self._get_lookup(address, RequestId(request)))

    async def _get_lookup(self, address: str, request: RequestId) -> Sequence[LookupPart]:
        try:
            lookups = await rpc.call(self._channels.to(address), api.GET_LOOKUPS, request, _LOOKUP_SECONDS, address)
        except KvferryError:
            return ()
        return lookups[-1].parts if lookups else ()


class MissTracker:
    """Follows one request with one prompt. ``tenant`` owns its response. Raises InvalidRequestError."""

    _match: Match  # These are set by the first call of `dispatch`.
    _monitor: ProxyMonitor
    _number: int
    # Most requests change few of these, so their initial values are class attributes.
    _options: Options = ()
    _bypass = ""
    _compared_id: str | None = None
    _comparison: Comparison | None = None
    _sent: Sent | None = None
    _flight: Flight | None = None
    _dispatched_at = -math.inf
    _counts: usage.Counts | None = None
    _num_prefills = 1  # The requests in the instance's prefill queue at the dispatch, with this one.
    _hits: HitCount | None = None
    _lookup: asyncio.Future[Sequence[LookupPart]] | None = None
    _is_finished = _is_attributed = _lacks_history = False

    def __init__(
        self,
        ledger: MissLedger,
        run: Run[bytes],
        path: str,
        body: Mapping[str, Any],
        prompt: Prompt,
        tenant: str,
        *,
        is_sglang: bool = False,
    ) -> None:
        self._ledger = ledger
        self._run = run
        self._path = path
        self._tenant = tenant
        self._prompt: Prompt | None = prompt
        self._namespace = derive_scope(body, reads_extra_key=is_sglang)
        if not _RARE_FIELDS.isdisjoint(body):
            self._options = hash_options(body, ledger.seed)
            self._bypass = "the request asks for the prompt's logprobs" if _needs_prompt_logprobs(body) else ""
        if path in _COMPARABLE_PATHS:
            self._compared_id = diagnostics.read_compared_id(path, body)
            previous = body.get("previous_response_id") if path == RESPONSES_PATH else None
            self._lacks_history = isinstance(previous, str) and not self._continue(prompt, previous)

    def dispatch(self, model: str, monitor: ProxyMonitor, decode: str, rank: int | None) -> None:
        """Note an attempt that computes the prompt on the instance of ``monitor``, and decodes on the one labeled ``decode``."""
        label = monitor.instance.label
        if (prompt := self._prompt) is not None:
            base = monitor.cache.models[0] if monitor.cache.models else model
            variant = Variant(base, model if model in monitor.adapters else "", self._options)
            self._match = self._ledger.memory.add(self._namespace, prompt, variant, label)
            self._prompt = None
            if self._path in _COMPARABLE_PATHS:
                self._sent = Sent.from_prompt(prompt, self._match.visit, digest(self._namespace))
            self._number = self._ledger.history.note_dispatch(self._match.visit, self._sent)
            if self._compared_id and (earlier := self._ledger.sent.get(self._tenant, self._compared_id)):
                self._comparison = diagnostics.compare(prompt, self._match, digest(self._namespace), earlier)
        visit = self._match.visit
        self._monitor = monitor
        self._flight = self._run.position.feedback.flight
        if self._flight:
            self._num_prefills = max(1, self._flight.prefill.backlog.prefills.num_prefills)
        visit.instance = label
        visit.rank = rank
        visit.decode = decode
        self._dispatched_at = self._ledger.clock.now()
        self._counts = None
        self._hits = None
        self._lookup = None

    def note_hits(self, header: str) -> None:
        """Note the plug-in's count on the instance that computed the prompt. It applies if the response's usage has none."""
        self._hits = HitCount.decode(header)
        if self._hits and self._run.stats.cached_tokens is None:
            self._run.stats.cached_tokens = self._hits.num_cached

    def note_prefill(self, response: bytes, found: Mapping[str, Any] | None = None) -> None:
        """Note the prefill instance's response, whose usage is ``found`` if it has been parsed.

        If a known prefix has missed, this asks the instance's store why, while the request decodes.
        """
        if self._is_finished:
            return
        visit = self._match.visit
        monitor = self._monitor
        try:
            self._counts = usage.count(found or usage.find_trailing_usage(response) or {})
        except (ValueError, TypeError, AttributeError, OverflowError):
            self._counts = None
        visit.ready_at = visit.used_at = self._ledger.clock.now()
        visit.num_computed = monitor.num_computed + self._ledger.history.count_foreign(visit.instance)
        self._ledger.history.note_change(self._number, visit)
        if monitor.store and self._read_counts():
            num_lost = estimate_reusable(self._match) - visit.num_cached
            is_lost = num_lost > max(_get_hit_tokens(monitor), 0 if self._match.extends else visit.num_cached)
            if is_lost and (engine_id := _RESPONSE_ID.search(response, 0, 256)):
                self._lookup = self._ledger.request_lookup(monitor.store.control, engine_id[1].decode())

    def annotate(self, body: dict[str, Any]) -> None:
        """Remember the ID in a response or an event that has usage, and add the diagnostics that the request has asked for."""
        if self._sent is None:
            return
        holder = body.get("message") or body.get("response") or body
        if isinstance(response_id := holder.get("id"), str):
            key = self._ledger.sent.add(self._tenant, response_id, self._sent)
            self._ledger.history.note_change(self._number, self._match.visit, key)
            self._run.stats.note_response_id(response_id)
        if self._compared_id is None:
            return
        if self._path == MESSAGES_PATH and response_id:
            holder["diagnostics"] = diagnostics.describe_for_anthropic(self._compared_id, self._comparison)
        if body.get("type") == "message_start":
            return
        self.finish()
        self._ledger.flush()
        misses = hide_other_tenants(self._run.stats.misses)
        holder["kvferry"] = {"misses": [each._asdict() for each in misses] if self._is_attributed else None}
        if not self._is_attributed:
            self._ledger.warn_of_missing_counts()
        if self._path == RESPONSES_PATH:
            causes = {each.cause: each.num_tokens for each in misses} if self._is_attributed else None
            described = diagnostics.describe_for_openai(self._comparison, self._match.visit, causes)
            holder["prompt_cache_diagnostics"] = {"type": "cache_hit"} if self._has_hit_compared() else described

    def finish(self) -> None:
        """Submit the request for attribution, if the engine has reported its cached tokens. Later calls do nothing."""
        self._prompt = None
        if self._is_finished or self._dispatched_at == -math.inf:
            return
        self._is_finished = True
        try:
            self._submit()
        except Exception:  # The response is complete without its causes.
            log.exception("internal error while attributing cache misses")

    def _submit(self) -> None:
        run = self._run
        visit = self._match.visit
        monitor = self._monitor
        self._is_attributed = self._read_counts()
        if visit.ready_at == math.inf and (
            run.progress.first_token_at is not None or run.stats.prompt_tokens
        ):  # There was no hand-off.
            visit.used_at = self._ledger.clock.now()
            visit.ready_at = run.progress.first_token_at or visit.used_at
        visit.num_output = run.stats.completion_tokens
        visit.weights = digest_small(monitor.weights) if monitor.weights else None
        monitor.num_computed += visit.count_computed()
        visit.num_computed = monitor.num_computed + self._ledger.history.count_foreign(visit.instance)
        visit.is_finished = True
        self._ledger.history.note_change(self._number, visit)
        if self._is_attributed:
            if self._comparison and self._has_hit_compared():
                self._comparison.discard_change(self._match)
            seen = self._describe_circumstances()
            run.stats.misses = self._ledger.submit(monitor.instance.models[0], self._match, seen, self._time_token())

    def _time_token(self) -> float | None:
        """Return the prefill time per computed token, or None if this request does not tell it."""
        run = self._run
        visit = self._match.visit
        num_computed = visit.num_tokens - visit.num_cached
        if not (run.position.pair and num_computed and run.attempts == 1):
            return None
        # The first output of a request that does not stream is its whole response.
        first_token_at = run.progress.first_token_at if self._flight and self._flight.demand.streams else None
        seconds = measure_prefill(run.timeline, first_token_at, run.position.pair, run.handoff_report)
        if seconds is None:
            seconds = self._ledger.clock.now() - self._dispatched_at
        elif self._num_prefills == 1 and num_computed >= visit.num_cached:
            return seconds / num_computed
        # The time may have gone mostly to other requests, to loading KV or to decoding, so it only limits the engine's average.
        totals = self._monitor.cache.totals
        return min(seconds / num_computed, totals.token_seconds) if totals and totals.token_seconds else None

    def _has_hit_compared(self) -> bool:
        """Return whether the request names an earlier one, and has hit all of its whole blocks."""
        comparison = self._comparison if self._is_attributed else None
        return comparison is not None and comparison.is_covered_by(self._match.visit, _get_hit_tokens(self._monitor))

    def _continue(self, prompt: Prompt, response_id: str) -> bool:
        """Put a stored response's conversation before the prompt's messages, and return whether it is known."""
        reply = digest(response_id)
        if (sent := self._ledger.sent.get(self._tenant, response_id)) is None:
            prompt.continue_from([reply], [0])
            return False
        visit = sent.visit
        size = visit.num_output * visit.num_bytes // visit.num_tokens if visit.num_tokens else visit.num_output * _BYTES_PER_TOKEN
        size = min(max(size, 0), _MAX_REPLY_BYTES)  # An engine supplied the counts.
        prompt.continue_from([*sent.hashes[FIRST_MESSAGE:], reply], [*sent.sizes[FIRST_MESSAGE:], size])
        return True

    def _read_counts(self) -> bool:
        """Copy the prompt's token counts to its visit, and return whether both are known."""
        run = self._run
        visit = self._match.visit
        counts = self._counts
        visit.num_tokens = counts.prompt if counts and counts.prompt else run.stats.prompt_tokens
        cached = counts.cached if counts and counts.cached is not None else run.stats.cached_tokens
        if (reports := self._monitor.reports_hits) is not None and self._path != "/generate":
            # SGLang's Responses API reports hits without the flag. Its stream starts too early for the plug-in's header.
            cached = (cached or 0) if reports or self._path == RESPONSES_PATH else None
        if type(cached) is not int or visit.num_tokens <= 0:
            if self._hits is None or not self._hits.num_tokens:
                return False
            cached, visit.num_tokens = self._hits
        visit.num_cached = 0 if cached < 0 else min(visit.num_tokens, cached)
        return True

    def _describe_circumstances(self) -> Circumstances:
        monitor = self._monitor
        flight = self._flight
        lookup = self._lookup
        cache = self._monitor.cache
        num_ranks = len(monitor.rank_loads)
        seen = Circumstances(
            self._dispatched_at,
            _get_hit_tokens(monitor),
            (1 - cache.usage) * cache.num_blocks * cache.block_tokens / num_ranks,
            monitor.has_states,
            self._bypass or ("" if monitor.has_prefix_cache or monitor.store else "the instance has no prefix cache"),
            monitor.restarted_at,
            num_ranks,
            bool(flight and flight.prefill.backlog.decodes.num_foreign),
        )
        seen.lacks_history = self._lacks_history
        if (base := self._match.base) and base.instance != monitor.instance.label:
            seen.has_base_stopped = self._ledger.has_stopped(base.instance, base.used_at)
        if host_pool := monitor.host_pool:
            spare_tokens = host_pool.spare_ratio * cache.num_blocks * cache.block_tokens / num_ranks
            num_queued = max(1, self._num_prefills / num_ranks) * self._match.visit.num_tokens
            seen.short_host_pool = host_pool.setting if num_queued > spare_tokens else ""
            seen.store_tokens = monitor.measure_store()
        if mirror := monitor.mirror:
            seen.reset_at = max(seen.reset_at, *(each.cleared_at for each in mirror.ranks))
            seen.removed_at = max(each.removed_at for each in mirror.ranks) if mirror.is_complete else math.inf
        # What the stores have of HiCache's pages or of a prompt with media is an estimate, which cannot show a failed fetch.
        is_estimate = host_pool is not None or bool(flight and flight.demand.num_media and flight.fetch)
        stored = flight.demand.stored_ratios if flight and not is_estimate else None
        if flight and stored and monitor.instance.name in (flight.demand.fetchers or ()):
            seen.num_stored = round(max(stored.values()) * flight.demand.prompt_tokens)
            seen.may_fetch = flight.fetch
        if lookup and lookup.done() and not lookup.cancelled():
            seen.lookup = lookup.result()
        if flight and flight.demand.block_hashes:
            self._find_better_instance(flight, seen)
        return seen

    def _find_better_instance(self, flight: Flight, seen: Circumstances) -> None:
        """Note the prefill instance that cached the most of the prompt, unless it is the chosen one."""
        records = self._ledger.registry.records
        best_ratio = flight.demand.hit_ratios.get(self._monitor.instance.name, 0.0)
        for name, ratio in flight.demand.hit_ratios.items():
            if ratio > best_ratio and name in records and records[name].instance.role.prefills:
                best_ratio = ratio
                seen.holder = records[name].instance.label
                seen.num_elsewhere = round(ratio * flight.demand.prompt_tokens)


def _get_hit_tokens(monitor: ProxyMonitor) -> int:
    """Return the granularity of an instance's hits. Its store's blocks end where those of all its layers do."""
    store = monitor.store.worker if monitor.store else None
    return monitor.hit_tokens or (store.layout.block_tokens if store else monitor.cache.block_tokens) or _DEFAULT_BLOCK_TOKENS


def _needs_prompt_logprobs(body: Mapping[str, Any]) -> bool:
    """Return whether the engine has to compute the whole prompt, whatever it has cached."""
    if is_set(body, "echo") and body.get("logprobs") is not None:
        return True
    return body.get("prompt_logprobs") is not None or (body.get("logprob_start_len") == 0 and is_set(body, "return_logprob"))
