"""Keeps the registry current by polling the directory and running probes, and assigns pairs to requests."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Coroutine
from functools import partial
from random import Random
from typing import Any, TypeVar

from kvferry.clock import Clock
from kvferry.common.logs import shown
from kvferry.common.metrics import Metrics
from kvferry.common.pacing import gather_paced
from kvferry.common.redact import redact
from kvferry.common.supervisor import report_failure, restarting
from kvferry.common.waiting import wait_for_event
from kvferry.errors import (
    CancelledByCallerError,
    ChecksumMismatchError,
    InternalError,
    KvferryError,
    NoWorkersError,
    OverloadedError,
    Stage,
    Where,
)
from kvferry.handoff import HandoffReport
from kvferry.kvstore.directory import Directory
from kvferry.node import NodeInfo
from kvferry.proto.codec.channels import Channels
from kvferry.router.admission.gate import Gate
from kvferry.router.admission.peers import Peers
from kvferry.router.fleet.blame import may_be_lag
from kvferry.router.fleet.catalog import Catalog
from kvferry.router.fleet.coverage import assess_models
from kvferry.router.fleet.ids import IdSource
from kvferry.router.fleet.instances import Pair
from kvferry.router.fleet.lag import RunningClock
from kvferry.router.fleet.listings import Listings
from kvferry.router.fleet.loading import MAX_LOADING_SECONDS, Loading
from kvferry.router.fleet.records import Record
from kvferry.router.fleet.refusals import explain_unannounced, explain_with_refusal
from kvferry.router.fleet.registry import Registry
from kvferry.router.fleet.suspensions import Suspensions
from kvferry.router.links.health import LinkHealth
from kvferry.router.request.backend import Backend
from kvferry.router.request.evidence import Evidence
from kvferry.router.request.factory import DriverFactory
from kvferry.router.request.trials import Trials
from kvferry.router.scheduling.policy import Demand, Failures, Flight, PlacementPolicy
from kvferry.router.scheduling.ranks import RankHistory
from kvferry.router.scheduling.scheduler import Scheduler
from kvferry.router.scheduling.sharing import FlightExchange
from kvferry.router.shared.cipher import Cipher
from kvferry.router.shared.crash_records import CrashRecords
from kvferry.router.shared.erased import ErasedTenants
from kvferry.router.shared.state import SharedState
from kvferry.router.shared.stores import open_store
from kvferry.router.shared.streams import open_stream

log = logging.getLogger(__name__)

T = TypeVar("T")

_POLL_SECONDS = 0.5
# An unchanged listing is applied again after this time, so that backends release the state of instances that have left.
_REAPPLY_SECONDS = 60.0
# A sidecar reconnects to a restarted directory within 1 s, and repeats its announcement within another 2 s.
_ANNOUNCE_SECONDS = 5.0
_MAX_NODES_IN_ONE_STEP = 1024
# How long a request waits for instances that have vanished from the directory, or that are scaled to zero.
_ABSENCE_SECONDS = 60.0
_NO_PAIR = "no compatible prefill/decode pair is ready"
_SEE_READY = "See /ready for the state of each instance, and retry."
# Instances that start together are announced and probed a moment apart.
_MIN_LOGGED_GAP_SECONDS = 3.0
_MIN_LOGGED_STALL_SECONDS = 1.0
_STALL_LOG_INTERVAL_SECONDS = 10.0


class Cluster:
    """The state and connections that all requests of a router share.

    Only the constructors that wire the process take a cluster. They give each component the parts that it uses.

    Attributes:
        has_new_directory: The directory has started with this router, so running sidecars have yet to announce themselves.
        running: Tells how much of the time on ``clock`` the router itself has lost.
        stall_listeners: One callback per running request, called with the name of a hung instance and the error.
    """

    def __init__(
        self, directory: Directory, channels: Channels, clock: Clock, metrics: Metrics, policy: PlacementPolicy | None = None
    ) -> None:
        self.registry = Registry()
        self.scheduler = Scheduler(self.registry, policy)
        self.loading = Loading(self.registry)
        self.rank_history = RankHistory()
        self.evidence = Evidence(self.registry, clock)
        self.directory = directory
        self.directory_error: KvferryError | None = None
        self.has_new_directory = False
        self.channels = channels
        self.clock = clock
        self.running = RunningClock(clock)
        self.metrics = metrics
        self.gate = Gate(self.scheduler, clock, metrics, self.running)
        self.on_demand = self.gate.controller.on_demand
        self.shared = SharedState(clock, open_store(directory))
        self.peers = Peers(self.shared, self.registry, self.gate.controller, clock.now)
        self.cipher = Cipher()
        self.flights = FlightExchange(
            self.shared.router_id, self.scheduler, clock, self.peers.has_any, cipher=self.cipher, faults=self.shared.faults
        )
        self.crash_records = CrashRecords(self.shared, self.cipher, clock.now)
        self.trials = Trials(self.registry, self.peers, clock.now)
        self.erased = ErasedTenants(self.shared)
        self.peers.get_latest_erase = lambda: self.erased.latest
        self.catalog = Catalog(self.shared, self.registry)
        self.suspensions = Suspensions(self.shared, self.registry)
        self.shared.subscribers.append(lambda: self.suspensions.apply(clock.now()))
        self._listing: tuple[NodeInfo, ...] = ()
        self._listings: Listings | None = None  # None until the directory is first polled.
        self._listed_at = clock.now()
        self._started_at = clock.now()
        self._has_surveyed = False  # Whether the directory has listed the running instances, and they have been probed.
        self._changed = asyncio.Event()
        self._background: set[asyncio.Task[Any]] = set()
        self._logged_mismatches: set[str] = set()
        # Why each model cannot be disaggregated, and since when (infinity once logged).
        self._gaps: dict[str, tuple[str, float]] = {}
        self._logged_stall_at = -math.inf
        self.ids = IdSource()
        self.rng = Random()
        self.drivers = DriverFactory(
            acquire=self.acquire,
            clock=self.clock,
            count_handoff=self.count_handoff,
            crash_records=self.crash_records,
            evidence=self.evidence,
            gate=self.gate,
            metrics=self.metrics,
            peers=self.peers,
            registry=self.registry,
            rng=self.rng,
            running=self.running,
            scheduler=self.scheduler,
            spawn=self.spawn,
            trials=self.trials,
        )
        self.stall_listeners = self.drivers.stall_listeners
        metrics.gauge("directory_up").set_function(lambda: self.directory_error is None)

    async def run(self, backend: Backend) -> None:
        """Poll and probe until cancelled. A slow directory does not delay probes."""
        self.apply_listing((), backend)
        async with asyncio.TaskGroup() as tasks:
            _ = tasks.create_task(self.running.run(self._log_stall))
            _ = tasks.create_task(self._poll(backend, tasks))
            if stream := open_stream(self.directory):
                _ = tasks.create_task(self.flights.run(stream))
            if link := getattr(self.directory, "link", None):
                _ = tasks.create_task(self.shared.faults.run(link, self.get_directory_error))
            await self._keep_probing(backend, tasks)

    def is_ready(self) -> bool:
        """Return whether the router should get requests. Those for a model that is scaled to zero are what starts it."""
        return self.registry.is_ready() or (self._has_surveyed and bool(self.on_demand.names))

    def is_starting(self) -> bool:
        """Return whether the router is about to find instances that were running before it started."""
        return not self._has_surveyed and self.directory_error is None

    async def wait_for_start(self, model: str) -> None:
        """Wait until a router that is starting has found instances for a model, or for any if the name is empty."""
        while self.is_starting() and not self.registry.can_serve_model(model):
            await wait_for_event(self._changed, _POLL_SECONDS)

    @restarting("health checks")
    async def _keep_probing(self, backend: Backend, tasks: asyncio.TaskGroup) -> None:
        while True:
            self._start_probes(backend, tasks)
            await asyncio.sleep(_POLL_SECONDS)
            self.scheduler.pools.update(self.clock.now())
            self._log_mismatches()
            self._follow_loading()
            self._log_gaps()
            self._check_names()

    def _check_names(self) -> None:
        clashes = self.registry.name_clashes
        before = clashes.survivors
        # In an outage, the last listing never expires, so it is no evidence that a node is alive.
        superseded = before if self.directory_error else self.registry.superseded
        for warning in clashes.update(superseded, self.clock.now()):
            log.warning("%s", warning)
        if clashes.survivors != before:
            self._listed_at = -math.inf  # The next poll updates the instances.

    def apply_listing(self, listing: tuple[NodeInfo, ...], backend: Backend) -> None:
        """Update the registry from a directory listing."""
        self._apply_nodes(listing)
        self._apply_instances(backend)

    def _apply_nodes(self, listing: tuple[NodeInfo, ...]) -> None:
        self._listing = listing
        before = self.registry.get_nodes_by_name()
        self.registry.set_nodes(listing)
        self.catalog.note_nodes(self.clock.now())
        after = self.registry.get_nodes_by_name()
        for name, node in after.items():
            if (known := before.get(name)) is not node and known != node:
                worker = node.engine.worker if node.engine else node.worker
                role = worker.role.value if worker else "no worker"
                log.info("%s", shown(node=node.address, state=node.state.value, role=role, model=worker and worker.model))
        for name in sorted(before.keys() - after.keys()):
            log.info("node left: %s", shown(node=before[name].address))

    def _apply_instances(self, backend: Backend) -> None:
        registry = self.registry
        self._listed_at = self.clock.now()
        # The newest sidecar of a name comes last, and wins wherever only the name counts.
        instances = backend.discover((*registry.name_clashes.survivors, *registry.nodes()))
        registry.set_instances(instances, self.clock.now())
        self._follow_loading()
        self.suspensions.apply(self.clock.now())
        if instances:  # A restarted directory is empty at first.
            self.scheduler.prune()
        self._notify()

    async def acquire(self, demand: Demand, failures: Failures, deadline: float) -> Flight:
        """Choose a prefill and a decode instance, which the caller must finish as a flight.

        This waits for instances that are restarting, paused, in a long step or changing their weights or adapters. Time that
        the router loses meanwhile extends ``deadline``.

        Raises:
            NoWorkersError: No instances became available in time, or those that are left cannot work together.
        """
        started = self.clock.now()
        while (flight := self.scheduler.place(demand, failures, self.clock.now(), self.rng)) is None:
            if error := self._explain_mismatch(demand, failures):
                raise error
            is_expected = self.registry.is_away(demand.model) or self.on_demand.find_base(demand.model) is not None
            may_return = is_expected and not failures.decodes
            now = started + self.running.count_running(started)
            max_absence = started + _ABSENCE_SECONDS
            paused = self._list_awaited(demand, failures)
            for record in paused:  # A routine check would notice a resume only after seconds.
                self.registry.check_soon(record.instance.name)
            is_busy = bool(paused) or self._is_busy(demand, failures)
            until = now + _POLL_SECONDS if is_busy else max_absence if may_return else -math.inf
            if now >= min(until, deadline):
                error = self._explain_unavailable(demand, failures)
                error.why = explain_with_refusal(self.registry.nodes(), error.why)
                raise error
            await wait_for_event(self._changed, max(min(until, deadline) - now, 0.001))
        return flight

    def require_listing(self, model: str) -> None:
        """Raise NoWorkersError if a model that no instance lists has lost its instances, or may have some that are not known."""
        now = self.clock.now()
        if self.registry.is_absent(model):
            raise self.catalog.explain_absence(model)
        if self._listings is not None and self._listings.is_partial(now):
            why = "the directory was unavailable when the router started"
        elif not self.registry.is_known_model(model) and (instance := self.catalog.find_unidentified(now)):
            why = f"{instance} has not reported its model since the router started"
        else:
            return
        what = f"no instance of model {model[:200]!r} is known yet"
        raise NoWorkersError(what, where=Where(stage=Stage.ADMISSION), why=why, hint=_SEE_READY)

    def get_directory_error(self) -> KvferryError | None:
        return self.directory_error

    def is_own_fault(self, error: KvferryError, started: float) -> bool:
        """Return whether a stall of the router explains the failure of a call that began at ``started``."""
        return may_be_lag(error) and self.running.has_just_stalled(started)

    def set_link_health(self, health: LinkHealth) -> None:
        """Make degraded paths more costly for placement."""
        self.scheduler.network.health = health

    def report_stall(self, name: str, error: KvferryError) -> None:
        """Let the requests that are waiting for a hung instance move elsewhere."""
        for listener in list(self.stall_listeners.values()):
            listener(name, error)

    def count_handoff(self, result: HandoffReport | KvferryError) -> None:
        """Add a completed or failed hand-off to the metrics."""
        if isinstance(result, HandoffReport):
            self.metrics.counter("handoffs").labels(result.path.value, "complete").inc()
            self.metrics.counter("handoff_bytes").labels(result.path.value).inc(result.bytes)
            self.metrics.histogram("handoff_seconds").labels(result.path.value).observe(result.transfer_seconds)
            return
        path = result.where.path.value if result.where.path else "unknown"
        outcome = "cancelled" if isinstance(result, CancelledByCallerError) else "failed"
        self.metrics.counter("handoffs").labels(path, outcome).inc()
        if isinstance(result, ChecksumMismatchError):
            self.metrics.counter("checksum_mismatches").labels(path).inc()

    def spawn(self, work: Coroutine[Any, Any, T]) -> asyncio.Future[T]:
        """Run short-lived work that must outlive the request that started it."""
        task = asyncio.create_task(work)
        self._background.add(task)
        task.add_done_callback(self._reap)
        return task

    async def close(self) -> None:
        """Wait for background work, then close the gRPC channels."""
        while self._background:
            await asyncio.wait(self._background)
        await self.channels.close()

    def _reap(self, task: asyncio.Task[Any]) -> None:
        self._background.discard(task)
        error = None if task.cancelled() else task.exception()
        if isinstance(error, Exception) and not isinstance(error, KvferryError):
            report_failure("a background task", error)

    def _list_awaited(self, demand: Demand, failures: Failures) -> list[Record]:
        """Return the paused and outdated instances that could serve a request later."""
        failed = {*failures.prefills, *failures.decodes, *failures.excluded}
        return [each for each in self.registry.list_paused(demand.model, demand.engine) if each.instance.name not in failed]

    def _is_busy(self, demand: Demand, failures: Failures) -> bool:
        """Return whether a request that cannot be placed only has to wait for a rollout or a long step."""
        failed = {*failures.prefills, *failures.decodes, *failures.excluded}
        if self.registry.is_changing(demand.model, demand.engine, self.clock.now()):
            sides = (self.registry.list_ready(demand.model, demand.engine, side) for side in (0, 1))
            may_pair_up = demand.needs_handoff and not any(failed.issuperset(names) for names in sides)
            if not failed or may_pair_up:
                return True
        return demand.needs_handoff and not failed.issuperset(self.registry.list_hung(demand.model, demand.engine))

    def _explain_mismatch(self, demand: Demand, failures: Failures) -> NoWorkersError | None:
        """Return the error for a request that needs a hand-off, if waiting cannot make the remaining instances compatible."""
        failed = {**failures.prefills, **failures.decodes}
        if not demand.needs_handoff or not (mismatch := self.registry.find_lasting_mismatch(demand.model, demand.engine, failed)):
            return None
        why = "; ".join(map(str, (*failed.values(), mismatch)))
        return NoWorkersError(_NO_PAIR, where=Where(stage=Stage.ADMISSION), why=why, hint=_SEE_READY)

    def _explain_unavailable(self, demand: Demand, failures: Failures) -> NoWorkersError:
        hint = _SEE_READY
        if self.registry.is_absent(demand.model) and not failures.decodes:
            return self.catalog.explain_absence(demand.model)
        for record in self._list_awaited(demand, failures):
            cause = self.registry.outdated.get(record.instance.name, "it is paused")
            why = f"{record.instance.label}: {cause}"
            return NoWorkersError("no instance can run requests now", where=Where(stage=Stage.ADMISSION), why=why, hint=hint)
        if last := next(reversed(failures.decodes.values()), None):
            return NoWorkersError("no decode instance is available", where=last.where, why=last.why, hint=hint)
        if demand.needs_handoff:
            causes = [*failures.prefills.values(), *(each.error for each in self.registry.incompatible())]
            serving = (
                each
                for each in self.registry.statuses()
                if demand.model in self.registry.records[each.pair.decode.name].instance.models
            )
            causes += (each.error for each in serving if each.error)
            return NoWorkersError(_NO_PAIR, where=Where(stage=Stage.ADMISSION), why=str(causes[0]) if causes else "", hint=hint)
        why = explain_unannounced(self.registry.find_starting_nodes())
        return NoWorkersError("no decode instance is registered", where=Where(stage=Stage.ADMISSION), why=why, hint=hint)

    @restarting("directory polling")
    async def _poll(self, backend: Backend, tasks: asyncio.TaskGroup) -> None:
        is_half_applied = self._listings is not None  # An error may have interrupted the last update.
        listings = self._listings = self._listings or Listings()
        while True:
            started = self.clock.now()
            try:
                listing = await self.directory.nodes()
            except KvferryError as error:  # The directory is soft state, so known instances keep serving.
                listings.note_outage()
                if self.is_own_fault(error, started):
                    continue
                if self.directory_error is None:
                    log.warning("the directory is unreachable: %s", redact(str(error)))
                self.directory_error = error
            else:
                if self.directory_error is not None:
                    log.info("the directory is reachable again")
                self.directory_error = None
                epoch = getattr(self.directory, "epoch", b"")  # Only Redis can lose its data without an outage.
                listing = listings.complete(listing, epoch, self.clock.now())
                has_changed = is_half_applied or (listing is not self._listing and listing != self._listing)
                is_half_applied = False
                if has_changed:
                    self._apply_nodes(listing)
                if has_changed or self.clock.now() - self._listed_at >= _REAPPLY_SECONDS:
                    if len(listing) > _MAX_NODES_IN_ONE_STEP:
                        await asyncio.sleep(0)
                    self._apply_instances(backend)
                    await asyncio.sleep(0)
                    self._start_probes(backend, tasks)
                    await self.channels.close_idle({node.control for node in listing})
                self.registry.expire(self.clock.now())
                self._check_surveyed()
            await asyncio.sleep(_POLL_SECONDS)

    def _check_surveyed(self) -> None:
        if self._has_surveyed:
            return
        if self.has_new_directory and self.running.count_running(self._started_at) < _ANNOUNCE_SECONDS:
            return
        self._has_surveyed = all(each.was_probed for each in self.registry.records.values())

    def _start_probes(self, backend: Backend, tasks: asyncio.TaskGroup) -> None:
        if pairs := self.registry.take_due(self.clock.now()):
            _ = tasks.create_task(gather_paced(partial(self._probe, backend), pairs))

    async def _probe(self, backend: Backend, pair: Pair) -> None:
        record = self.registry.records.get(pair.decode.name)
        was_paused = record is not None and record.is_paused
        result: KvferryError | None = None
        try:
            await backend.probe(pair)
        except OverloadedError:  # The router is out of descriptors.
            self.registry.skip_probe(pair, self.clock.now())
            return
        except KvferryError as error:
            result = error
        except Exception as error:  # noqa: BLE001 - Without a result, the pair would never be probed again.
            report_failure("health checks", error)
            result = InternalError("the probe failed", why=redact(repr(error)), hint="Please report this.")
        try:
            self._record_probe(pair, result)
        except Exception as error:  # noqa: BLE001 - The pair must become due again.
            report_failure("health checks", error)
            self.registry.skip_probe(pair, self.clock.now())
        if record is not None and was_paused and not record.is_paused:
            self._notify()

    def _record_probe(self, pair: Pair, error: KvferryError | None) -> None:
        if self.registry.record_probe(pair, error, self.clock.now()):
            kind = "instance" if pair.is_aggregated else "pair"
            record = self.registry.records.get(pair.decode.name)
            if error and record and self.loading.is_loading(record, self.clock.now()):
                log.info("waiting for an instance to load: %s", shown(instance=pair, check=error.why or error.what))
            elif error:
                log.warning("%s is not ready: %s", kind, shown(**{kind: pair}, error=error))
            else:
                self.loading.note_ready(pair.decode)
                log.info("%s is ready: %s", kind, shown(**{kind: pair}))
                self._notify()

    def _follow_loading(self) -> None:
        for record in self.loading.update(self.clock.now()):
            fields = shown(instance=record.instance.name, seconds=MAX_LOADING_SECONDS)
            log.warning("instance has never responded; check its URL and its log: %s", fields)

    def _log_mismatches(self) -> None:
        current = {entry.error.why: entry.error for entry in self.registry.incompatible()}
        for why in current.keys() - self._logged_mismatches:
            log.warning("%s", current[why])
        self._logged_mismatches = set(current)

    def _log_gaps(self) -> None:
        """Log when a model's requests cannot be disaggregated, and when they can again."""
        now = self.clock.now()
        models = assess_models(self.registry)
        self.loading.note_coverage({model for model, each in models.items() if not each.why}, set(models))
        for model, (_, since) in self._gaps.items():
            if since == math.inf and model in models and not models[model].why:
                log.info("requests are disaggregated again: %s", shown(model=model))
        before = self._gaps
        self._gaps = {}
        for model, each in models.items():
            if each.why:
                since = before[model][1] if model in before and before[model][0] == each.why else now
                # An engine that starts its own sidecar is unknown until it has loaded its weights.
                may_be_loading = not self.loading.was_paired(model) and not (each.num_prefill and each.num_decode)
                if may_be_loading and since == now:
                    log.info("%s", each.why)
                if now - since >= (MAX_LOADING_SECONDS if may_be_loading else _MIN_LOGGED_GAP_SECONDS):
                    log.warning("%s", each.why)
                    since = math.inf
                self._gaps[model] = each.why, since

    def _log_stall(self, seconds: float) -> None:
        if seconds >= _MIN_LOGGED_STALL_SECONDS and self.clock.now() - self._logged_stall_at >= _STALL_LOG_INTERVAL_SECONDS:
            self._logged_stall_at = self.clock.now()
            log.warning("the router did not run for %.1f s; check its CPU limit and the load on its host", seconds)

    def _notify(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()
