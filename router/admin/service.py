"""AdminService on a router: adds access control, caching, the audit log and the router's own views to the control plane."""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any, cast

from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message
from pydantic_core import to_json

from kvferry import __version__
from kvferry.common.logs import shown
from kvferry.common.supervisor import restarting
from kvferry.config import RouterConfig
from kvferry.config.common import is_unset
from kvferry.errors import NotFoundError
from kvferry.proto import admin_pb2 as pb
from kvferry.router.admin import overview
from kvferry.router.admin.adapter_warnings import list_adapter_warnings
from kvferry.router.admin.audits import audit_prompt
from kvferry.router.admin.bounds import check_strings
from kvferry.router.admin.control.explain import explain_request
from kvferry.router.admin.control.fleet import Fleet, Member
from kvferry.router.admin.control.links import get_links, probe_links
from kvferry.router.admin.control.memo import Memo
from kvferry.router.admin.control.paging import take_page
from kvferry.router.admin.control.plane import ACTIONS, ControlPlane
from kvferry.router.admin.directory_health import list_directory_warnings
from kvferry.router.admin.duty_log import DutyLog
from kvferry.router.admin.events import EventLog
from kvferry.router.admin.features import FeatureTracker, is_degrading, list_feature_warnings
from kvferry.router.admin.findings import Findings
from kvferry.router.admin.health import HealthTracker, describe_rejected_key
from kvferry.router.admin.hit_warnings import HistoryWatch, describe_lost_hits, list_lookup_warnings
from kvferry.router.admin.link_reports import create_link_monitor
from kvferry.router.admin.operations import OperationLog
from kvferry.router.admin.privacy import conceal, needs_admin
from kvferry.router.admin.record_eraser import RecordEraser
from kvferry.router.admin.reference_checks import ReferenceChecks
from kvferry.router.admin.requests import FinishedRequest, RequestLog
from kvferry.router.admin.savings import Savings
from kvferry.router.admin.series import TimeSeries
from kvferry.router.admin.slow_paths import SlowPathReader
from kvferry.router.admin.splits import describe_splits, export_split_metrics, list_split_warnings
from kvferry.router.admin.store_advice import list_store_advice
from kvferry.router.admin.traffic import Traffic
from kvferry.router.admin.unequal_members import list_setting_warnings, list_speed_warnings
from kvferry.router.admin.weight_updates import WeightUpdates
from kvferry.router.admin.withdrawing import Withdrawer
from kvferry.router.api.auth import list_http_warnings
from kvferry.router.api.exchange import Admission, Exchange
from kvferry.router.api.keys import KeyRole, Principal
from kvferry.router.audit.auditor import Auditor
from kvferry.router.audit.sampling import ContinuousAudit, choose_rate
from kvferry.router.backends.combined import CombinedBackend
from kvferry.router.misses.causes import Cause
from kvferry.router.shared.state import DAY
from kvferry.security import get_credentials, list_warnings

log = logging.getLogger(__name__)
audit = logging.getLogger("kvferry.audit")

_POLLED_METHODS = (
    "GetBlockMap",
    "GetCluster",
    "GetLinks",
    "GetSavings",
    "ListHolds",
    "ListInstances",
    "ListPrefixes",
    "ListTenants",
)
_DEFAULT_WINDOW_SECONDS = 300
_MAX_CACHED_REPLIES = 64
_MAX_INLINE_BYTES = 32 << 10
_MEMBERS_PER_SLICE = 32
_SAVINGS_SECONDS = 60.0
_TRACK_SECONDS = 0.5
_TRACK_SECONDS_PER_INSTANCE = 0.002
_UNLOGGED_ENDPOINTS = ("tokenize", "detokenize", "messages_count_tokens")


@dataclass(frozen=True)
class Reply:
    """A response, whose JSON is encoded once however many pages are open."""

    message: Message
    encoded: bytes = b""

    @cached_property
    def json(self) -> bytes:
        return self.encoded or _encode_json(self.message)


def _encode_json(message: Message) -> bytes:
    return to_json(MessageToDict(message, always_print_fields_with_no_presence=True))


class AdminService:
    """Serves the unary methods for any transport. Keep :meth:`run` running meanwhile, and call :meth:`close` afterwards."""

    def __init__(
        self,
        config: RouterConfig,
        admission: Admission,
        backend: CombinedBackend,
        get_audit_key: Callable[[], str] = lambda: "",
    ) -> None:
        cluster = backend.cluster
        self._clock = cluster.clock
        self._get_directory_error = cluster.get_directory_error
        self._loading = cluster.loading
        self._metrics = cluster.metrics
        self._peers = cluster.peers
        self._registry = cluster.registry
        self._scheduler = cluster.scheduler
        self._shared = cluster.shared
        self.grpc_address = ""
        self.has_admin_key = False
        self.events = EventLog(cluster.shared)
        self.links = create_link_monitor(
            config,
            self.events,
            channels=cluster.channels,
            clock=cluster.clock,
            metrics=cluster.metrics,
            registry=cluster.registry,
            set_link_health=cluster.set_link_health,
            shared=cluster.shared,
        )
        self.fleet = Fleet(
            cluster.channels,
            lambda: {node.address.node: node.control for node in cluster.registry.nodes()},
            backend.tokenize,
            backend.list_engine_caches,
        )
        self.features = FeatureTracker(
            (backend.vllm, backend.sglang), self.events, clock=cluster.clock, registry=cluster.registry
        )
        self.features.requires_audits = not is_unset(config.audit_rate)
        self._auditor = Auditor((backend.vllm, backend.sglang), get_audit_key)
        self._reference_checks = ReferenceChecks(backend.reference)
        self._plane = ControlPlane(self.fleet, self._record_operation)
        self.withdrawer = Withdrawer(
            (backend.vllm, backend.sglang), self._plane, clock=cluster.clock, registry=cluster.registry, rng=cluster.rng
        )
        backend.vllm.withdrawals.get_audit_key = get_audit_key
        backend.sglang.withdrawals.get_audit_key = get_audit_key
        backend.vllm.weights.get_audit_key = get_audit_key
        backend.sglang.weights.get_audit_key = get_audit_key
        self._weights = WeightUpdates((backend.vllm, backend.sglang), self._plane, peers=cluster.peers, shared=cluster.shared)
        self._findings = Findings(
            self.fleet,
            self._auditor,
            self.events,
            self.withdrawer.withdraw,
            registry=cluster.registry,
            shared=cluster.shared,
            suspensions=cluster.suspensions,
        )
        self.continuous_audit: ContinuousAudit | None = None
        if audit_rate := choose_rate(config.audit_rate, os.environ):
            self._auditor.require_key()
            self.continuous_audit = ContinuousAudit(
                audit_rate,
                self._auditor,
                self._findings.act,
                gate=cluster.gate,
                metrics=cluster.metrics,
                registry=cluster.registry,
            )
            backend.vllm.sampler = backend.sglang.sampler = self.continuous_audit
        self._config = config
        self._admission = admission
        self._vllm_monitors = backend.vllm.monitors
        self._list_monitors = backend.list_monitors
        self._adapter_keepers = backend.vllm.adapters, backend.sglang.adapters
        self._health = HealthTracker(
            self.events,
            clock=cluster.clock,
            get_directory_error=cluster.get_directory_error,
            loading=cluster.loading,
            registry=cluster.registry,
            shared=cluster.shared,
        )
        self.fleet.list_departed = self._health.list_gone
        self.fleet.fetch_weight_salts = backend.vllm.fetch_weight_salts
        self._requests = RequestLog(cluster.shared, cluster.erased)
        self._operations = OperationLog(self._apply_operation, peers=cluster.peers, shared=cluster.shared)
        self._series = TimeSeries(time.time(), cluster.shared)
        self.traffic = Traffic(
            admission.accounting,
            self._series,
            clock=cluster.clock,
            erased=cluster.erased,
            gate=cluster.gate,
            metrics=cluster.metrics,
            peers=cluster.peers,
            registry=cluster.registry,
            scheduler=cluster.scheduler,
            shared=cluster.shared,
        )
        self.record_eraser = RecordEraser(
            lambda: self.traffic.has_tenants() or self._requests.has_tenants(),
            channels=cluster.channels,
            clock=cluster.clock,
            directory=cluster.directory,
            erased=cluster.erased,
            peers=cluster.peers,
            registry=cluster.registry,
            shared=cluster.shared,
        )
        self.fleet.erase_records = self.record_eraser.erase
        self._duties = DutyLog(
            clock=cluster.clock,
            metrics=cluster.metrics,
            peers=cluster.peers,
            registry=cluster.registry,
            scheduler=cluster.scheduler,
            shared=cluster.shared,
        )
        self._slow_paths = SlowPathReader(cluster.metrics, backend.vllm.monitors)
        self._savings = Savings(cluster.metrics, cluster.shared, backend.reference.find_totals)
        self._miss_ledgers = backend.vllm.misses, backend.sglang.misses, backend.reference.misses
        self._histories = HistoryWatch(backend.vllm), HistoryWatch(backend.sglang)
        self._indexes = backend.vllm.prefixes.index, backend.sglang.prefixes.index, backend.reference.prefixes.index
        self._replies: Memo[Reply] = Memo(_MAX_CACHED_REPLIES)
        admission.on_finish = self._record_request
        cluster.peers.count_own_requests = lambda: len(admission.running)
        cluster.shared.publishers += (self._collect_misses, self._requests.share)

    @restarting("the tracking of health and duties")
    async def run(self) -> None:
        """Track the instances' health and duties, the queues and the slow paths until cancelled. This calls no sidecar."""
        while True:
            self._track_health()
            self._track_slow_paths()
            self.traffic.track()
            self._duties.track()
            for history in self._histories:
                history.track(self._clock.now())
            await asyncio.sleep(max(_TRACK_SECONDS, _TRACK_SECONDS_PER_INSTANCE * len(self._health.instances)))

    @restarting("the tracking of savings")
    async def track_savings(self) -> None:
        """Update the savings until cancelled, so that their recent part is known even if nothing scrapes the router."""
        while True:
            await asyncio.sleep(_SAVINGS_SECONDS)
            await self.update_savings_in_slices(await self.fleet.select())
            self._savings.mark(self._clock.now())

    async def close(self) -> None:
        await self._replies.close()
        await self._plane.close()

    async def call(self, method: str, request: Any, principal: Principal, peer: str) -> Reply:
        """Serve one call from the network address ``peer``. Raises AccessError or KvferryError."""
        is_admin = principal.has_role(KeyRole.ADMIN)
        caller = f"{principal.name} ({peer})"
        if method in ACTIONS and not is_admin:
            audit.warning("%s", shown(did=ACTIONS[method].__name__, outcome="denied", by=caller))
        principal.require(KeyRole.ADMIN if needs_admin(method, request) else KeyRole.VIEWER)
        check_strings(request)
        if method == "GetSession":
            return Reply(self._describe_session(principal))
        respond = partial(self._respond, method, request, caller, is_admin=is_admin)
        if method not in _POLLED_METHODS:
            return await respond()
        max_age = self.fleet.get_refresh_seconds(getattr(request, "instance", ""))
        return await self._replies.get((method, request.SerializeToString(), is_admin), max_age, respond)

    def update_gauges(self) -> None:
        self.traffic.update_gauges()
        export_split_metrics(self._list_splits(), self._metrics)

    async def update_savings_in_slices(self, members: list[Member]) -> None:
        """Add up what all instances have reported, and have their engines' counters read again. Requests run in between."""
        for start in range(0, len(members), _MEMBERS_PER_SLICE):
            self._savings.read(members[start : start + _MEMBERS_PER_SLICE])
            await asyncio.sleep(0)
        self._collect_misses()
        for _ in self._savings.add_readings():
            await asyncio.sleep(0)
        await asyncio.sleep(0)
        self._savings.export_predictions(members)
        _request_totals(members)

    async def _respond(self, method: str, request: Any, caller: str, *, is_admin: bool) -> Reply:
        response: Message
        self._collect_misses()
        match method:
            case "GetCluster":
                response = await self._describe_cluster()
            case "ListInstances":
                response = await self._list_instances(request)
            case "GetLinks":
                response = get_links(self.links, request)
            case "ProbeLinks":
                response = await probe_links(self.links, request)
                self._replies.clear()
            case "AuditPrompt" if self._reference_checks.serves(request):
                response = await self._reference_checks.check(request)
            case "AuditPrompt":
                response = await audit_prompt(self._auditor, request)
            case "GetTimeSeries":
                response = self._sample_series(request)
            case "GetSplits":
                response = self._describe_splits(request)
            case "GetSavings":
                members = await self.fleet.select()
                await self.update_savings_in_slices(members)
                response = self._savings.describe(members, is_admin=is_admin)
                response.recent.CopyFrom(self._savings.describe_recent(self._clock.now()))
            case "ListRequests":
                response = self._requests.list_requests(request)
            case "ListEvents":
                response = self.events.list_events(request)
            case "ExplainRequest":
                record = await self._find_request(request.request_id)
                response_id = self._requests.get_response_id(request.request_id.strip())
                response = await explain_request(self.fleet, request, record, response_id)
            case "GetOperation":
                response = await self._operations.get(request.id)
            case "ListOperations":
                response = self._operations.list_operations(request)
            case "WithdrawInstance":
                response = await self.withdrawer.serve(request, caller)
            case "UpdateWeights":
                response = await self._weights.serve(request, caller)
            case "LiftSuspensions":
                response = await self._lift_suspensions(request.instance, caller)
            case "LocatePrefix":
                response = await self._locate_prefix(request, caller)
            case _:
                response = await self._plane.call(method, request, caller)
        if method in (*ACTIONS, "UpdateWeights", "WithdrawInstance"):  # The caller's next call may reach another router.
            await self._shared.sync_now()
        if not is_admin:
            conceal(response)
        if isinstance(response, pb.ExplainRequestResponse):  # Only now, or they would betray a concealed cause.
            response.miss_descriptions.update({each.cause: Cause(each.cause).description for each in response.request.misses})
        if response.ByteSize() > _MAX_INLINE_BYTES:  # Its conversion is Python code, so requests can run beside the thread.
            return Reply(response, await asyncio.to_thread(_encode_json, response))
        return Reply(response)

    async def _find_request(self, request_id: str) -> pb.RequestRecord | None:
        if not request_id.strip():
            return None
        find = partial(self._requests.find, request_id.strip())
        await self._shared.wait_for(find)
        return find()

    async def _locate_prefix(self, request: pb.LocatePrefixRequest, caller: str) -> Message:
        """An engine may know a request only by the router's ID, or only by its response's."""
        found = cast("pb.LocatePrefixResponse", await self._plane.call("LocatePrefix", request, caller))
        given = request.prefix.request_id.strip()
        if found.key or (record := await self._find_request(given)) is None:
            return found
        for name in (record.id, self._requests.get_response_id(given)):
            if name not in ("", given) and not found.key:
                request.prefix.request_id = name
                found = cast("pb.LocatePrefixResponse", await self._plane.call("LocatePrefix", request, caller))
        return found

    async def _lift_suspensions(self, instance: str, caller: str) -> pb.LiftSuspensionsResponse:
        await self._shared.sync_now()
        was_withdrawn = self.withdrawer.lift(instance)
        try:
            num_pairs = self._findings.lift_suspensions(instance)
        except NotFoundError:
            if not was_withdrawn:
                raise
            num_pairs = 0
        audit.info("%s", shown(did="lift_suspensions", by=caller, instance=instance or None, pairs=num_pairs))
        await self._shared.sync_now()
        return pb.LiftSuspensionsResponse(num_pairs=num_pairs, was_withdrawn=was_withdrawn or None)

    def _describe_session(self, principal: Principal) -> pb.GetSessionResponse:
        return pb.GetSessionResponse(
            name=principal.name,
            is_admin=principal.has_role(KeyRole.ADMIN),
            has_admin_key=self.has_admin_key,
            version=__version__,
            grpc_address=self.grpc_address,
        )

    async def _describe_cluster(self) -> pb.GetClusterResponse:
        self._track_health()
        config = self._config
        members = await self.fleet.select()
        incidents = (each.summary for each in self.links.tracker.incidents.list_open())
        reloads = (f"The router's {failure}" for failure in self._metrics.list_reload_failures())
        exposures = list_warnings()
        expiries = list[str]()
        if get_credentials() is not None:  # With mTLS on, the warnings are about certificates, which need attention.
            exposures, expiries = expiries, exposures
        features_off = list_feature_warnings(self._registry.records.values())
        features = [each for each in features_off if not is_degrading(each)]
        notices = (*self.withdrawer.list_warnings(), *self._findings.list_warnings(), *features, *reloads, *expiries, *incidents)
        described = await overview.describe_members(members)
        response = overview.describe_cluster(
            members,
            self._health.instances,
            notices,
            described,
            get_directory_error=self._get_directory_error,
            loading=self._loading,
            peers=self._peers,
            registry=self._registry,
            shared=self._shared,
            scaled_to_zero=self.traffic.list_scaled_to_zero(),
        )
        response.warnings.extend(self.traffic.list_warnings())
        response.warnings.extend(map(describe_lost_hits, filter(is_degrading, features_off)))
        response.warnings.extend(list_lookup_warnings(self._indexes))
        response.warnings.extend(map(describe_lost_hits, list_directory_warnings(self._registry.nodes())))
        for history in self._histories:
            response.warnings.extend(history.list_warnings(self._clock.now()))
        response.warnings.extend(list_split_warnings(self._list_splits()))
        pools = self._scheduler.pools.pools
        response.warnings.extend(list_speed_warnings(pools, self._clock.now()))
        monitors = self._list_monitors()
        response.warnings.extend(list_setting_warnings(pools, monitors))
        self._collect_misses()
        response.warnings.extend(list_store_advice(monitors.values(), self._savings.count_misses()))
        for keeper in self._adapter_keepers:
            response.warnings.extend(list_adapter_warnings(keeper.list_failures()))
        response.warnings.sort(key=lambda each: (each.severity != "error", not each.affects_clients))
        for message in (*exposures, *list_http_warnings(config)):
            response.warnings.add(severity="warning", message=message, is_security=True)
        response.wanted_weights.update(self._weights.list_wanted())
        response.num_requests_running = self._peers.count_requests()
        response.refresh_seconds = self.fleet.get_refresh_seconds()
        return response

    async def _list_instances(self, request: pb.ListInstancesRequest) -> pb.ListInstancesResponse:
        self._track_health()
        members = await self.fleet.select(request.instance)
        response = pb.ListInstancesResponse()
        others = self._peers.sum_work()
        described = await overview.describe_members(members)
        instances = overview.describe_instances(
            members, self._health.instances, with_gone=not request.instance, described=described, others=others
        )
        loaded = self._weights.list_loaded()
        for instance in instances:
            instance.weights = loaded.get(instance.url, "")
        response.instances.extend(take_page(instances, request, response))
        return response

    def _sample_series(self, request: pb.GetTimeSeriesRequest) -> pb.GetTimeSeriesResponse:
        self._track_slow_paths()
        return self.traffic.describe(request)

    def _describe_splits(self, request: pb.GetSplitsRequest) -> pb.GetSplitsResponse:
        splits = [each for each in self._list_splits() if request.model in ("", each.model)]
        end = time.time()
        start = end - min(request.window_seconds or _DEFAULT_WINDOW_SECONDS, DAY)
        changes = self._duties.list_changes(start, request.model)
        return pb.GetSplitsResponse(splits=splits, changes=changes, start_time=start, end_time=end)

    def _list_splits(self) -> list[pb.PoolSplit]:
        self._duties.track()
        return describe_splits(self._scheduler.pools.pools, self._config.tpot_objective)

    def _track_slow_paths(self) -> None:
        self._series.add_slow_paths(self._slow_paths.take_new(with_instances=self._peers.is_oldest), time.time())

    def _track_health(self) -> None:
        if self._config.engine_api_key_file:
            self._track_engine_key()
        if self._health.update():
            self._clear_caches()

    def _track_engine_key(self) -> None:
        """Mark the vLLM instances that reject the router's key. Unlike SGLang's, their health checks still pass."""
        for name, monitor in self._vllm_monitors.items():
            if (record := self._registry.records.get(name)) and record.rejects_key != monitor.requires_key:
                record.rejects_key = monitor.requires_key
                self._replies.clear()
                if record.rejects_key:
                    log.warning("%s", describe_rejected_key(record))

    def _clear_caches(self) -> None:
        self._replies.clear()
        self.fleet.statuses.clear()

    def _record_request(self, exchange: Exchange, endpoint: str) -> None:
        if endpoint not in _UNLOGGED_ENDPOINTS:
            request = FinishedRequest.from_exchange(exchange, endpoint, self._clock.now())
            is_erased = self._requests.is_erased(request)
            if not is_erased:
                self._requests.add(request)
            self.traffic.add(request, is_erased=is_erased)

    def _collect_misses(self) -> None:
        """Bring the causes of misses up to date in the request log, the savings and the metrics."""
        for ledger in self._miss_ledgers:
            for model, miss, seconds in ledger.collect():
                self._savings.add_miss(model, miss, seconds)

    def _record_operation(self, operation: pb.Operation) -> None:
        details = {name: getattr(operation, name) or None for name in ("instance", "destination", "key", "summary", "error")}
        audit.info("%s", shown(did=operation.action, outcome=operation.state, by=operation.caller, id=operation.id, **details))
        self._operations.record(operation)
        if operation.state == "running":
            return
        self._apply_operation(operation)
        severity, message = ("warning", f"{operation.action} failed") if operation.error else ("info", operation.summary)
        self.events.add("operation", severity, operation.instance, message)

    def _apply_operation(self, operation: pb.Operation) -> None:
        """Take note of an operation that has ended on any router."""
        self._clear_caches()
        if operation.action == "drain" and not operation.error and operation.instance in self._health.instances:
            self._health.drained.add(operation.instance)


def _request_totals(members: list[Member]) -> None:
    for member in members:
        if member.cache is not None:
            member.cache.wants_totals = True
