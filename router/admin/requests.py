"""The recent requests of all routers, for waterfalls and routing explanations. No prompt or output is retained."""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from itertools import filterfalse

import msgspec
from msgspec.structs import replace

from kvferry.errors import InvalidRequestError
from kvferry.handoff import HandoffReport
from kvferry.proto import admin_pb2 as pb
from kvferry.router.admin.control.paging import take_page
from kvferry.router.admin.slow_paths import SLOW_PATHS
from kvferry.router.api.accounting import find_tenant
from kvferry.router.api.exchange import Exchange
from kvferry.router.api.failures import Failure
from kvferry.router.api.labels import NO_TENANT, UNKNOWN_MODEL, Account
from kvferry.router.fleet.instances import VLLM, Pair
from kvferry.router.misses.causes import Miss
from kvferry.router.request.timeline import Span, Timeline
from kvferry.router.request.ttft import TtftStage
from kvferry.router.shared.erased import ErasedTenants
from kvferry.router.shared.state import DAY, SharedState

_MAX_REQUESTS = 2048
_BATCH_SIZE = 16
_MAX_BATCHES = 256
# Per exchange with the directory. This bounds the cost at request rates at which the log covers only seconds anyway.
_MAX_UNSHARED = 128
_ORDERS: dict[str, Callable[[FinishedRequest | _SharedRequest], float]] = {
    "duration": lambda each: each.seconds,
    "ttft": lambda each: each.ttft or 0,
}
_AGGREGATION_REASONS = SLOW_PATHS["undivided_requests"].causes


class FinishedRequest(msgspec.Struct):
    """A summary that is cheap to make. ``time`` is the arrival in Unix seconds, and ``arrived`` on the timeline's clock."""

    id: str
    time: float
    arrived: float
    seconds: float
    endpoint: str
    model: str
    tenant: str
    outcome: str
    aggregation_reason: str = ""
    pair: Pair | None = None
    report: HandoffReport | None = None
    timeline: Timeline = msgspec.field(default_factory=Timeline)
    num_attempts: int = 0
    prompt_tokens: int = 0
    output_tokens: int = 0
    cached_tokens: int | None = None
    ttft: float | None = None
    tpot: float | None = None
    misses: Sequence[Miss] = ()
    response_id: str = ""
    ttft_stages: Mapping[TtftStage, float] = {}
    account: Account = Account()
    failure: Failure | None = None
    left_after_seconds: float = 0.0  # If the client has disconnected, how long it had then been waiting for output.

    @staticmethod
    def from_exchange(exchange: Exchange, endpoint: str, now: float) -> FinishedRequest:
        seconds = now - exchange.arrived
        fields = exchange.log_fields
        model = str(fields.get("model", ""))
        if not model and exchange.account.model != UNKNOWN_MODEL:
            model = exchange.account.model
        reason = str(fields.get("undivided", ""))
        summary = FinishedRequest(
            exchange.id,
            time.time() - seconds,
            exchange.arrived,
            seconds,
            endpoint,
            model,
            exchange.tenant or find_tenant(exchange).name,
            exchange.outcome,
            reason,
            account=exchange.account,
            failure=exchange.failure,
            left_after_seconds=_measure_last_wait(exchange, now),
        )
        if run := exchange.run:
            summary.pair = run.position.pair
            summary.report = run.handoff_report
            summary.timeline = run.timeline
            summary.num_attempts = run.attempts
            summary.ttft = run.progress.ttft_seconds
            summary.misses = run.stats.misses
            summary.response_id = run.stats.response_id
            summary.ttft_stages = exchange.ttft_stages
            summary.prompt_tokens = run.stats.prompt_tokens
            summary.output_tokens = run.stats.completion_tokens
            summary.cached_tokens = (
                run.stats.cached_tokens if isinstance(run.stats.cached_tokens, int) else None
            )  # An engine supplied it.
            if run.progress.first_token_at is not None and run.stats.completion_tokens > 1:
                summary.tpot = (run.progress.last_token_at - run.progress.first_token_at) / (run.stats.completion_tokens - 1)
        return summary


def _measure_last_wait(exchange: Exchange, now: float) -> float:
    if exchange.outcome != "cancelled" or exchange.is_aborted_by_id:
        return 0.0
    if not exchange.response.prepared:
        return now - exchange.arrived
    return now - exchange.run.progress.last_token_at if exchange.run else 0.0


class _SharedRequest(msgspec.Struct, array_like=True):
    """What other routers search and sort a request by, and its serialized ``RequestRecord``."""

    id: str
    response_id: str
    time: float
    seconds: float
    ttft: float | None
    outcome: str
    instances: tuple[str, ...]
    record: bytes
    account: Account = Account()
    fleet_time: float = 0.0  # Its arrival on the directory's clock. Earlier releases omit it.


class RequestLog:
    """This router's requests are described only when they are read or shared."""

    def __init__(self, shared: SharedState | None = None, erased: ErasedTenants | None = None) -> None:
        shared = shared or SharedState()
        self._erased = erased or ErasedTenants(shared)
        self._to_fleet_time = shared.to_fleet_time
        self._router = shared.router_id
        self._requests: deque[FinishedRequest] = deque(maxlen=_MAX_REQUESTS)
        self._unshared: deque[FinishedRequest] = deque(maxlen=_MAX_UNSHARED)
        self._batches = shared.add_topic("requests", list[_SharedRequest], 7 * DAY, _MAX_BATCHES)
        self._num_shared = 0
        self._erased.filter_topic(self._batches, self._filter_batch)
        self._erased.listeners.append(self._drop_erased)

    def is_erased(self, request: FinishedRequest) -> bool:
        """Return whether the request's tenant has been erased since the request arrived."""
        return self._erased.covers(request.tenant, self._to_fleet_time(request.arrived))

    def has_tenants(self) -> bool:
        return any(each.account.tenant != NO_TENANT for each in self._list_all())

    def add(self, request: FinishedRequest) -> None:
        self._requests.appendleft(request)
        self._unshared.append(request)

    def share(self) -> None:
        """Pass the new requests on to the other routers. Their misses must have been attributed."""
        while self._unshared:
            number, num_used = divmod(self._num_shared, _BATCH_SIZE)
            key = f"{self._router}/{number}"
            count = min(_BATCH_SIZE - num_used, len(self._unshared))
            requests = [self._unshared.popleft() for _ in range(count)]
            added = [_pack(each, self._to_fleet_time(each.arrived)) for each in requests]
            self._batches.put(key, (self._batches.get(key) or []) + added)
            self._num_shared += count

    def list_requests(self, request: pb.ListRequestsRequest) -> pb.ListRequestsResponse:
        found = self._list_all()[:_MAX_REQUESTS]
        if request.failed_only:
            found = [each for each in found if each.outcome not in ("ok", "cancelled")]
        if request.model:
            found = [each for each in found if each.account.model == request.model]
        if request.tenant_label:
            found = [each for each in found if each.account.tenant == request.tenant_label]
        if name := request.instance:
            found = [each for each in found if name in _list_instances(each)]
        if request.order_by not in ("", "recent"):
            if request.order_by not in _ORDERS:
                raise InvalidRequestError("order_by: must be recent, duration or ttft", field="order_by")
            found.sort(key=_ORDERS[request.order_by], reverse=True)
        response = pb.ListRequestsResponse()
        response.requests.extend(map(_summarize, take_page(found, request, response)))
        return response

    def get_response_id(self, request_id: str) -> str:
        """Return the ID that a request's response had, or an empty string."""
        request = self._find(request_id)
        return request.response_id if request else ""

    def find(self, request_id: str) -> pb.RequestRecord | None:
        """Return a request with its routing, given its ID, its response's, or a derived one such as ``cmpl-ID-0``."""
        request = self._find(request_id)
        if isinstance(request, _SharedRequest):
            return pb.RequestRecord.FromString(request.record)
        return _describe_with_routing(request) if request else None

    def _drop_erased(self) -> None:
        self._requests = deque(filterfalse(self.is_erased, self._requests), _MAX_REQUESTS)
        self._unshared = deque(filterfalse(self.is_erased, self._unshared), _MAX_UNSHARED)

    def _filter_batch(self, _key: str, batch: list[_SharedRequest]) -> list[_SharedRequest]:
        kept = []
        for request in batch:
            arrived = request.fleet_time or request.time
            is_later = arrived > self._erased.latest
            if is_later or not self._erased.covers(pb.RequestRecord.FromString(request.record).tenant, arrived):
                kept.append(request)
        return kept

    def _find(self, request_id: str) -> FinishedRequest | _SharedRequest | None:
        requests = self._list_all()
        found = [each for each in requests if request_id and request_id in (each.id, each.response_id)]
        if not found:
            derived = f"-{request_id.partition('-')[2]}-", f"-{request_id}-"
            found = [each for each in requests if each.id in request_id]
            found = [each for each in found if any(text.startswith(f"-{each.id}-") for text in derived)]
        return max(found, key=lambda each: len(each.id), default=None)

    def _list_all(self) -> list[FinishedRequest | _SharedRequest]:
        """Return all routers' requests, those that have finished last first."""
        found: list[FinishedRequest | _SharedRequest] = list(self._requests)
        for key, batch in self._batches.read().items():
            if not key.startswith(self._router):
                found += batch
        if len(found) > len(self._requests):
            found.sort(key=lambda each: each.time + each.seconds, reverse=True)
        return found


def _list_instances(request: FinishedRequest | _SharedRequest) -> tuple[str, ...]:
    if isinstance(request, _SharedRequest):
        return request.instances
    return (request.pair.prefill.label, request.pair.decode.label) if request.pair else ()


def _pack(request: FinishedRequest, fleet_time: float) -> _SharedRequest:
    record = _describe_with_routing(request).SerializeToString()
    times = request.time, request.seconds, request.ttft
    instances = _list_instances(request)
    return _SharedRequest(
        request.id, request.response_id, *times, request.outcome, instances, record, request.account, fleet_time
    )


def _summarize(request: FinishedRequest | _SharedRequest) -> pb.RequestRecord:
    if isinstance(request, FinishedRequest):
        return _describe(request)
    record = pb.RequestRecord.FromString(request.record)
    record.ClearField("routing")
    return record


def _describe_with_routing(request: FinishedRequest) -> pb.RequestRecord:
    record = _describe(request)
    timeline = request.timeline
    choice = timeline.explain_choice() or "The request ended before it was routed."
    record.routing.reason = " ".join([*timeline.explain_recalls(), choice])
    if reason := request.aggregation_reason:
        record.routing.reason += f" There was no hand-off, because {_AGGREGATION_REASONS.get(reason, reason)}."
    record.routing.candidates.extend(pb.RoutingCandidate(**each._asdict()) for each in timeline.candidates)
    for option, costs in zip(timeline.list_options(), timeline.list_costs(), strict=True):
        terms = [pb.CostTerm(name=name, seconds=seconds) for name, seconds in costs.items()]
        record.routing.options.add(**option._asdict(), terms=terms)
    if (ttft := timeline.measure_ttft()) is not None:
        record.routing.actual_ttft_seconds = ttft
    return record


def _describe(request: FinishedRequest) -> pb.RequestRecord:
    def get_offset(moment: float) -> float:
        return min(max(moment - request.arrived, 0), request.seconds)

    pair = request.pair
    report = request.report
    return pb.RequestRecord(
        id=request.id,
        time=request.time,
        endpoint=request.endpoint,
        model=request.model,
        tenant=request.tenant,
        outcome=request.outcome,
        failure=pb.RequestFailure(**request.failure._asdict()) if request.failure else None,
        prefill=pair.prefill.label if pair and not pair.is_aggregated else "",
        decode=pair.decode.label if pair else "",
        num_attempts=request.num_attempts,
        num_prompt_tokens=request.prompt_tokens,
        num_output_tokens=request.output_tokens,
        num_cached_tokens=request.cached_tokens,
        duration_seconds=request.seconds,
        ttft_seconds=request.ttft,
        ttft_stage_seconds={stage.value: seconds for stage, seconds in request.ttft_stages.items()},
        path=report.path.value if report else "",
        transfer_bytes=report.bytes if report else 0,
        misses=[pb.RequestMiss(**each._asdict()) for each in request.misses],
        stages=[
            pb.RequestStage(name=each.name, start_seconds=get_offset(each.start), end_seconds=get_offset(each.end))
            for each in _list_stages(request)
        ],
    )


def _list_stages(request: FinishedRequest) -> list[Span]:
    """Add the time spent waiting between the recorded spans, and the transfer, of which only the duration is measured."""
    stages = list[Span]()
    busy_until = request.arrived
    for span in request.timeline.spans:
        if span.start > busy_until and not (span.name == "decode" and stages and stages[-1].name == "prefill"):
            is_parsing = span.name == "lookup" and not stages
            stages.append(Span("parse" if is_parsing else "queue", busy_until, span.start))
        stages.append(replace(span))
        busy_until = max(busy_until, span.end)
    prefills = [index for index, each in enumerate(stages) if each.name == "prefill"]
    if (report := request.report) and request.pair and prefills:
        end = stages[prefills[-1]].end
        # vLLM responds first, and sends the remainder after. The other engines' prefill call ends with the transfer.
        if request.pair.decode.kv_format.engine == VLLM:
            end += report.queue_seconds + min(report.tail_seconds, report.transfer_seconds)
        end = min(end, request.arrived + request.seconds)
        stages.insert(prefills[-1] + 1, Span("transfer", end - report.transfer_seconds, end))
    if request.pair and stages and stages[-1].name == "decode":
        _start_decode_with_its_work(stages, request)
    return stages


def _start_decode_with_its_work(stages: list[Span], request: FinishedRequest) -> None:
    """Take the prefill out of the last stage. A decode request waits for a concurrent prefill, or runs the prefill itself."""
    decode = stages[-1]
    first_token = math.inf if request.ttft is None else request.arrived + request.ttft
    if request.pair and request.pair.is_aggregated:
        if decode.start < first_token < decode.end:
            stages.insert(-1, Span("prefill", decode.start, first_token))
            decode.start = first_token
        return
    kv_arrived = max((each.end for each in stages if each.name in ("prefill", "transfer")), default=-math.inf)
    if decode.start < (start := min(kv_arrived, first_token)) < decode.end:
        decode.start = start
