"""The state that the router keeps for any proxied instance."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, ClassVar, NamedTuple, Self

from pydantic_core import from_json

from kvferry.clock import Clock
from kvferry.common.protocol.trails import FEATURES_HEADER, Feature
from kvferry.common.protocol.wanted_weights import REVISION_HEADER
from kvferry.common.protocol.weight_status import CHECKPOINT_VERSION
from kvferry.common.protocol.withdrawals import STATUS_HEADER, KvStatus, parse_status
from kvferry.errors import KvferryError, OverloadedError, PeerUnavailableError
from kvferry.node import NodeInfo, WorkerInfo
from kvferry.router.backends.proxy.client import Client
from kvferry.router.backends.proxy.kv_events import CacheMirror
from kvferry.router.backends.proxy.mirrors.faults import EMPTY, describe_fallback, describe_loss
from kvferry.router.backends.proxy.mirrors.feed import FeedMirror, list_feeds
from kvferry.router.backends.proxy.priorities import PriorityRule
from kvferry.router.backends.proxy.rank_events import InstanceMirror
from kvferry.router.estimates.batch import BatchReport
from kvferry.router.fleet.blame import apply_health
from kvferry.router.fleet.catalog import Catalog
from kvferry.router.fleet.engine_cache import EngineCache
from kvferry.router.fleet.instances import ANY_MODEL, VLLM, Instance, KvFormat, Pair
from kvferry.router.fleet.lag import running_timeout
from kvferry.router.fleet.registry import Registry
from kvferry.router.scheduling.ranks import RankLoads
from kvferry.router.scheduling.scheduler import Scheduler
from kvferry.types import DevicePath, Role

DIAGNOSIS_SECONDS = 1.0
"""How long a failed request waits for a check of its instance."""

# After an instance has refused its cache feed, KV events are used for this long. Retrying the feed discards their mirror.
_FEED_RETRY_SECONDS = 600.0
_MAX_URGENT_CHECKS = 4
_MAX_SMALL_FLEET = 64
_LARGE_FLEET_MODELS_SECONDS = 10.0


def _is_local(engine: str, role: Role) -> bool:
    """Only vLLM hands off KV between instances that both prefill and decode."""
    return engine != VLLM and role is Role.BOTH


class HostPool(NamedTuple):
    """HiCache's host pool, which ``setting`` sizes.

    ``spare_ratio`` is its room besides the copy of the engine's KV cache, relative to that cache. It is 0 if that is unknown.
    """

    setting: str
    spare_ratio: float


class ProxyMonitor:
    """One instance. Subclasses add the engine's health check.

    Attributes:
        adapter_paths: Where it has loaded each of its ``adapters`` from.
        max_adapters: Beyond this number, loading an adapter unloads another.
        store: The KV store of its first rank.
        host_pool: The memory through which SGLang's KV reaches that store. None for other engines.
        cache: The engine's own KV cache, as far as a subclass fills it in. With several ranks, it is the union of theirs.
        mirror: The subscription that keeps ``cache`` current, if the engine has a feed or publishes KV events.
        refuses_ranks_until: Until then, the router does not choose among its data-parallel ranks.
        requires_key: The instance lists its models only to authenticated clients.
        progressed_at: When a check last saw the engine make progress.
        worked_at: The same, but only while it was running requests.
        progressed_after: The engine is known to have run a step after this time.
        max_context_tokens: The longest sequence that it accepts, or infinity if that is unknown.
        urgent_checks: Limits the prechecks of requests that it may well refuse. ``routine_checks`` limits the others.
        features: What its plug-in has announced.
        kv_status: Its NaNs and withdrawals, if it reports them.
        has_rust_frontend: Its API server is the engine's Rust one, which loads no plug-in.
        free_tokens: The room in its KV cache, less that of the requests that were moved there since it was last read.
        hit_tokens: The granularity of its cache hits, if that is not its block size.
        has_other_connector: Its last prefill response came from a connector whose KV the router cannot release.
        has_states: Its model has recurrent layers.
        reports_hits: Whether its usage has the cached tokens, if it omits them for a miss too. Otherwise None.
        reset_at: When it last seemed to restart.
        weights: A value that changes with its weights, or None if they are unknown.
        weight_name: What users call its weights, or "" if they are unknown.
        wanted_revision: The revision of its copy of the wanted weights, or None if it keeps none.
        is_responding: It has reported its weights since its last failure, so it has not restarted unnoticed.
        required_weights: The only version with which it may run a request, if there is one.
        speed_settings: The settings that affect its speed, as far as they are known.
        num_computed: The tokens that it has computed for this router.
    """

    liveness_path: ClassVar[str] = "/health"
    """A route that responds at once, and fails if the engine has died."""

    def __init__(
        self, client: Client, role: Role, engine: str, *, catalog: Catalog, clock: Clock, registry: Registry, scheduler: Scheduler
    ) -> None:
        self.client = client
        self.instance = Instance(client.name, role, kv_format=KvFormat(engine=engine, is_local=_is_local(engine, role)))
        self.adapters: list[str] = []
        self.adapter_paths: dict[str, str] = {}
        self.max_adapters = math.inf
        self.store: NodeInfo | None = None
        self.host_pool: HostPool | None = None
        self.cache = EngineCache()
        self.mirror: InstanceMirror | None = None
        self.rank_loads = RankLoads()
        self.refuses_ranks_until = -math.inf
        self.requires_key = False
        self.required_weights = ""
        self.reports_paused_until = -math.inf
        self.progressed_at = -math.inf
        self.worked_at = -math.inf
        self.progressed_after = -math.inf
        self.max_context_tokens = math.inf
        self.urgent_checks = asyncio.Semaphore(_MAX_URGENT_CHECKS)
        self.routine_checks = asyncio.Semaphore(1)
        self.features: frozenset[str] = frozenset()
        self.features_left_out: frozenset[str] = frozenset()
        self.kv_status: KvStatus | None = None
        self.has_rust_frontend = False
        self.free_tokens = math.inf
        self.hit_tokens = self.num_computed = 0
        self.has_prefix_cache = True
        self.has_states = False
        self.has_other_connector = False
        self.priority_rule = PriorityRule()
        self.reports_hits: bool | None = None
        self.reset_at = -math.inf
        self.weights: object = None
        self.weight_name = ""
        self.wanted_revision: int | None = None
        self.is_responding = False
        self.speed_settings: Mapping[str, str] = {}
        self._weight_version = ""
        self._listed_at = -math.inf
        self._down_at = -math.inf
        self._sidecar_changed_at = -math.inf
        self._forgot_weights_at = -math.inf
        self._catalog = catalog
        self._clock = clock
        self._registry = registry
        self._scheduler = scheduler
        self._feed_refused_at = -math.inf
        self._feed_fault = ""  # Why the feed was refused. This outlasts its mirror.
        self._feed_worked_at = -math.inf

    def apply_announcement(self, node: NodeInfo, worker: WorkerInfo, role: Role) -> None:
        """Adopt the KV format that the instance's sidecar announces. The instance's own model list takes precedence."""
        if node is not self.instance.node and node != self.instance.node:
            if self.instance.node and self.instance.node.address != node.address:
                self._sidecar_changed_at = self._clock.now()
            kv_format = replace(self.instance.kv_format, fingerprint=worker.fingerprint, layout=replace(worker.layout, blocks=0))
            kv_format = replace(kv_format, kv_settings=worker.kv_settings, target_format=worker.target_format)
            kv_format = replace(kv_format, resharded_format=worker.resharded_format, is_local=_is_local(kv_format.engine, role))
            models = (worker.model,) if ANY_MODEL in self.instance.models else self.instance.models
            domain = worker.nvlink_domain if worker.device_path in (DevicePath.AUTO.value, DevicePath.NIXL.value) else ""
            self._update(node=node, role=role, kv_format=kv_format, models=models, rack=node.rack, nvlink_domain=domain)

    def note_return(self) -> None:
        """Report that the instance is listed again. It was not checked meanwhile, so that time is no evidence of a hang."""

    def note_pause(self) -> None:
        """Send the instance no more prompts, because a response shows that it is paused. A check ends that."""
        name = self.client.name
        if not self._registry.is_engine_paused(name):
            self._registry.set_paused(name, is_paused=True)
            self._registry.check_soon(name)

    def close(self) -> None:
        """End any subscriptions to the instance."""
        self._follow_events([])

    async def list_models(self, headers: Mapping[str, str]) -> tuple[int, dict[str, Any]]:
        """Fetch ``/v1/models`` and update the instance's models. A malformed response counts as status 502."""
        status, raw = await self.client.fetch("/v1/models", headers)
        try:
            body = dict(from_json(raw))
            if status == 200:
                self._rename_models(body["data"])
                previous = self.instance.models
                self._update(models=tuple(str(card["id"]) for card in body["data"]) or (ANY_MODEL,))
                self._catalog.note_models(self.instance.kv_format.engine, self.instance.models, previous)
                self.adapter_paths = {card["id"]: str(card.get("root")) for card in body["data"] if card.get("parent")}
                self.adapters = list(self.adapter_paths)
                self._read_context(body["data"])
                self.cache.models = tuple(name for name in self.instance.models if name not in self.adapters)
        except (ValueError, KeyError, TypeError):
            message = f"the instance's /v1/models returned HTTP {status} without a list of models"
            return 502 if status == 200 else status, {"error": {"message": message, "type": "http_error", "code": status}}
        return status, body

    async def diagnose(self, error: PeerUnavailableError) -> PeerUnavailableError:
        """Reclassify a failure of this instance according to whether it is still alive."""
        return apply_health(error, is_healthy=await self.check_alive(DIAGNOSIS_SECONDS))

    async def check_alive(self, seconds: float) -> bool | None:
        """Return whether the instance is alive, or None if that does not show within ``seconds``."""
        try:
            async with running_timeout(seconds):
                await self.client.fetch(self.liveness_path)
        except PeerUnavailableError:
            self._down_at = self._clock.now()
            return False
        except (TimeoutError, OverloadedError):
            return None
        return True

    def explain_cache_fault(self) -> str:
        """Return why the router cannot follow the best source of its cache that the instance offers, or ""."""
        mirror = self.mirror
        feed_fault = self._excuse(self._feed_fault)
        if mirror is not None and mirror.is_working:
            is_fallback = feed_fault and not isinstance(mirror.ranks[0], FeedMirror)
            return describe_fallback(feed_fault, _FEED_RETRY_SECONDS) if is_fallback else ""
        fault = feed_fault or self._excuse(mirror.fault if mirror else "")
        return describe_loss(fault) if fault else ""

    def request_step(self) -> None:
        """Have the next check advance ``progressed_after``, if an idle engine does not do so by itself."""

    async def refresh_weights(self) -> None:
        """Read its weights and whether it is paused, as of this call. Raises KvferryError."""
        raise NotImplementedError

    def forget_weights(self) -> None:
        """Distrust what the instance has reported, because it has not responded or was not checked, and may have restarted."""
        self.weight_name = ""
        self.wanted_revision = None
        self.is_responding = False
        self._forgot_weights_at = self._clock.now()

    def was_down_after(self, moment: float) -> bool:
        return max(self.reset_at, self._down_at) > moment

    @property
    def restarted_at(self) -> float:
        """When it or its sidecar last seemed to restart. No check fails if it was not listed in between."""
        return max(self.reset_at, self._sidecar_changed_at)

    @property
    def num_ranks(self) -> int:
        """The number of data-parallel ranks."""
        return len(self.rank_loads)

    @property
    def is_leaving(self) -> bool:
        """Whether the instance has announced its shutdown, so that its exit is no crash."""
        return Feature.LEAVING in self.features

    async def diagnose_handoff(self, error: KvferryError, pair: Pair, monitors: Sequence[Self]) -> KvferryError:
        """Reclassify a failed hand-off between the instances of ``monitors``, which ``pair`` describes as it was chosen."""
        return error

    async def has_dropped(self, model: str, headers: Mapping[str, str]) -> bool:
        """List the models again, and return whether ``model`` is no longer among them."""
        with contextlib.suppress(TimeoutError, KvferryError):
            async with running_timeout(DIAGNOSIS_SECONDS):
                await self.list_models(headers)
        return model not in self.instance.models

    @property
    def _is_fleet_large(self) -> bool:
        return len(self._registry.records) > _MAX_SMALL_FLEET

    def _take_listing_turn(self) -> bool:
        """Return whether a routine check lists the models. A request for an unknown or a dropped model has them listed anyway."""
        now = self._clock.now()
        is_current = self._listed_at > max(self.reset_at, now - _LARGE_FLEET_MODELS_SECONDS)
        if self._is_fleet_large and is_current:
            return False
        self._listed_at = now
        return True

    def _read_features(self, headers: Mapping[str, str]) -> None:
        """Apply the features that the response to a health check announces."""
        self.kv_status = parse_status(headers.get(STATUS_HEADER, ""))
        revision = headers.get(REVISION_HEADER, "")
        self.wanted_revision = int(revision) if revision.isdecimal() and len(revision) < 20 else None
        features = frozenset(headers.get(FEATURES_HEADER, "").replace(",", " ").split())
        if features != self.features:
            self.features = features
            self._update(can_resume=Feature.RESUME in features, can_prove=Feature.PROOF in features)
        if record := self._registry.records.get(self.client.name):
            record.is_leaving = self.is_leaving

    def _note_weights(self, name: str) -> None:
        self.weight_name = name
        self.is_responding = True

    def _rename_models(self, cards: list[dict[str, Any]]) -> None:
        """Change the names in the instance's model list to those that clients use."""

    def _read_context(self, cards: list[dict[str, Any]]) -> None:
        lengths = [card["max_model_len"] for card in cards if isinstance(card.get("max_model_len"), int)]
        self.max_context_tokens = max(lengths, default=math.inf)

    def _excuse(self, fault: str) -> str:
        """Return "" in place of a feed that has always been empty. Its scheduler has none, and reports why itself."""
        return "" if fault.startswith(EMPTY) and self._feed_worked_at <= self.reset_at else fault

    def _follow_feed(self, num_ranks: int) -> bool:
        """Subscribe to the feed of each rank, and return whether the instance serves them."""
        now = self._clock.now()
        mirror = self.mirror
        if mirror is not None and isinstance(mirror.ranks[0], FeedMirror):
            self._feed_refused_at = max(self._feed_refused_at, mirror.ranks[0].refused_at)
            if mirror.fault or mirror.is_working:
                self._feed_fault = mirror.fault
            if mirror.is_working:
                self._feed_worked_at = now
        is_offered = Feature.RUNS in self.features and not self.requires_key
        if not is_offered or self._feed_refused_at <= self.reset_at:
            self._feed_fault = ""
        was_refused = mirror is not None and self._feed_refused_at > max(self.reset_at, now - _FEED_RETRY_SECONDS)
        if not is_offered or was_refused:
            return False
        create_mirror = partial(FeedMirror, self.client, self.instance.role, clock=self._clock, registry=self._registry)
        self._follow_events(list_feeds(num_ranks), create_mirror)
        return True

    def _follow_events(self, endpoints: list[str], create: Callable[[str, EngineCache], CacheMirror] = CacheMirror) -> None:
        """Subscribe to the KV events of each rank, or to none if one of them has no reachable endpoint."""
        if self.mirror is not None and self.mirror.endpoints != endpoints:
            self.mirror.close()
            self.mirror = None
        if self.mirror is None and endpoints and all(endpoints):
            self.mirror = InstanceMirror(endpoints, self.cache, create)

    def _report_load(self, num_requests: Sequence[int], capacity_tokens: int) -> None:
        """Apply the number of running and waiting requests of each data-parallel rank, and the capacity of all together."""
        name = self.client.name
        self.rank_loads.report(num_requests)
        for rank in self.cache.ranks:
            rank.num_blocks = self.cache.num_blocks // len(self.cache.ranks)
        if record := self._registry.records.get(name):
            record.num_ranks = len(self.rank_loads)
            record.backlog.kv.used_tokens = self.cache.usage * capacity_tokens
            record.backlog.kv.max_cached_tokens = self._measure_caches(capacity_tokens)
            record.backlog.kv.shares_prefixes = self.has_prefix_cache and record.num_ranks == 1
        self._scheduler.report_engine_load(name, sum(num_requests), self._clock.now(), capacity_tokens)

    def _measure_caches(self, capacity_tokens: int) -> float:
        """Return the tokens that the instance can cache in memory, or infinity if that is unknown."""
        if self.mirror is None or not capacity_tokens:
            return math.inf
        return max(capacity_tokens, self.measure_store())

    def measure_store(self) -> float:
        """Return the tokens that the instance's store holds in memory: 0 without a store, and infinity if that is unknown."""
        if self.store is None or self.store.worker is None:
            return 0
        layout = self.store.worker.layout
        return layout.blocks * layout.block_tokens or math.inf

    def _report_batch(self, report: BatchReport) -> None:
        if report.has_worked:
            self.worked_at = self._clock.now()
        self._scheduler.report_batch(self.client.name, report, self._clock.now())

    def _update(self, **changes: Any) -> None:
        if any(getattr(self.instance, name) != value for name, value in changes.items()):
            self.instance = replace(self.instance, **changes)
        fingerprint = self.instance.kv_format.fingerprint
        if fingerprint and self._weight_version == CHECKPOINT_VERSION:
            self.weights = fingerprint
        else:
            self.weights = self._weight_version or fingerprint
        self._registry.update_instance(self.instance, self._clock.now())
