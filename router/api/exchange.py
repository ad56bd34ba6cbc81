"""The HTTP side of an inference request: admission, body limits, streaming and disconnects."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections.abc import Awaitable, Callable, Hashable, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, cast

from aiohttp import HttpVersion11, WSCloseCode, web
from aiohttp.http import StreamWriter
from pydantic_core import to_json

from kvferry.clock import Clock
from kvferry.common import tracing
from kvferry.common.logs import shown
from kvferry.common.metrics import Metrics
from kvferry.config import RouterConfig
from kvferry.errors import (
    DeadlineExceededError,
    InternalError,
    InvalidRequestError,
    KvferryError,
    NoWorkersError,
    OverloadedError,
    PermissionDeniedError,
    Reason,
    Stage,
    Where,
)
from kvferry.router.admission.gate import Gate
from kvferry.router.admission.rejections import Cause
from kvferry.router.api.accounting import Accounting
from kvferry.router.api.auth import get_engine_headers, get_principal
from kvferry.router.api.bulk import to_payload, write_in_slices
from kvferry.router.api.delivery import Delivery
from kvferry.router.api.encodings import is_encoded
from kvferry.router.api.errors import error_response, frame_stream_error, plain_error_response
from kvferry.router.api.failures import Failure, skim_model
from kvferry.router.api.floods import Floods, Refusal, identify
from kvferry.router.api.folds import Folds
from kvferry.router.api.keys import AccessError
from kvferry.router.api.labels import Account
from kvferry.router.api.request_ids import read_request_id
from kvferry.router.api.tenants import NAMESPACE_HEADER, Tenant
from kvferry.router.fleet.catalog import Catalog
from kvferry.router.fleet.ids import IdSource
from kvferry.router.fleet.lag import Countdowns
from kvferry.router.fleet.registry import Registry
from kvferry.router.payloads.spliced import Outgoing
from kvferry.router.request.permit import OVERHEAD_BYTES
from kvferry.router.request.run import Run
from kvferry.router.request.ttft import TtftStage

log = logging.getLogger(__name__)

_DEFAULT_IDLE_SECONDS = 120.0
# Extra time after the deadline, so that the state machine's more specific timeout error reaches the client.
_GRACE_SECONDS = 2.0
_ERROR_WRITE_SECONDS = 0.5
_PING_SECONDS = 30.0
# Requests with a body up to this size have memory beyond the limit on bytes in flight, so that large ones cannot lock them out.
_SMALL_BODY_BYTES = 64 << 10
_SPARE_BYTES = 64 << 20
_SSE_HEADERS = {"content-type": "text/event-stream; charset=utf-8"}
_ADMISSION = Where(stage=Stage.ADMISSION)
# vLLM's and SGLang's calls that end requests. They make room, so a full router takes them too.
_ABORT_PATHS = ("/inference/v1/abort_requests", "/abort_request")


def get_idle_seconds(config: RouterConfig) -> float:
    """Return the idle timeout. An explicit ``--request-timeout`` replaces the default, so that it is the only limit."""
    return config.idle_timeout or config.request_timeout or _DEFAULT_IDLE_SECONDS


@dataclass(frozen=True)
class Endpoint:
    """A route of a backend. ``handle`` takes the exchange and the body, and responds or raises KvferryError."""

    path: str
    handle: Callable[[Exchange, bytes], Awaitable[None]]
    method: str = "POST"

    @cached_property
    def name(self) -> str:
        """The label for metrics and logs, such as ``chat_completions``."""
        return self.path.removeprefix("/v1").strip("/").replace("/", "_").replace("{id}", "id")


class Admission:
    """Applies the router's limits to inference requests and tracks those in flight."""

    def __init__(
        self,
        config: RouterConfig,
        *,
        catalog: Catalog,
        clock: Clock,
        gate: Gate,
        ids: IdSource,
        metrics: Metrics,
        registry: Registry,
    ) -> None:
        self.clock = clock
        self.gate = gate
        self.ids = ids
        self.running: set[Exchange] = set()
        self.on_finish: Callable[[Exchange, str], None] = lambda exchange, endpoint: None
        self.max_body_bytes = config.max_body_bytes
        self.max_inflight_bytes = config.max_inflight_bytes
        self.num_inflight_bytes = 0
        self.total_seconds = config.request_timeout or math.inf
        self.idle_seconds = get_idle_seconds(config)
        self.idle_countdowns = Countdowns(self.idle_seconds)  # They time requests out until a ``Run`` takes that over.
        self.keep_alive_seconds = config.sse_keep_alive
        self.accounting = Accounting(config, catalog=catalog, clock=clock, metrics=metrics, registry=registry)
        self.floods = Floods()
        gate.configure(config)
        gate.is_patient = config.idle_timeout is None and config.request_timeout is None
        gate.controller.max_bytes = config.max_inflight_bytes
        metrics.gauge("requests_running").set_function(lambda: len(self.running))
        metrics.gauge("inflight_bytes").set_function(lambda: self.num_inflight_bytes)

    async def serve(self, endpoint: Endpoint, request: web.Request) -> web.StreamResponse:
        if not tracing.is_enabled():
            return await self._admit(endpoint, request)
        attributes = {"http.request.method": endpoint.method, "http.route": endpoint.path}
        with tracing.start_server(f"{endpoint.method} {endpoint.path}", request.headers, attributes):
            return await self._admit(endpoint, request)

    async def _admit(self, endpoint: Endpoint, request: web.Request) -> web.StreamResponse:
        exchange = Exchange(self, endpoint, request)
        try:
            if endpoint.path not in _ABORT_PATHS and (rejection := self.gate.reject_if_full(len(self.running))):
                await exchange.fail(*rejection)
            else:
                self.running.add(exchange)
                await exchange.serve()
            await exchange.identify_model()
        finally:
            self.running.discard(exchange)
            self.num_inflight_bytes -= exchange.num_body_bytes
            exchange.folds.clear()
            exchange.delivery.finish()
            exchange.record()
            self.on_finish(exchange, endpoint.name)
        return exchange.response

    def abort_all(self) -> None:
        """End every request in flight with an error that says the router is stopping."""
        for exchange in self.running:
            exchange.abort()


class Exchange:
    """One HTTP request and its response. aiohttp cancels the serving task if the client disconnects.

    Attributes:
        id: The request ID in the response, in logs and at the engines.
        headers: The request headers, with the credentials that the engines should see.
        last_events: The latest output of a stream whose events are numbered, which an error event continues.
        folds: The parts that were cut from a large response, which :meth:`respond` and :meth:`send` put back.
        outcome: The metric label: "ok", "refused" or an error reason.
        log_fields: Additional fields for the access log. They must not contain unchecked client input.
        error: The error that ended the request, unless the response describes it.
        account: The model and tenant labels after :meth:`record`.
        failure: What went wrong, after :meth:`record`.
        ttft_stages: The seconds of each stage of the TTFT after :meth:`record`, if the router has seen a first token.
    """

    def __init__(self, admission: Admission, endpoint: Endpoint, request: web.Request) -> None:
        self.id = admission.ids.draw(12)
        self.principal = get_principal(request)
        self.headers = get_engine_headers(request)
        self.adopt_request_id()
        self.arrived = admission.clock.now()
        self.deadline = self.arrived + admission.total_seconds
        self.idle_seconds = admission.idle_seconds
        self.keep_alive_seconds = admission.keep_alive_seconds
        self.response = web.StreamResponse()
        self.last_events = b""
        self.folds = Folds()
        self.delivery = Delivery(request.transport, admission.clock.now, self.idle_seconds)
        self.num_body_bytes = 0
        self.outcome: str = Reason.CANCELLED.value
        self.is_aborted_by_id = False
        self.log_fields: dict[str, object] = {"caller": self.principal.name} if self.principal.role else {}
        self._admission = admission
        self._endpoint = endpoint
        self.request = request
        self.tenant = ""
        self.parsed_tenant: Tenant | None = None
        self.error: KvferryError | None = None
        self.account = Account()
        self.failure: Failure | None = None
        self._unparsed: bytes | bytearray = b""  # The body, until a run has it.
        self.run: Run[Any] | None = None
        self.ttft_stages: Mapping[TtftStage, float] = {}
        self._timeout = asyncio.timeout(admission.total_seconds if admission.total_seconds < math.inf else None)
        self._is_serving = self._is_aborted = False
        self._sending: Outgoing = b""  # The events of a send() that has not finished.
        self._num_sent_bytes = 0

    def parse_tenant(self, kv_namespace: object, cache_salt: object) -> Tenant:
        """Combine the API key, the namespace header and the body's fields."""
        names = self.request.headers.getall(NAMESPACE_HEADER, ())
        tenant = self.principal.confine(Tenant.parse(names, kv_namespace, cache_salt))
        self._set_tenant(tenant)
        return tenant

    def _set_tenant(self, tenant: Tenant) -> None:
        self.tenant = (tenant.name or tenant.salt).encode(errors="replace").decode()
        self.parsed_tenant = tenant

    def adopt_request_id(self) -> None:
        """Use the client's ``x-request-id`` if it is safe to log."""
        self.id = read_request_id(self.headers) or self.id

    def attach(self, run: Run[Any]) -> None:
        """Leave timeouts to ``run`` from now on, and include it in the metrics and the access log."""
        self.run = run
        self._unparsed = b""
        if self.tenant:  # The dashboard shows a tenant's queue before any of its requests has finished.
            self.account = self._admission.accounting.find_account(self)
        run.progress.watch_reader(self.delivery)
        # A key's tenant comes first, so that its holder cannot gain a larger share of the queue by varying the salt.
        run.permit.tenant = self.tenant if self.principal.tenant is None else self.principal.tenant
        run.permit.num_body_bytes = self.num_body_bytes
        self._end_idle_timeout()

    def _end_idle_timeout(self) -> None:
        self._admission.idle_countdowns.cancel(self._expire)
        if self.deadline < math.inf and not self._is_aborted and not self._timeout.expired():
            seconds = self.deadline + _GRACE_SECONDS - self._admission.clock.now()
            self._timeout.reschedule(asyncio.get_running_loop().time() + seconds)

    def _expire(self) -> None:
        if not self._timeout.expired():
            self._timeout.reschedule(0)

    def abort(self) -> None:
        if self._is_serving and not self._timeout.expired():
            self._is_aborted = True
            self._timeout.reschedule(0)

    async def serve(self) -> None:
        """Read the body and run the endpoint, turning any failure into an error response."""
        self._is_serving = True
        try:
            async with self._timeout:
                self._admission.idle_countdowns.start(self._expire)
                try:
                    await self._handle(await self._read_body())
                finally:
                    self._admission.idle_countdowns.cancel(self._expire)
        except web.HTTPRequestEntityTooLarge:
            message = f"the request body exceeds the limit of {self._admission.max_body_bytes} bytes (--max-body-bytes)"
            self.respond(plain_error_response(413, message, "request_too_large"), "too_large")
            self.response.force_close()
        except AccessError as error:  # The middleware counts it and responds.
            self.error = PermissionDeniedError(str(error))
            self.outcome = Reason.PERMISSION_DENIED.value
            raise
        except web.RequestPayloadError:
            await self.fail(InvalidRequestError("the request body does not match its transfer or content encoding"))
        except KvferryError as error:
            await self.fail(error, self.run.permit.retry_after if self.run else None)
        except TimeoutError:
            stopping = NoWorkersError("the router is stopping", hint="Retry on another router.")
            await self.fail(stopping if self._is_aborted else DeadlineExceededError("the request timed out", where=_ADMISSION))
        except ConnectionError:
            self.response.force_close()  # A write noticed the client's disconnect before aiohttp cancelled the task.
        except Exception as error:
            log.exception("internal error in a request: %s", shown(request=self.id))
            await self.fail(InternalError("the request failed", why=type(error).__name__, hint="Please report this."))

    async def _handle(self, body: bytes) -> None:
        """Run the endpoint, unless the request belongs to a flood for which the queue has no memory."""
        admission = self._admission
        identity = None
        if admission.gate.controller.lacks_memory(OVERHEAD_BYTES + len(body)):
            identity = identify(self._endpoint.path, self.principal, self.request.headers, body)
        if identity is not None and (rejection := self._repeat_refusal(identity)):
            await self.fail(*rejection)
            return
        try:
            await self._endpoint.handle(self, body)
        except OverloadedError:
            excess = self.run.permit.excess if self.run else None
            if identity is not None and excess and self.parsed_tenant:
                refusal = Refusal(excess, self.parsed_tenant, dict(self.log_fields), admission.clock.now())
                admission.floods.add(identity, refusal)
            raise

    def _repeat_refusal(self, identity: Hashable) -> tuple[OverloadedError, int] | None:
        """Return an error and its Retry-After if an equivalent request was just refused, and admission would refuse this too."""
        earlier = self._admission.floods.find(identity, self._admission.clock.now())
        if earlier is None:
            return None
        entry = replace(earlier.entry, num_bytes=OVERHEAD_BYTES + self.num_body_bytes)
        rejection = self._admission.gate.reject_if_excess(entry)
        if rejection:
            self._set_tenant(earlier.tenant)
            self.log_fields |= earlier.log_fields
            self._unparsed = b""
        return rejection

    def respond(self, response: web.Response, outcome: str = "ok") -> None:
        """Set a complete response, which aiohttp sends when the handler returns."""
        response.headers["x-request-id"] = self.id
        if isinstance(response.body, bytes):
            response.body = to_payload(self.folds.unfold(response.body))
        self.response = response
        self.outcome = outcome

    async def start_stream(self, headers: Mapping[str, str] = _SSE_HEADERS) -> None:
        self.response.headers.extend(headers)
        self.response.headers.setdefault("cache-control", "no-cache")
        self.response.headers["x-accel-buffering"] = "no"  # Otherwise nginx holds events back until its buffer is full.
        self.response.headers["x-request-id"] = self.id
        if self.request.version < HttpVersion11:  # Without chunks, only closing the connection ends the body.
            self.response.force_close()
        await self.response.prepare(self.request)
        self.delivery.start()

    async def start_websocket(self, headers: Mapping[str, str] = {}) -> web.WebSocketResponse:
        """Accept the client's WebSocket handshake. Pings replace the idle timeout, because a session may be silent."""
        self._end_idle_timeout()
        self.response = socket = web.WebSocketResponse(heartbeat=_PING_SECONDS, max_msg_size=self._admission.max_body_bytes)
        socket.headers.extend(headers)
        socket.headers["x-request-id"] = self.id
        await socket.prepare(self.request)
        self.outcome = "ok"  # Disconnecting is the normal end of a session.
        return socket

    def get_chunk_transport(self) -> asyncio.Transport | None:
        """Return the client's connection if the started response is chunked, which it is not for HTTP/1.0."""
        return self.request.transport if self.response.headers.get("transfer-encoding") == "chunked" else None

    async def send(self, events: bytes) -> None:
        """Write events to a started stream, after replacing the placeholders of :class:`Folds` with their content."""
        self._sending = self.folds.unfold(events)
        self._num_sent_bytes = 0
        await write_in_slices(self._write_slice, self._sending)
        self._sending = b""

    def _write_slice(self, part: bytes) -> Awaitable[None]:
        self._num_sent_bytes += len(part)  # aiohttp buffers all of it before it waits.
        return self.response.write(part)

    async def send_event(self, value: dict[str, Any]) -> None:
        await self.response.write(b"data: %b\n\n" % to_json(value))

    async def fail(self, error: KvferryError, retry_after: int | None = None) -> None:
        """Respond with an error, or end the stream with an error event if it has started."""
        self._is_serving = False
        self.outcome = error.reason.value
        self.error = error
        if not self.response.prepared:
            self.respond(error_response(error, retry_after), self.outcome)
        elif isinstance(self.response, web.WebSocketResponse):
            await self._close_websocket(self.response)
        else:
            await self._end_stream(error)

    async def _end_stream(self, error: KvferryError) -> None:
        """Write the rest of the events that a timeout has interrupted, and then the error event."""
        rest = bytes(self._sending)[self._num_sent_bytes :]
        self._sending = b""
        ending = rest + frame_stream_error(self._endpoint.path, error, self.last_events)
        with contextlib.suppress(ConnectionError):
            await cast(StreamWriter, self.request.writer).write(ending, drain=False)
        if self._is_aborted:
            await self.delivery.flush(_ERROR_WRITE_SECONDS)

    async def _close_websocket(self, socket: web.WebSocketResponse) -> None:
        with contextlib.suppress(ConnectionError, TimeoutError):
            async with asyncio.timeout(_ERROR_WRITE_SECONDS):
                await socket.close(code=WSCloseCode.GOING_AWAY)
                return
        if self.request.transport is not None:  # The client has stopped reading.
            self.request.transport.abort()

    async def identify_model(self) -> None:
        """Find the model of a request that was refused before its body was parsed."""
        self._is_serving = False
        is_unparsed = self.run is None and self.response.status >= 400 and "model" not in self.log_fields
        if is_unparsed and (model := await skim_model(self._unparsed, self.request.content)):
            self.log_fields["model"] = model

    def record(self) -> None:
        """Update the metrics and write the access log line."""
        self._admission.accounting.record(self, self._endpoint.name)
        self._unparsed = b""
        self.error = None  # Its traceback refers to this exchange and to the body.

    async def _read_body(self) -> bytes:
        """Read the body into a bytearray, which the backends may keep and rewrite in place of a copy."""
        admission = self._admission
        limit = self._admission.max_body_bytes
        body = self._unparsed = bytearray()
        while (size := max(len(body), self.request.content_length or 0)) <= limit:
            self._check_room(size)
            part, ends_chunk = await self.request.content.readchunk()  # readany() would join the parts, which is another copy.
            if not (part or ends_chunk):
                return cast("bytes", body)
            body += part
            # Only what has arrived counts, so that announcing a length reserves nothing.
            self.num_body_bytes += len(part)
            admission.num_inflight_bytes += len(part)
            if len(body) == size and self.request.content.at_eof():
                return cast("bytes", body)
            if is_encoded(self.request):
                await asyncio.sleep(0)  # Reading decodes the next part at once, so it may never suspend.
        raise web.HTTPRequestEntityTooLarge(limit, size)

    def _check_room(self, size: int) -> None:
        """Raise OverloadedError if other requests leave no room for a body of ``size`` bytes."""
        admission = self._admission
        limit = admission.max_inflight_bytes
        others = admission.num_inflight_bytes - self.num_body_bytes
        overhead = OVERHEAD_BYTES * len(admission.running)
        if size <= _SMALL_BODY_BYTES:
            is_full = others + overhead > max(limit, admission.max_body_bytes) + _SPARE_BYTES
        else:  # Half of the spare memory is left for small bodies.
            is_full = others > 0 and others + size + max(0, overhead - _SPARE_BYTES // 2) > limit
        if is_full:
            error, _ = admission.gate.reject(Cause.BYTES)
            raise error
