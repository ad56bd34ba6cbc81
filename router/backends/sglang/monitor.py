"""Watches one SGLang instance: its readiness, bootstrap port, weight version, load, progress and cached blocks.

``/health`` runs a forward pass and takes at least a second, so it is used only until the instance has started. After that, the
timestamps in ``/v1/loads`` show whether the schedulers are running.
"""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Self
from urllib.parse import urlsplit

import msgspec
from pydantic_core import from_json

from kvferry.clock import Clock
from kvferry.common.protocol.hit_counts import TOTALS_PATH, HitTotals
from kvferry.common.protocol.trails import Feature
from kvferry.errors import FingerprintMismatchError, KvferryError, OverloadedError, PeerUnavailableError, Where, WrongRoleError
from kvferry.router.backends.proxy.client import Client
from kvferry.router.backends.proxy.kv_events import CacheMirror, resolve_endpoint
from kvferry.router.backends.proxy.monitor import DIAGNOSIS_SECONDS, HostPool, ProxyMonitor
from kvferry.router.backends.proxy.priorities import PriorityRule
from kvferry.router.backends.sglang.step_reports import StepReports, read_max_adapters, read_speed_settings
from kvferry.router.estimates.batch import BatchReport
from kvferry.router.fleet.blame import HungError, PausedError, RolloutError, StoppingError, UnexplainedError, recast
from kvferry.router.fleet.catalog import Catalog
from kvferry.router.fleet.engine_cache import PromptTotals
from kvferry.router.fleet.instances import SGLANG, Pair
from kvferry.router.fleet.lag import RunningClock, running_timeout
from kvferry.router.fleet.registry import Registry
from kvferry.router.scheduling.scheduler import Scheduler
from kvferry.types import Role

# SGLang reports a pause before the step ends whose requests it aborts. Their responses get this long to arrive.
_ABORT_SECONDS = 2.0
_CHECK_SECONDS = 5.0
_FIRST_CHECK_SECONDS = 30.0
_DEFAULT_EVENTS_ENDPOINT = "tcp://*:5557"
_PLAIN_MODE = "null"
_EXTERNAL_CACHES = (
    "hicache_storage_backend",
    "enable_lmcache",
    "enable_flexkv",
    "enable_unified_cache_external_linker",
    "radix_cache_backend",
)
_SHARED_SETTINGS = ("page_size", "disaggregation_transfer_backend")
# The other reasons for which /ready returns 503. Only the plug-in tells them apart: a /health during a pause would time out, and
# leave the instance marked as unhealthy.
_NOT_PAUSED = (Feature.LEAVING, Feature.UNHEALTHY)
_PROMPT_TOKENS = re.compile(rb"\nsglang:prompt_tokens_total\{.*\} (\d[\d.e+]*)")
_CACHED_TOKENS = re.compile(rb'\nsglang:cached_tokens_total\{.*\bcache_source="(\w+)".*\} (\d[\d.e+]*)')
# How kvferry's transfer backend refuses a hand-off.
_OTHER_WEIGHTS = "weights of the instances differ"
_OTHER_ADAPTER = "different LoRA adapters"
_OTHER_WITHDRAWALS = "different withdrawals"
_OTHER_TOKENS = "different token IDs"


class Monitor(ProxyMonitor):
    """The router's knowledge of one instance. Decode instances reach its bootstrap server at the host of its URL.

    Attributes:
        returns_experts: It was started with ``--enable-return-routed-experts``.
    """

    liveness_path = "/v1/models"

    def __init__(
        self,
        client: Client,
        role: Role,
        stall_seconds: float,
        *,
        catalog: Catalog,
        clock: Clock,
        registry: Registry,
        report_stall: Callable[[str, KvferryError], None],
        running: RunningClock,
        scheduler: Scheduler,
    ) -> None:
        super().__init__(client, role, SGLANG, catalog=catalog, clock=clock, registry=registry, scheduler=scheduler)
        self._report_stall = report_stall
        self._running = running
        self.bootstrap_host = urlsplit(client.name).hostname or ""
        self.bootstrap_port = 0
        self.returns_experts = self._has_metrics = False
        self._num_initial_ranks = 1
        self._has_external_cache = False
        self._publishers: list[str] = []
        self._where = Where(peer=client.name)
        self._stall_seconds = stall_seconds
        # Cleared after a failure, because the instance may restart with other settings.
        self._settings: list[tuple[str, str]] = []
        self._model = ""
        self._max_request_tokens = math.inf
        self._load_timestamp = 0.0
        self._num_prefilled = 0
        self._has_worked = False
        self._steps = StepReports()
        self._max_batch_adapters = math.inf
        self._alive_at = clock.now()
        self._checked_at = -math.inf
        self._is_hung = False
        self._paused_since = math.inf
        self._unidentified = ""  # Why the instance cannot identify its weights, if it cannot.

    @property
    def num_ranks(self) -> int:
        """The number of data-parallel ranks. Elastic scaling can add some, and not all may have reported their load yet."""
        return max(self._num_initial_ranks, len(self.rank_loads))

    def note_return(self) -> None:
        self._alive_at = self._clock.now()

    async def check(self) -> None:
        """Run a health check. Raises KvferryError if the instance is down, leaving, hung, misconfigured or unable to hand off."""
        try:
            is_paused = await self._check()
        except OverloadedError:
            raise
        except KvferryError as error:
            self._settings = []
            self.forget_weights()
            self._is_hung = isinstance(error, HungError)
            if isinstance(error, PeerUnavailableError) and not self._is_hung:
                self.reset_at = self._clock.now()
            if self._is_stalled():
                self._report_stall(self.client.name, error)
            raise
        self._is_hung = False
        self._release_requests(is_paused=is_paused)
        if Feature.LEAVING in self.features:
            raise StoppingError("SGLang is shutting down", where=self._where)
        if self._unidentified and not is_paused:
            raise FingerprintMismatchError("the weights are unidentified", where=self._where, why=self._unidentified)

    async def refresh_weights(self) -> None:
        try:
            async with running_timeout(_CHECK_SECONDS):
                is_paused = await self._read_readiness()
                await self._read_weights()
        except (TimeoutError, ValueError, LookupError, TypeError) as error:
            raise PeerUnavailableError("the instance has not reported its weights", where=self._where, why=repr(error)) from None
        except PeerUnavailableError:
            self.forget_weights()
            raise
        self._registry.set_paused(self.client.name, is_paused=is_paused)

    async def diagnose_handoff(self, error: KvferryError, pair: Pair, monitors: Sequence[Self]) -> KvferryError:
        """Narrow a refused hand-off down to the request, to its adapter or to a weight update in progress."""
        if _OTHER_TOKENS in error.why:
            return recast(error, UnexplainedError)
        if _OTHER_WITHDRAWALS in error.why:
            return recast(error, RolloutError)
        if _OTHER_WEIGHTS not in error.why:
            return recast(error, RolloutError) if _OTHER_ADAPTER in error.why else error
        with suppress(TimeoutError, KvferryError, ValueError, LookupError, TypeError):
            async with running_timeout(DIAGNOSIS_SECONDS):
                for each in monitors:
                    await each._read_weights()
        formats = [each.instance.kv_format for each in monitors]
        has_changed = formats != [pair.prefill.kv_format, pair.decode.kv_format] or any(each._unidentified for each in monitors)
        return recast(error, RolloutError) if has_changed else error

    def _rename_models(self, cards: list[dict[str, Any]]) -> None:
        """Keep the name that the model had at start. After a weight update from disk, SGLang lists the new path instead."""
        if cards and self._model and all(card["id"] != self._model for card in cards):
            cards[0]["id"] = self._model

    def _read_context(self, cards: list[dict[str, Any]]) -> None:
        """SGLang also refuses a request that fits the model's context, but not its KV cache."""
        super()._read_context(cards)
        self.max_context_tokens = min(self.max_context_tokens, self._max_request_tokens)

    def _release_requests(self, *, is_paused: bool) -> None:
        """Let the requests that wait for a paused instance wait in the router instead, where they hold no blocks."""
        now = self._clock.now()
        self._paused_since = min(self._paused_since, now) if is_paused else math.inf
        if now - self._paused_since >= _ABORT_SECONDS and self._registry.get_load(self.client.name):
            self._report_stall(self.client.name, PausedError("SGLang is paused", where=self._where))

    async def _check(self) -> bool:
        """Return whether the instance is paused."""
        try:
            async with running_timeout(
                _CHECK_SECONDS if self._settings else min(_FIRST_CHECK_SECONDS, max(_CHECK_SECONDS, self._stall_seconds))
            ):
                is_paused = await self._read_readiness()
                if not self._settings:
                    # Without the plug-in, an instance that is still starting looks paused.
                    if not (is_paused and self.features):
                        await self._require_healthy()
                        is_paused = await self._read_readiness()
                    await self._read_settings()
                if self._take_listing_turn():
                    await self.list_models(self.client.key.get_headers())
                await self._read_weights()
                started = self._clock.now()
                loads = (await self._get("/v1/loads"))["loads"]
                self._read_loads(loads, is_paused=is_paused)
                self._follow_cache()
                self._checked_at = started
                if self.cache.wants_totals and self.instance.role.prefills:  # A decode instance repeats the prefill's counts.
                    await self._read_totals()
                # The plug-in's totals are cheap to read, so they follow the traffic, up to the check after its end.
                self.cache.wants_totals |= self._has_worked and not self._has_metrics
        except TimeoutError:
            raise HungError("the health check timed out", where=self._where) from None
        except (ValueError, LookupError, TypeError, ZeroDivisionError) as error:
            raise PeerUnavailableError("the URL is not an SGLang server", where=self._where, why=repr(error)) from None
        self._registry.set_paused(self.client.name, is_paused=is_paused)
        if self._is_stalled():
            why = f"it has made no progress for {self._stall_seconds:g} s"
            raise HungError("the SGLang scheduler is hung", where=self._where, why=why, hint="See --stall-timeout.")
        return is_paused

    async def _read_readiness(self) -> bool:
        """Return whether the instance is paused."""
        with await self.client.open("/ready", {}, allowed=(503,)) as response:
            self._read_features(response.headers)
            return response.status == 503 and self.features.isdisjoint(_NOT_PAUSED)

    async def _read_weights(self) -> None:
        info = await self._get("/model_info")
        registry = self._registry
        self._weight_version = str(info["weight_version"])
        version = "weight_version", self._weight_version
        if self._settings:
            self._update(kv_format=replace(self.instance.kv_format, settings=(*self._settings, version)))
        was_unidentified = bool(self._unidentified)
        self._unidentified = str(info.get("kvferry_unidentified_weights") or "")
        self._note_weights("" if self._unidentified else self._weight_version)
        record = registry.records.get(self.client.name)
        if record and record.was_probed and was_unidentified != bool(self._unidentified):
            registry.note_change(self.instance.models, self._clock.now())

    def _is_stalled(self) -> bool:
        return self._running.count_running(self._alive_at) >= self._stall_seconds

    async def _require_healthy(self) -> None:
        with await self.client.open("/health", {}, allowed=(503,)) as response:
            if response.status == 503:  # It is starting, or its forward pass has timed out.
                kind = HungError if self._is_hung else PeerUnavailableError
                has_started = self._checked_at > -math.inf
                what = "the instance failed" if has_started else "the instance is starting, or has failed"
                raise kind(what, where=self._where, why="/health returned HTTP 503")

    async def _read_settings(self) -> None:
        info = await self._get("/server_info")
        self._check_role(info["disaggregation_mode"])
        self.bootstrap_port = int(info["disaggregation_bootstrap_port"])
        self.cache.block_tokens = int(info["page_size"])
        self._model = str(info["served_model_name"])
        self._max_request_tokens = info.get("max_req_len") or math.inf
        self.returns_experts = bool(info.get("enable_return_routed_experts"))
        self.max_adapters = info.get("max_host_loras") or info.get("max_loaded_loras") or math.inf
        self._max_batch_adapters = read_max_adapters(info)
        self.speed_settings = read_speed_settings(info)
        self.has_rust_frontend = info.get("frontend") == "rust"
        self._has_metrics = bool(info.get("enable_metrics"))
        self.cache.wants_totals = True
        self.reports_hits = bool(info.get("enable_cache_report"))
        self.has_states = bool(info.get("uses_mamba_radix_cache"))
        self.has_prefix_cache = not info.get("disable_radix_cache")
        self.host_pool = _read_host_pool(info)
        self._has_external_cache = any(info.get(name) for name in _EXTERNAL_CACHES)
        self.priority_rule = PriorityRule(
            header="x-override-priority",
            is_low_first=bool(info.get("schedule_low_priority_values_first")),
            default=info.get("default_priority_value"),
        )
        self._num_initial_ranks = max(int(info.get(name) or 1) for name in ("dp_size", "attn_dp_size"))
        self._settings = [(name, str(info[name])) for name in _SHARED_SETTINGS]
        self._publishers = self._list_publishers(info)

    def _measure_caches(self, capacity_tokens: int) -> float:
        if not (self.has_prefix_cache and capacity_tokens):
            return math.inf
        spare_ratio = self.host_pool.spare_ratio if self.host_pool else 0.0
        num_stored = self.measure_store()
        is_unknown = self._has_external_cache or (self.host_pool is not None and not spare_ratio)
        if is_unknown and not num_stored:
            return math.inf
        return max((1 + spare_ratio) * capacity_tokens, num_stored)

    def _check_role(self, mode: str) -> None:
        role = self.instance.role
        if mode == (_PLAIN_MODE if role is Role.BOTH else role.value):
            return
        why = f"its --disaggregation-mode is {mode}"
        hint = "List it in both --prefill and --decode, and give its sidecar no --role." if mode == _PLAIN_MODE else ""
        raise WrongRoleError(f"the instance cannot have the role {role.value}", where=self._where, why=why, hint=hint)

    def _follow_cache(self) -> None:
        if not (self.has_prefix_cache and self._follow_feed(self.num_ranks)):
            self._follow_events(self._publishers, partial(CacheMirror, has_copies=False))

    def _list_publishers(self, info: Mapping[str, Any]) -> list[str]:
        """Return where each DP rank publishes KV events, if the instance has a prefix cache to report on."""
        endpoints = []
        with suppress(ValueError, AttributeError, LookupError, TypeError):
            events = from_json(info["kv_events_config"])
            if events["publisher"] == "zmq" and not info.get("disable_radix_cache"):
                first = resolve_endpoint(events.get("endpoint", _DEFAULT_EVENTS_ENDPOINT), self.client.name)
                endpoints = [_offset_endpoint(first, rank) for rank in range(self._num_initial_ranks)] if first else []
        return endpoints

    def _read_loads(self, loads: list[dict[str, Any]], *, is_paused: bool) -> None:
        """Apply the load of each DP rank."""
        now = self._clock.now()
        timestamp = min((each["timestamp"] for each in loads), default=0.0)
        has_run = timestamp != self._load_timestamp
        self._load_timestamp = timestamp
        if has_run or is_paused or not loads or not self._registry.get_load(self.client.name):
            self._alive_at = now
        if has_run:
            self.progressed_after = self._checked_at
            self._registry.ledger.note_progress(self.client.name, self._checked_at)
        if has_run and not is_paused and any(each["num_running_reqs"] for each in loads):
            self.progressed_at = now
        capacity = sum(each["max_total_num_tokens"] for each in loads)
        self.cache.num_blocks = capacity // self.cache.block_tokens
        self.cache.usage = sum(each["num_used_tokens"] for each in loads) / max(1, capacity)
        has_queue = any(each.get("num_waiting_reqs") for each in loads)
        self.free_tokens = 0 if has_queue else (1 - self.cache.usage) * capacity if capacity else math.inf
        by_rank = sorted((each.get("dp_rank", 0), each["num_running_reqs"] + each.get("num_waiting_reqs", 0)) for each in loads)
        counts = [count for _, count in by_rank]
        has_all_ranks = all(rank == index for index, (rank, _) in enumerate(by_rank))
        self._report_load(counts if has_all_ranks else [sum(counts)], capacity)
        self._read_batch(loads, has_run=has_run and not is_paused)

    def _read_batch(self, loads: list[dict[str, Any]], *, has_run: bool) -> None:
        """Report the batch. SGLang counts a request that is receiving its KV as waiting, although it already has its room."""
        num_running = sum(each["num_running_reqs"] for each in loads)
        num_waiting = sum(each.get("num_waiting_reqs", 0) for each in loads)
        num_receiving = sum((each.get("disaggregation") or {}).get("decode_transfer_queue_reqs", 0) for each in loads)
        num_prefilled = sum(each.get("total_prefill_uncached_tokens", 0) for each in loads)
        max_per_rank = max((each.get("max_running_requests") or 0 for each in loads), default=0)
        report = BatchReport(
            num_running + num_receiving,
            max_size=max_per_rank * self.num_ranks or math.inf,
            has_queue=num_waiting > 0,
            is_full=num_waiting > num_receiving,
            has_worked=has_run and (num_running > 0 or num_prefilled != self._num_prefilled),
            usage=self.cache.usage,
            steps=self._steps.read(loads),
            max_adapters=self._max_batch_adapters,
        )
        self._num_prefilled = num_prefilled
        self._has_worked = report.has_worked
        self._report_batch(report)

    async def _read_totals(self) -> None:
        cache = self.cache
        cache.wants_totals = False
        if not self._has_metrics and Feature.TOTALS not in self.features:
            cache.totals = None
            cache.lacks_totals = "Start SGLang with --enable-metrics, or with kvferry's feature hit_counts."
            return
        # The two count at different moments, so all routers must read the same one.
        if self._has_metrics:
            status, body = await self.client.fetch("/metrics")
        else:
            status, body = await self.client.fetch(TOTALS_PATH, self.client.key.get_headers())
        if status != 200:
            return
        hits = _parse_metrics(body) if self._has_metrics else msgspec.json.decode(body, type=HitTotals)
        cache.lacks_totals = ""
        saved = {"engine": hits.num_cached - hits.num_stored}  # This includes HiCache's own host memory.
        token_seconds = self._steps.token_seconds
        cache.totals = PromptTotals(self.client.name, hits.num_tokens, saved, token_seconds, hits.num_stored, self._clock.now())

    async def _get(self, path: str) -> Any:
        status, raw = await self.client.fetch(path, self.client.key.get_headers())
        if status != 200:
            hint = (
                "Pass its API key with --engine-api-key-file." if status in (401, 403) else "Check that it is an SGLang server."
            )
            raise PeerUnavailableError(f"{path} returned HTTP {status}", where=self._where, hint=hint)
        return from_json(raw)


def _parse_metrics(metrics: bytes) -> HitTotals:
    cached = Counter[bytes]()
    for source, count in _CACHED_TOKENS.findall(metrics):
        cached[source] += int(float(count))
    num_tokens = int(sum(map(float, _PROMPT_TOKENS.findall(metrics))))
    return HitTotals(num_tokens, cached.total(), cached[b"storage"])


def _read_host_pool(info: Mapping[str, Any]) -> HostPool | None:
    if not info.get("enable_hierarchical_cache"):
        return None
    if info.get("hicache_size"):
        return HostPool("--hicache-size", 0)
    num_copies = 0 if info.get("hicache_host_memory_mode") == "buffer_only" else 1
    return HostPool("--hicache-ratio", max(0, float(info.get("hicache_ratio") or 0) - num_copies))


def _offset_endpoint(first: str, rank: int) -> str:
    """Return the endpoint of a DP rank's publisher, given that of rank 0."""
    if first.startswith("ipc://"):
        return f"{first}_dp{rank}" if rank else first
    host, _, port = first.rpartition(":")
    return f"{host}:{int(port) + rank}"
