"""The vLLM instances of a router, and the state that requests to them share."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from kvferry.common.pacing import gather_paced
from kvferry.common.protocol.formats import strip_placement
from kvferry.common.protocol.trails import Feature
from kvferry.config import Placement, RouterConfig
from kvferry.errors import KvferryError, PeerUnavailableError, Stage, Where
from kvferry.handoff import HandoffReport
from kvferry.node import NodeInfo
from kvferry.proto.codec import api, rpc
from kvferry.router.backends.proxy.adapters.resolving import AdapterSpreader
from kvferry.router.backends.proxy.backend import ProxyBackend
from kvferry.router.backends.proxy.client import Client
from kvferry.router.backends.proxy.http.session import Session
from kvferry.router.backends.proxy.prefixes.finder import PrefixFinder
from kvferry.router.backends.vllm.bodies import keepers
from kvferry.router.backends.vllm.monitor import Monitor
from kvferry.router.backends.vllm.overlap import Overlap
from kvferry.router.backends.vllm.prefetch import Prefetcher
from kvferry.router.backends.vllm.weight_calls import VllmWeightCalls
from kvferry.router.cluster import Cluster
from kvferry.router.fleet.blame import RolloutError, recast
from kvferry.router.fleet.ids import shorten_id
from kvferry.router.fleet.instances import VLLM, Instance, Pair
from kvferry.router.payloads.bodies import write
from kvferry.router.scheduling.policy import Demand, Failures, Flight
from kvferry.router.shared.state import DAY
from kvferry.types import RequestId, Role

log = logging.getLogger(__name__)

ABORT_PATH = "/inference/v1/abort_requests"

_DECLINE_SECONDS = 2.0
# A request that is queued for longer is dispatched after its prefill.
_START_SECONDS = 300.0
# A pair whose hand-offs all fail is suspended for these times in turn. They are short because a weight update has this effect.
_SUSPENSION_SECONDS = (3.0, 7.0, 12.0)
_MAX_MOVED_RESPONSES = 4096


class VllmBackend(ProxyBackend[Monitor]):
    """The backend for vLLM's ``kv_transfer_params`` protocol."""

    engine = VLLM

    def __init__(self, cluster: Cluster, config: RouterConfig, session: Session) -> None:
        self.metrics = cluster.metrics
        self.running = cluster.running
        self._acquire = cluster.acquire
        self._report_stall = cluster.report_stall
        super().__init__(cluster, config, session)
        self.weight_updater = self._create_weight_updater(VllmWeightCalls(self.weights.sign))
        self.overlap = Overlap()
        self.ignores_reserved_fields = config.ignore_reserved_fields
        self._mixed_models: set[str] = set()  # Models whose instances announce different fingerprints.
        # Maps the ID of each moved response to the name of its new instance.
        self._moved_responses = cluster.shared.add_topic("moved-responses", str, DAY, _MAX_MOVED_RESPONSES)
        is_joint = config.placement is Placement.JOINT or (config.placement is Placement.AUTO and config.tpot_objective > 0)
        self._is_predictive = is_joint or bool(config.placement_plugin)
        self.prefixes = PrefixFinder(
            is_predictive=self._is_predictive,
            clock=cluster.clock,
            directory=cluster.directory,
            erased=cluster.erased,
            get_directory_error=cluster.get_directory_error,
            metrics=cluster.metrics,
            registry=cluster.registry,
            rng=cluster.rng,
            spawn=cluster.spawn,
        )
        self.prefetcher = Prefetcher(
            self.prefixes,
            channels=cluster.channels,
            clock=cluster.clock,
            rng=cluster.rng,
            scheduler=cluster.scheduler,
            spawn=cluster.spawn,
        )
        self._spreader = AdapterSpreader(self.adapters, clock=cluster.clock, registry=cluster.registry, spawn=cluster.spawn)

    async def refresh_models(self, model: str, headers: Mapping[str, str]) -> None:
        await super().refresh_models(model, headers)
        self._spreader.note_request(model, headers)

    def discover(self, nodes: Sequence[NodeInfo]) -> list[Instance]:
        workers = [node.engine.worker for node in nodes if node.engine]
        announced = {(worker.model, (worker.resharded_format or worker).fingerprint) for worker in workers}
        versions = {(model, strip_placement(fingerprint)) for model, fingerprint in announced}
        self._mixed_models = {model for model, count in Counter(model for model, _ in versions).items() if count > 1}
        return super().discover(nodes)

    async def probe(self, pair: Pair) -> None:
        """Check one instance's health, or whether a degraded pair may be tried again."""
        if not pair.is_aggregated:
            self._suspensions.check(pair)
            return
        monitor = self.monitors[pair.decode.name]
        record = self.registry.records.get(pair.decode.name)
        # A stale count would keep requests away from the instance.
        is_shared = bool(record and record.backlog.decodes.num_foreign)
        # Duties follow the load of all routers, and only a scrape shows that of routers which share no directory.
        has_duty = bool(record and record.duty)
        follows_load = self._is_predictive or is_shared or has_duty
        try:
            await monitor.check(follows_events=self.history is not None, follows_load=follows_load, fleet=self.monitors.values())
        except PeerUnavailableError:
            self.overlap.forget(pair.decode.name)
            raise
        finally:
            self._move_requests(monitor)
            await self.weights.check(monitor)
        await self.withdrawals.check(monitor)
        if monitor.keeping.take_turn():
            _ = self.spawn(self._probe_keeping(monitor))
        if self._mixed_models.intersection(monitor.instance.models):
            await monitor.refresh_fingerprint()
        if self.history is not None:
            self.prefixes.update(monitor)
        failing_sources = monitor.handoffs.take_failing()
        failed_models = monitor.handoffs.failed_models
        for source, num_suspensions in failing_sources.items():
            sender = self.monitors.get(source)
            if sender is None or await sender.was_just_paused() or await monitor.was_just_paused():
                continue
            failing = Pair(sender.instance, monitor.instance)
            hint = "The decode instance's log names the cause."
            error = PeerUnavailableError("all recent hand-offs failed", where=Where(Stage.HANDOFF, str(failing)), hint=hint)
            if (models := failed_models[source]).issubset(monitor.adapters):
                for adapter in models:
                    self._evidence.report_failure(failing, recast(error, RolloutError), adapter)
                continue
            self.suspend(failing, error, _SUSPENSION_SECONDS[:num_suspensions][-1])
        self.mover.rebalance(pair.decode.name)

    async def fetch_weight_salts(self, labels: Collection[str]) -> dict[str, str]:
        """Return the salt of each instance's current weights in block keys, by label. It omits those that cannot report one."""
        monitors = [each for each in self.monitors.values() if each.instance.label in labels]
        salts = await gather_paced(Monitor.fetch_weight_salt, monitors)
        return {each.instance.label: salt for each, salt in zip(monitors, salts, strict=True) if salt is not None}

    def find_response_owner(self, response_id: object) -> str | None:
        """Return the name of the instance that stores a response, or None if the ID names no known instance."""
        if not isinstance(response_id, str):
            return None
        if owner := self._moved_responses.get(shorten_id(response_id)):
            return owner
        return next((name for name, each in self.monitors.items() if response_id.endswith(each.client.tag)), None)

    def note_response_owner(self, response_id: str, name: str) -> None:
        """Remember which instance has resumed a response, whose ID still names the one that started it."""
        self._moved_responses.put(shorten_id(response_id), name)

    def splits_samples(self, model: str) -> bool:
        """Return whether every decode instance of a model can serve all samples of a request from one hand-off."""
        records = self.registry.find_decodes(model, self.engine)
        return all(Feature.SAMPLES in self.monitors[each.instance.name].features for each in records if each.is_ready)

    async def place_session(self, model: str, failures: Failures, deadline: float) -> Flight:
        """Choose the instance of a WebSocket session. The caller must finish the flight."""
        return await self._acquire(Demand(model, aggregated=True, engine=self.engine), failures, deadline)

    def blame(self, pair: Pair, error: KvferryError, started: float) -> bool:
        """Report the failure of a call that began at ``started``, or return False if a stall of the router explains it."""
        if self._is_own_fault(error, started):
            return False
        self._evidence.report_failure(pair, error)
        return True

    async def await_start(self, prefill: str, params: Mapping[str, Any]) -> bool:
        """Wait for the first prefill step of a transfer. Return False if its sidecar cannot report one.

        A failure blames no instance, because the prefill response shows whatever is wrong with it.
        """
        name, (address, *_) = keepers(params)
        try:
            await rpc.call(self._channels.to(address), api.AWAIT_START, name, _START_SECONDS, address)
        except KvferryError as error:
            log.debug("the start of a prefill was not reported: %s", error)
            return False
        return True

    def fetch_report(self, prefill: Monitor, params: Mapping[str, Any]) -> asyncio.Future[HandoffReport | None] | None:
        """Start fetching and counting a hand-off's report, or return None if the prefill instance cannot provide one."""
        name, addresses = keepers(params)
        # With one daemon per rank, a report would cover only part of the KV.
        return self.request_report(prefill, name, addresses[0]) if len(set(addresses)) == 1 else None

    def release(self, params: Mapping[str, Any]) -> None:
        """Tell a prefill instance's connectors to free KV that will not be fetched. Otherwise they hold it for a minute."""
        name, addresses = keepers(params)
        for address in dict.fromkeys(addresses):
            _ = self.spawn(_decline(name, address))

    async def _probe_keeping(self, monitor: Monitor) -> None:
        if params := await monitor.keeping.probe(monitor.instance.models[0]):
            self.release(params)

    async def _abort_at(self, client: Client, ids: Collection[str], headers: dict[str, str]) -> bool:
        status, _ = await client.fetch(ABORT_PATH, headers, write({"request_ids": list(ids)}))
        return status == 200

    def _create_monitor(self, client: Client, role: Role) -> Monitor:
        return Monitor(
            client,
            role,
            self._stall_seconds,
            catalog=self._catalog,
            clock=self.clock,
            registry=self.registry,
            report_stall=self._report_stall,
            running=self.running,
            scheduler=self.scheduler,
        )

    def _forget(self, name: str) -> None:
        super()._forget(name)
        self.overlap.forget(name)
        for monitor in self.monitors.values():
            monitor.handoffs.forget(name)
        self.prefixes.forget(name)


async def _decline(name: RequestId, address: str) -> None:
    channel = rpc.connect(address)
    try:
        await rpc.call(channel, api.DECLINE, name, _DECLINE_SECONDS, f"engine at {address}")
    except KvferryError as error:
        log.debug("could not release unused KV blocks: %s", error)
    finally:
        await channel.close()
