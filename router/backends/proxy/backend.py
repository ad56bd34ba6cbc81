"""Tracks the proxied instances of one kind of engine, their models and their hand-off reports."""

from __future__ import annotations

import asyncio
import contextlib
import math
from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping, Sequence
from typing import Any, ClassVar, Generic, TypeVar

from pydantic_core import from_json, to_json

from kvferry.common.protocol.trails import Feature
from kvferry.common.supervisor import surviving
from kvferry.common.waiting import shield
from kvferry.config import Placement, RouterConfig
from kvferry.errors import InvalidRequestError, KvferryError, NoWorkersError, PeerUnavailableError, Stage, StaleGrantError, Where
from kvferry.handoff import HandoffReport
from kvferry.node import NodeInfo
from kvferry.proto.codec import api, rpc
from kvferry.router.api.auth import EngineKey
from kvferry.router.api.headers import filter_headers
from kvferry.router.backends.proxy.aborts.tracker import AbortTracker
from kvferry.router.backends.proxy.adapters.keeper import AdapterKeeper
from kvferry.router.backends.proxy.client import Client
from kvferry.router.backends.proxy.http.session import Session
from kvferry.router.backends.proxy.marks import Sampler
from kvferry.router.backends.proxy.miss_tracking import MissLedger
from kvferry.router.backends.proxy.monitor import ProxyMonitor
from kvferry.router.backends.proxy.ranks import RankAssignment
from kvferry.router.backends.proxy.resume.moves import Mover
from kvferry.router.backends.proxy.weights.calls import WeightCalls
from kvferry.router.backends.proxy.weights.orders import WeightOrders
from kvferry.router.backends.proxy.weights.updater import WeightUpdater
from kvferry.router.backends.proxy.withdrawal.keeper import WithdrawalKeeper
from kvferry.router.cluster import Cluster
from kvferry.router.fleet.instances import ANY_MODEL, Instance, Pair
from kvferry.router.fleet.lag import running_timeout
from kvferry.router.fleet.refusals import explain_with_refusal
from kvferry.router.scheduling.history import RoutingHistory
from kvferry.router.scheduling.peers.messages import Route
from kvferry.router.shared.state import HOUR
from kvferry.types import RequestId, Role

M = TypeVar("M", bound=ProxyMonitor)

_CALL_SECONDS = 2.0
_TOKENIZE_SECONDS = 30.0
# Pause in requests for hand-off reports to a sidecar that is unreachable.
_REPORT_PAUSE_SECONDS = 10.0
_RETENTION_SECONDS = 120.0
_MAX_STATIC_DRAINS = 4096
_ABSENT_CHECK_SECONDS = 1.0
# Minimum time between model listings that a request triggers, if its model is unknown and if it is known.
_UNKNOWN_REFRESH_SECONDS = 1.0
_KNOWN_REFRESH_SECONDS = 10.0


class ProxyBackend(ABC, Generic[M]):
    """The instances that sidecars announce or ``--prefill`` and ``--decode`` name. It owns ``session``."""

    engine: ClassVar[str]
    weight_updater: WeightUpdater
    """Set by the backends whose engines can update their weights."""

    def __init__(self, cluster: Cluster, config: RouterConfig, session: Session) -> None:
        self.clock = cluster.clock
        self.drivers = cluster.drivers
        self.ids = cluster.ids
        self.peers = cluster.peers
        self.registry = cluster.registry
        self.rng = cluster.rng
        self.scheduler = cluster.scheduler
        self.spawn = cluster.spawn
        self._catalog = cluster.catalog
        self._channels = cluster.channels
        self._count_handoff = cluster.count_handoff
        self._evidence = cluster.evidence
        self._is_own_fault = cluster.is_own_fault
        self._on_demand = cluster.on_demand
        self._rank_history = cluster.rank_history
        self._require_listing = cluster.require_listing
        self._shared = cluster.shared
        self._suspensions = cluster.suspensions
        self.history = RoutingHistory() if config.placement is not Placement.LOAD else None
        cluster.flights.route_listeners.append(self._record_route)
        self.misses = MissLedger(
            channels=cluster.channels,
            clock=cluster.clock,
            metrics=cluster.metrics,
            registry=cluster.registry,
            spawn=cluster.spawn,
        )
        self.max_failovers = config.max_failovers
        self.monitors: dict[str, M] = {}
        self.adapters = AdapterKeeper(
            self.engine, self.monitors, clock=cluster.clock, peers=cluster.peers, registry=cluster.registry, shared=cluster.shared
        )
        self.aborts = AbortTracker(
            self.engine, self._send_abort, erased=cluster.erased, ids=cluster.ids, shared=cluster.shared, spawn=cluster.spawn
        )
        self.sampler: Sampler | None = None
        self.mover = Mover(
            self.monitors,
            clock=cluster.clock,
            peers=cluster.peers,
            registry=cluster.registry,
            scheduler=cluster.scheduler,
            spawn=cluster.spawn,
        )
        self.decoding: dict[object, str] = {}  # The name of the instance that each attempt is decoding on.
        self._watches: dict[str, asyncio.Future[None]] = {}  # Health checks of instances that have left but still decode.
        self.withdrawals = WithdrawalKeeper(
            self.engine, self.monitors, clock=cluster.clock, registry=cluster.registry, shared=cluster.shared, spawn=cluster.spawn
        )
        self.weights = WeightOrders(
            self.engine,
            self.monitors,
            clock=cluster.clock,
            registry=cluster.registry,
            shared=cluster.shared,
        )
        self._names: dict[str, str] = {}  # By URL.
        self._static: dict[str, Role] = {}
        self._absent_since: dict[str, float] = {}
        self._drained: set[str] = set()
        self._static_drains = cluster.shared.add_topic(f"{self.engine}-drains", str, HOUR, _MAX_STATIC_DRAINS)
        self._stopping: set[str] = set()  # Instances that wait for their requests to be moved before they shut down.
        self._stall_seconds = config.stall_timeout
        self._session = session
        self._key = EngineKey(config.engine_api_key_file)
        self._next_refresh = {True: -math.inf, False: -math.inf}  # By whether the requested model is known.
        self._refresh: asyncio.Future[None] | None = None
        for url in (*config.decode, *config.prefill) if config.engine.value == self.engine else ():
            role = Role.PREFILL if url not in config.decode else Role.BOTH if url in config.prefill else Role.DECODE
            self._static[self._ensure_monitor(url, role).client.name] = role

    def create_rank_assignment(self, monitors: Mapping[str, ProxyMonitor]) -> RankAssignment:
        return RankAssignment(monitors, clock=self.clock, rank_history=self._rank_history)

    def to_fleet_time(self, local_time: float) -> float:
        return self._shared.to_fleet_time(local_time)

    def discover(self, nodes: Sequence[NodeInfo]) -> list[Instance]:
        """Return the configured and the announced instances, except those that were drained.

        An instance stays while its sidecar is listed without an engine, as happens briefly during a weight update.
        """
        if not self.monitors and not any(node.engine.kind == self.engine for node in nodes if node.engine):
            return []
        sidecars = {node.address.node: node for node in nodes}
        incarnations = {node.address: node for node in nodes}  # Live sidecars can have one name.
        first_ranks = [
            node for node in nodes if node.worker and node.worker.role is Role.STORE and not node.worker.layout.tp_rank
        ]
        # With several pipeline stages, the first stage's store is the one that is kept.
        first_ranks.sort(key=lambda each: each.address.node, reverse=True)
        stores = {node.sidecar: node for node in first_ranks}
        for node in sorted((each for each in nodes if each.engine), key=lambda each: not each.draining):
            if (engine := node.engine) and engine.kind == self.engine and engine.url:
                monitor = self._ensure_monitor(engine.url, engine.worker.role)
                monitor.apply_announcement(node, engine.worker, self._static.get(monitor.client.name, engine.worker.role))
                self._drained.discard(monitor.client.name)
        instances = []
        now = self.clock.now()
        for name, monitor in list(self.monitors.items()):
            known = monitor.instance.node
            sidecar = (incarnations.get(known.address) or sidecars.get(known.address.node)) if known else None
            monitor.store = stores.get(monitor.instance.label)
            if sidecar and sidecar is not sidecars[sidecar.address.node]:
                monitor.store = None  # A store is known by its sidecar's name.
            if name in self._static:
                self._follow_static_drain(name, sidecar)
            if sidecar and sidecar.draining:
                self._drained.add(name)
            if name not in self._drained and (
                name in self._static or (sidecar and (not sidecar.engine or sidecar is known or sidecar == known))
            ):
                if self._absent_since.pop(name, None) is not None and name not in self._watches:
                    monitor.note_return()
                    monitor.forget_weights()
                instances.append(monitor.instance)
            elif name in self._watches:
                continue
            elif name in self.decoding.values():
                self._watches[name] = self.spawn(self._watch_absent(monitor))
            elif now - self._absent_since.setdefault(name, now) > _RETENTION_SECONDS and name not in self._static:
                self._forget(name)
        self.misses.in_service = {each.label: self.monitors[each.name] for each in instances}
        self.withdrawals.apply()
        self.weights.apply()
        self._sweep()
        return instances

    @abstractmethod
    async def probe(self, pair: Pair) -> None:
        """Check one instance's health, or whether a pair that failed may be tried again."""

    def suspend(self, pair: Pair, error: KvferryError, seconds: float) -> None:
        """Take a pair out of service for at least ``seconds``."""
        self._suspensions.add(pair, error, seconds)
        self._evidence.report_failure(pair, error)

    async def list_models(self, headers: Mapping[str, str]) -> tuple[int, dict[str, Any]]:
        """Merge the decode instances' lists, asking one instance per distinct set of models so that it checks the API key."""
        groups: dict[object, list[M]] = {}
        for record in sorted(self.registry.records.values(), key=lambda record: not record.is_ready):
            if (instance := record.instance).role.decodes and instance.name in self.monitors:
                key = instance.name if ANY_MODEL in instance.models else instance.models
                groups.setdefault(key, []).append(self.monitors[instance.name])
        results = await asyncio.gather(*(_list_first(group, filter_headers(headers)) for group in groups.values()))
        if cards := {card["id"]: card for status, body in results if status == 200 for card in body["data"]}:
            return 200, {"object": "list", "data": list(cards.values())}
        if refusal := next((result for result in results if result[0] < 500), None):
            return refusal
        why = explain_with_refusal(self.registry.nodes())
        raise NoWorkersError("no decode instance is available", where=Where(stage=Stage.DECODE), why=why, hint="See /ready.")

    def resolve_model(self, name: str) -> str:
        """Return ``name``, or the first decode instance's base model if the request names none."""
        decodes = () if name else self.registry.find_decodes(ANY_MODEL, self.engine)
        return name or next((model for each in decodes for model in each.instance.models if model), ANY_MODEL)

    def find_only_model_at_zero(self) -> str | None:
        """Return the fleet's base model if there is exactly one, it is of this engine, and it is scaled to zero."""
        only = self._catalog.find_only_model() if self._on_demand.names else None
        if only is None or not self._on_demand.is_at_zero(only):
            return None
        return only if self.registry.known_models[only].engine == self.engine else None

    async def tokenize(self, body: Mapping[str, Any]) -> list[int]:
        """Tokenize an operator's text on the least loaded instance of its model. Raises KvferryError."""
        records = [each for name, each in self.registry.records.items() if name in self.monitors and each.is_ready]
        if not (serving := [each for each in records if {body["model"], ANY_MODEL}.intersection(each.instance.models)]):
            raise NoWorkersError("no instance is ready to tokenize the text", hint="Give token IDs or a key instead.")
        client = self.monitors[min(serving, key=lambda each: each.load).instance.name].client
        headers = {"content-type": "application/json", **client.key.get_headers()}
        try:
            async with running_timeout(_TOKENIZE_SECONDS):
                _, raw = await client.fetch("/tokenize", headers, to_json(body))
        except TimeoutError:
            raise PeerUnavailableError("tokenizing the text timed out", where=Where(peer=client.name)) from None
        try:
            return [int(token) for token in from_json(raw)["tokens"]]
        except (ValueError, LookupError, TypeError):  # The response is not quoted, because it may repeat the text.
            raise InvalidRequestError(f"{client.name} could not tokenize the text", hint="Its log names the cause.") from None

    async def refresh_models(self, model: str, headers: Mapping[str, str]) -> None:
        """List models with a request's credentials: on key-protected instances, or everywhere if ``model`` is unknown.

        In the second case this waits for the result, so that an adapter can be used as soon as it is loaded.
        Raises NoWorkersError if the model has lost its instances, or if the router may not know of them yet.
        """
        registry = self.registry
        await self.adapters.ensure_loaded(model)
        settling_seconds = self._catalog.get_settling_seconds(self.clock.now())
        if settling_seconds and model and not registry.is_known_model(model):
            await asyncio.sleep(settling_seconds)
        now = self.clock.now()
        is_known = registry.serves(model, self.engine)
        key = {"authorization": headers["authorization"]} if "authorization" in headers else {}
        if (key or not is_known) and now >= self._next_refresh[is_known]:
            self._next_refresh[is_known] = now + (_KNOWN_REFRESH_SECONDS if is_known else _UNKNOWN_REFRESH_SECONDS)
            self._refresh = self.spawn(self._list_each(key, only_protected=is_known))
        if not is_known and self._refresh is not None:
            await shield(self._refresh)
        if model and not registry.serves(model, self.engine):
            is_expected = registry.is_away(model) or registry.is_changing(model, self.engine, now)
            if not (is_expected or self._on_demand.is_at_zero(model) or self._may_serve_unlisted(model)):
                self._require_listing(model)

    def _may_serve_unlisted(self, model: str) -> bool:
        """Return whether a request should try the decode instances whose models are unknown, such as for lack of a key."""
        registry = self.registry
        if registry.is_absent(model) or not registry.serves(ANY_MODEL, self.engine):
            return False
        is_any_identified = bool(registry.known_models)
        return not is_any_identified or bool(registry.list_ready(ANY_MODEL, self.engine, side=1))

    def request_report(self, prefill: M, name: RequestId, address: str) -> asyncio.Future[HandoffReport | None] | None:
        """Start fetching and counting a hand-off's report from the sidecar at ``address``, unless that recently failed."""
        if self.clock.now() < prefill.reports_paused_until:
            return None
        return self.spawn(self._get_report(prefill, name, address))

    async def close(self) -> None:
        for watch in self._watches.values():
            watch.cancel()
        for monitor in self.monitors.values():
            monitor.close()
        await self._session.close()

    async def _get_report(self, prefill: M, name: RequestId, address: str) -> HandoffReport | None:
        started = self.clock.now()
        try:
            report = await rpc.call(self._channels.to(address), api.GET_HANDOFF, name, _CALL_SECONDS, address)
        except KvferryError as error:
            if error.where.stage is not None and error.where.peer != address:  # The hand-off failed, not this call.
                self._count_handoff(error)
            # A StaleGrantError only means that the decode instance requested no KV.
            elif not (isinstance(error, StaleGrantError) or self._is_own_fault(error, started)):
                prefill.reports_paused_until = self.clock.now() + _REPORT_PAUSE_SECONDS
            return None
        self._count_handoff(report)
        return report

    async def _watch_absent(self, monitor: M) -> None:
        """Go on checking an instance that has left the registry while requests finish on it.

        Otherwise those that do not stream would time out for lack of progress, and none would notice if it hangs.
        """
        name = monitor.client.name
        try:
            while name in self.decoding.values() and name not in self.registry.records:
                with surviving("health checks"), contextlib.suppress(KvferryError):
                    await self.probe(Pair(monitor.instance, monitor.instance))
                await asyncio.sleep(_ABSENT_CHECK_SECONDS)
        finally:
            del self._watches[name]
        if name not in self.registry.records:
            self._absent_since.setdefault(name, self.clock.now())

    def _record_route(self, route: Route) -> None:
        """Add another router's request to the routing history."""
        if self.history is not None:
            self.history.record(route.prefixes, route.names)
            for name, rank in route.ranks.items():
                self._rank_history.record(name, route.prefixes, rank)

    def _move_requests(self, checked: M) -> None:
        """Go on emptying the instances that are leaving, after a health check has shown whether one is, or has room."""
        (self._stopping.add if Feature.LEAVING in checked.features else self._stopping.discard)(checked.client.name)
        self._sweep()

    def _sweep(self) -> None:
        self.mover.sweep(self._drained | self._stopping | self.registry.withdrawn)

    def _follow_static_drain(self, name: str, sidecar: NodeInfo | None) -> None:
        """Share the drain of an instance that a flag names. Its sidecar exits, so a later router could not learn of it."""
        if sidecar is None:
            if self._static_drains.get(name):
                self._drained.add(name)
        elif sidecar.draining:
            self._static_drains.put(name, sidecar.address.node)
        elif sidecar.engine:
            self._static_drains.remove(name)

    def _ensure_monitor(self, url: str, role: Role) -> M:
        if url not in self._names:
            client = Client(self._session, url, self._key)
            self._names[url] = client.name
            self.monitors[client.name] = self._create_monitor(client, role)
        return self.monitors[self._names[url]]

    async def _send_abort(self, name: str, ids: Collection[str], headers: Mapping[str, str]) -> bool:
        """Abort requests on an instance, and return whether it has accepted that. Raises KvferryError."""
        monitor = self.monitors.get(name)
        if monitor is None:
            return False
        key = {"authorization": headers["authorization"]} if "authorization" in headers else {}
        return await self._abort_at(monitor.client, ids, {"content-type": "application/json", **key})

    async def _abort_at(self, client: Client, ids: Collection[str], headers: dict[str, str]) -> bool:
        """Call the engine's own route, if it has one."""
        return False

    @abstractmethod
    def _create_monitor(self, client: Client, role: Role) -> M: ...

    def _create_weight_updater(self, calls: WeightCalls) -> WeightUpdater:
        return WeightUpdater(self.weights, calls, clock=self.clock, peers=self.peers, registry=self.registry, shared=self._shared)

    def _forget(self, name: str) -> None:
        monitor = self.monitors.pop(name)
        monitor.close()
        self._session.forget(monitor.client.url)
        self._names = {url: each for url, each in self._names.items() if each != name}
        self._drained.discard(name)
        self._stopping.discard(name)
        self.registry.withdrawn.discard(name)
        self.registry.set_outdated(name, "")
        self.registry.set_paused(name, is_paused=False)
        self._suspensions.lift(name)
        del self._absent_since[name]

    async def _list_each(self, headers: Mapping[str, str], *, only_protected: bool) -> None:
        records = self.registry.records
        ready = [each for name, each in self.monitors.items() if name in records and records[name].is_ready]
        await asyncio.gather(*(_list_first([each], headers) for each in ready if each.requires_key or not only_protected))


async def _list_first(monitors: Sequence[M], headers: Mapping[str, str]) -> tuple[int, dict[str, Any]]:
    """Return the model list of the first instance that responds."""
    for monitor in monitors:
        try:
            async with running_timeout(_CALL_SECONDS):
                return await monitor.list_models(headers)
        except (PeerUnavailableError, TimeoutError):
            continue
    return 503, {}
