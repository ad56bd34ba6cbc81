"""One HTTP exchange, whoever computes the answer: its body, its deadline, a client that leaves, and one outcome."""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from starlette.datastructures import Headers
from starlette.responses import Response
from starlette.types import Message, Receive, Scope, Send

from kvferry.clock import Clock
from kvferry.errors import (
    CancelledByCallerError,
    DeadlineExceededError,
    InternalError,
    KvferryError,
    NoWorkersError,
    OverloadedError,
    Stage,
    Where,
)
from kvferry.logs import shown
from kvferry.metrics import Metrics
from kvferry.router.http_errors import error_event, error_response, plain_error_response

__all__ = ["Endpoint", "Exchange", "Service"]

access = logging.getLogger("kvferry.router.access")
log = logging.getLogger(__name__)

# After its deadline a request may still be telling its client so.
_GRACE_SECONDS = 2.0
_FAREWELL_SECONDS = 0.5
# A client that sends too much is listened to this long, so that it can read the answer.
_DISCARD_SECONDS = 2.0
_SSE_HEADERS = {"content-type": "text/event-stream; charset=utf-8", "cache-control": "no-cache", "x-accel-buffering": "no"}
_DONE = b"data: [DONE]\n\n"


@dataclass(frozen=True, slots=True, kw_only=True)
class Service:
    """What all exchanges of a router share. Seconds and bytes."""

    clock: Clock
    metrics: Metrics
    request_timeout: float
    max_body_bytes: int
    max_requests: int


class Endpoint:
    """ASGI application of one endpoint; ``running`` is shared by both: the requests being served."""

    def __init__(self, service: Service, begin: Callable[[Scope, Receive, Send], Exchange], running: set[Exchange]) -> None:
        self._service = service
        self._begin = begin
        self._running = running

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        exchange = self._begin(scope, receive, send)
        if len(self._running) >= self._service.max_requests:
            await exchange.refuse(
                OverloadedError(
                    f"the limit of {self._service.max_requests} concurrent requests is reached",
                    where=Where(stage=Stage.ADMISSION),
                    hint="Retry later, or raise --max-requests.",
                )
            )
            return
        gauge = self._service.metrics.gauge("requests_running")
        self._running.add(exchange)
        gauge.set(len(self._running))
        try:
            await exchange.serve()
        finally:
            self._running.discard(exchange)
            gauge.set(len(self._running))


class _TooLargeError(Exception):
    """The body has more bytes than are taken."""


class Exchange(ABC):
    """``id``: what the answer, the logs and the servers call it; ``name``: the endpoint's, for metrics."""

    def __init__(self, id_: str, name: str, service: Service, scope: Scope, receive: Receive, send: Send) -> None:
        self.id = id_
        self._name = name
        self._service = service
        self._scope = scope
        self._receive = receive
        self._send = send
        self._clock = service.clock
        self._arrived = self._clock.now()
        self._started = False
        self._finished = False
        self._outcome = "defect"

    @abstractmethod
    async def _generate(self, raw: bytes) -> str:
        """Answer the body; the outcome, which is ok where the client has what it asked for. Raises KvferryError."""

    @abstractmethod
    def _ended(self) -> Mapping[str, object]:
        """Measure what has ended; what the access log says of it."""

    async def refuse(self, error: KvferryError) -> None:
        """Answer without looking at the request."""
        await self._fail(error)
        self._account()

    async def serve(self) -> None:
        """One outcome, whatever happens, by the deadline."""
        tasks: list[asyncio.Task[Any]] = []
        try:
            body = await self._read()
            if body is None:
                return
            gone = asyncio.create_task(_disconnected(self._receive))
            work = asyncio.create_task(self._answer_in_time(body))
            tasks = [gone, work]
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            if work.done() or self._finished:  # a finished answer reads as a client that left
                await work
            else:
                self._outcome = CancelledByCallerError.reason.value
        except asyncio.CancelledError:
            # The server gives up what still runs when it stops. Nothing above waits for this task: it may end in peace.
            await _end(tasks)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_FAREWELL_SECONDS):
                    await self._fail(NoWorkersError("the router is stopping", hint="Retry on another router."))
        finally:
            await _end(tasks)
            self._account()

    async def _read(self) -> bytes | None:
        """The body; None where there is none to serve, after the client was told."""
        limit = self._service.max_body_bytes
        try:
            async with asyncio.timeout(self._service.request_timeout):
                return await _read_body(self._receive, Headers(scope=self._scope), limit)
        except _TooLargeError:
            self._outcome = "too_large"
            await _discard_rest(self._receive, Headers(scope=self._scope))
            message = f"the request body exceeds the limit of {limit} bytes (--max-body-bytes)"
            await self._respond(plain_error_response(413, message, "request_too_large", {"connection": "close"}))
        except TimeoutError:
            await self._fail(DeadlineExceededError("timed out reading the request body", where=Where(stage=Stage.ADMISSION)))
        except CancelledByCallerError as error:
            self._outcome = error.reason.value
        return None

    async def _answer_in_time(self, body: bytes) -> None:
        left = self._arrived + self._service.request_timeout + _GRACE_SECONDS - self._clock.now()
        try:
            async with asyncio.timeout(left):
                await self._answer(body)
        except TimeoutError:
            error = DeadlineExceededError("the request timed out", where=Where(stage=Stage.ADMISSION))
            self._outcome = error.reason.value
            if not self._started:
                await self._fail(error)

    async def _answer(self, body: bytes) -> None:
        try:
            self._outcome = await self._generate(body)
        except KvferryError as error:
            await self._fail(error)
        except Exception as defect:
            log.exception("internal error in a request: %s", shown(request=self.id))
            await self._fail(InternalError("the request failed", why=type(defect).__name__, hint="Please report this."))

    async def _start_stream(self, headers: Mapping[str, str] = _SSE_HEADERS) -> None:
        self._started = True
        raw = [(name.encode(), value.encode()) for name, value in {**headers, "x-request-id": self.id}.items()]
        await self._send({"type": "http.response.start", "status": 200, "headers": raw})

    async def _event(self, value: dict[str, Any]) -> None:
        data = json.dumps(value, ensure_ascii=False, separators=(",", ":"))
        await self._events(f"data: {data}\n\n".encode())

    async def _events(self, raw: bytes) -> None:
        """Whole ones."""
        await self._send({"type": "http.response.body", "body": raw, "more_body": True})

    async def _end_stream(self, last: bytes = _DONE) -> None:
        await self._send({"type": "http.response.body", "body": last, "more_body": False})
        self._finished = True

    async def _fail(self, error: KvferryError) -> None:
        self._outcome = error.reason.value
        if self._started:
            await self._event(error_event(error))
            await self._end_stream()
        else:
            await self._respond(error_response(error))

    async def _respond(self, response: Response) -> None:
        self._started = True
        response.headers.setdefault("x-request-id", self.id)
        await response(self._scope, self._receive, self._send)
        self._finished = True

    def _account(self) -> None:
        """Metrics and the access log: once a request."""
        seconds = self._clock.now() - self._arrived
        self._service.metrics.counter("requests").labels(self._name, self._outcome).inc()
        self._service.metrics.histogram("request_seconds").labels(self._name, self._outcome).observe(seconds)
        fields = {"request": self.id, "endpoint": self._name, **self._ended()}
        access.info("%s", shown(**fields, seconds=f"{seconds:.3f}", outcome=self._outcome))


async def _read_body(receive: Receive, headers: Headers, limit: int) -> bytes:
    announced = headers.get("content-length", "")
    if announced.isdecimal() and int(announced) > limit:
        raise _TooLargeError
    parts: list[bytes] = []
    size = 0
    while True:
        message = await receive()
        if message["type"] == "http.disconnect":
            raise CancelledByCallerError("the client disconnected while sending the request body")
        part = message.get("body", b"")
        size += len(part)
        if size > limit:
            raise _TooLargeError
        parts.append(part)
        if not message.get("more_body", False):
            return b"".join(parts)


async def _discard_rest(receive: Receive, headers: Headers) -> None:
    """Take in what the client is still sending, keeping nothing, for a bounded time.

    A connection closed over unread data is reset, and the client would lose the answer that says why.
    """
    if headers.get("expect", "").lower() == "100-continue":
        return  # it waits for our word before it sends the body
    try:
        async with asyncio.timeout(_DISCARD_SECONDS):
            while (message := await receive())["type"] == "http.request" and message.get("more_body", False):
                pass
    except TimeoutError:
        return


async def _end(tasks: Sequence[asyncio.Task[Any]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def _disconnected(receive: Receive) -> None:
    message: Message = {}
    while message.get("type") != "http.disconnect":
        message = await receive()
