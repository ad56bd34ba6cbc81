"""gRPC without a network: the calls that ``kvferry.proto.codec.rpc`` makes, between processes of one simulation.

Messages are really written and read. A call ends as grpc would end it: by an answer, a status, its deadline, a cancellation, a
peer that died, or one that keepalives do not reach any more.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from contextvars import Context
from dataclasses import dataclass, field
from random import Random
from typing import Any, Self

import grpc
import grpc.aio

from kvferry.proto.codec import rpc
from tests.sim.faults import Faults
from tests.sim.loop import Life, Process, SimLoop, current

TICK = 1e-7
"""What comes later by so much is later: timers of the same moment fire in any order."""

_KEEPALIVE_SECONDS = 7.0
_END = object()
_CLOSED = object()
_STATUS_KEY = "grpc-status-details-bin"

Services = Sequence[Sequence[tuple[rpc.Rpc[Any, Any], rpc.Handler]]]


class _AbortedError(grpc.aio.AbortError):
    def __init__(self, status: Any) -> None:
        super().__init__()
        self.status = status


class _Context:
    """What a handler may ask of grpc."""

    def __init__(self, loop: SimLoop, deadline: float | None, message: bytes) -> None:
        self._loop = loop
        self._deadline = deadline
        self._message = message

    async def read(self) -> bytes:
        return self._message

    def peer(self) -> str:
        return "simulated"

    def time_remaining(self) -> float | None:
        return None if self._deadline is None else max(0.0, self._deadline - self._loop.time())

    async def abort_with_status(self, status: Any) -> None:
        raise _AbortedError(status)


@dataclass(eq=False)
class _Server:
    process: Process
    handlers: dict[str, Any]
    calls: list[_Call] = field(default_factory=list)


def _error(code: grpc.StatusCode, details: str, packed: bytes | None = None) -> grpc.aio.AioRpcError:
    trailing = grpc.aio.Metadata(*([(_STATUS_KEY, packed)] if packed is not None else []))
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), trailing, details=details)


class _Call:
    """One call, from both ends. The caller hears all that is put, in order; nothing after the call's end."""

    def __init__(self, net: ControlNet, caller: Process | None, target: str, path: str, timeout: float | None) -> None:
        self._answers: deque[Any] = deque()
        self._hearing: asyncio.Future[None] | None = None
        self.over = False
        self._net = net
        self.caller = caller
        self._target = target
        self._path = path
        self._deadline = None if timeout is None else net.loop.time() + timeout
        self._server: _Server | None = None
        self._task: asyncio.Task[None] | None = None
        self._last = 0.0
        self._broken = False
        self._is_local = target.startswith("unix:")  # nothing gets lost within a machine
        if timeout is not None:
            net.loop.call_later(timeout, self._expire)

    def send(self, message: bytes) -> None:
        """The request leaves."""
        if not self._is_local and self._net.loses(self.caller, self._net.process_of(self._target)):
            self.lose()
            return
        self._net.later(None, self._arrive, message)

    async def hear(self) -> Any:
        """The next answer, or what has ended the call. A queue of asyncio's took 2 % of a simulation."""
        while not self._answers:
            self._hearing = self._net.loop.create_future()
            await self._hearing
        return self._answers.popleft()

    def _put(self, answer: object) -> None:
        self._answers.append(answer)
        if self._hearing is not None and not self._hearing.done():
            self._hearing.set_result(None)

    def _expire(self) -> None:
        if not self.over:
            self.end(_error(grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded"))

    def end(self, last: object = _END) -> None:
        """It is over for the caller, who hears ``last``; the server hears of it later."""
        if self.over:
            return
        self.over = True
        self._put(last)
        if self._task is not None:
            server = self._server
            assert server is not None
            if not self._is_local and self._net.loses(
                self.caller, server.process
            ):  # the connection breaks at the server's end by itself
                self._net.loop.call_later(_KEEPALIVE_SECONDS, self._task.cancel, context=server.process.context.copy())
            else:
                self._net.later(server.process, self._task.cancel)

    def lost(self, why: str) -> None:
        """The connection is known to be gone."""
        self.end(_error(grpc.StatusCode.UNAVAILABLE, why))

    def _arrive(self, message: bytes) -> None:
        server = self._net.servers.get(self._target)
        if self.over:
            return
        if server is None or server.process.life is Life.DEAD:
            self._net.later(self.caller, self.lost, "connection refused")
            return
        self._server = server
        if server.process.life is Life.STOPPED:
            self.watch()
        server.calls.append(self)
        self._task = server.process.start(self._serve(server, message))

    def lose(self) -> None:
        """A message has vanished: both ends hear of it by their keepalives."""
        self._net.at(self._net.loop.time() + _KEEPALIVE_SECONDS, self.caller, self.lost, "keepalive watchdog timeout")

    def watch(self) -> None:
        """One end stands still. If it still does when keepalives have not been answered for long enough, the call is over."""
        ends = [self.caller, self._server.process if self._server else None]

        def look() -> None:
            if any(end is not None and end.life is not Life.RUNNING for end in ends):
                self.lost("keepalive watchdog timeout")

        self._net.at(self._net.loop.time() + _KEEPALIVE_SECONDS, None, look)

    async def _serve(self, server: _Server, message: bytes) -> None:
        handler = server.handlers.get(self._path)
        if handler is None:
            self._answer(_error(grpc.StatusCode.UNIMPLEMENTED, "Method not found!"))
            return
        context = _Context(self._net.loop, self._deadline, message)
        try:
            if handler.response_streaming:
                answers = handler.stream_stream(None, context)
                async for answer in answers:
                    self._answer(handler.response_serializer(answer))
            else:
                self._answer(handler.response_serializer(await handler.stream_unary(None, context)))
        except _AbortedError as aborted:
            status = aborted.status
            self._answer(_error(status.code, status.details, status.trailing_metadata[0][1]))
        except asyncio.CancelledError:
            self._answer(_error(grpc.StatusCode.CANCELLED, "RPC cancelled"))
        else:
            self._answer(_END)
        finally:
            server.calls.remove(self)
            self._task = None

    def _answer(self, answer: Any) -> None:
        """In order, as all that comes by one connection."""
        if self._broken:
            return
        if not self._is_local and self._server is not None and self._net.loses(self._server.process, self.caller):
            self._broken = True
            self.lose()
            return
        self._last = max(self._last + TICK, self._net.loop.time() + self._net.latency())
        self._net.at(self._last, self.caller, self._take, answer)

    def _take(self, answer: Any) -> None:
        if self.over:
            return
        if answer is _END or isinstance(answer, grpc.aio.AioRpcError):
            self.end(answer)
        else:
            self._put(answer)


class Channel:
    """What ``rpc.connect`` gives."""

    def __init__(self, net: ControlNet, target: str) -> None:
        self._net = net
        self._target = target
        self._calls: list[_Call] = []
        self._closed = False

    def unary_unary(self, path: str, serialize: Callable[[Any], bytes]) -> Callable[..., Any]:
        async def call(message: Any, timeout: float | None = None) -> bytes:
            running = self._begin(path, serialize(message), timeout)
            try:
                return _heard(await running.hear())
            finally:
                running.end()
                self._calls.remove(running)

        return call

    def unary_stream(self, path: str, serialize: Callable[[Any], bytes]) -> Callable[..., Any]:
        def call(message: Any, timeout: float | None = None) -> _Answers:
            return _Answers(self._begin(path, serialize(message), timeout))

        return call

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Calls under way end as cancelled, others cannot be made any more."""
        self._closed = True
        for call in list(self._calls):
            call.end(_CLOSED)

    def _begin(self, path: str, message: bytes, timeout: float | None) -> _Call:
        if self._closed:
            raise grpc.aio.UsageError("Channel is closed.")
        call = _Call(self._net, current(), self._target, path, timeout)
        self._calls.append(call)
        self._net.log(f"{path.rpartition('/')[2]} → {self._target}")
        call.send(message)
        return call


class _Answers:
    def __init__(self, call: _Call) -> None:
        self._call = call

    def cancel(self) -> None:
        self._call.end()

    async def __aiter__(self) -> AsyncIterator[bytes]:
        while (answer := await self._call.hear()) is not _END:
            yield _heard(answer)


def _heard(answer: Any) -> bytes:
    """The message, or what grpc raises instead."""
    if answer is _CLOSED:
        raise asyncio.CancelledError
    if isinstance(answer, BaseException):
        raise answer
    assert isinstance(answer, bytes)
    return answer


class ControlNet:
    """Who listens where, and how messages get there. ``log`` is told what each process says."""

    def __init__(self, loop: SimLoop, chance: Random, faults: Faults, log: Callable[[str], None]) -> None:
        self.loop = loop
        self.faults = faults
        self.servers: dict[str, _Server] = {}
        self.log = log
        self._chance = chance
        self._apart: set[tuple[Process | None, Process | None]] = set()

    def listen(self, process: Process, target: str, services: Services) -> None:
        """Serve under ``target`` until the process dies."""
        handlers = {method.path: rpc.serve(method, handler) for service in services for method, handler in service}
        server = self.servers[target] = _Server(process, handlers)

        def gone() -> None:
            for call in list(server.calls):
                self.later(call.caller, call.lost, "Socket closed")

        process.at_end(gone)

    def connect(self, target: str, credentials: None = None) -> Channel:
        """Takes the place of ``rpc.connect``."""
        channel = Channel(self, target)
        process = current()
        if process is not None:

            def gone() -> None:
                for call in list(channel._calls):
                    call.end()

            process.at_end(gone)
        return channel

    def process_of(self, target: str) -> Process | None:
        server = self.servers.get(target)
        return server.process if server is not None else None

    def latency(self) -> float:
        slow = self._chance.random() < self.faults.delay
        return self._chance.random() * (1.0 if slow else 0.002) + 1e-5

    def loses(self, sender: Process | None, receiver: Process | None) -> bool:
        return (sender, receiver) in self._apart or self._chance.random() < self.faults.lose

    def stopped(self, process: Process) -> None:
        """``process`` stands still from now on."""
        for server in self.servers.values():
            for call in server.calls:
                if process in (server.process, call.caller):
                    call.watch()

    def parted(self, sender: Process, receiver: Process) -> bool:
        return (sender, receiver) in self._apart

    def part(self, sender: Process, receiver: Process, seconds: float) -> None:
        """Nothing gets from ``sender`` to ``receiver`` for a while."""
        self._apart.add((sender, receiver))
        self.loop.call_later(seconds, self._apart.discard, (sender, receiver))

    def later(self, process: Process | None, callback: Callable[..., object], *arguments: Any) -> None:
        """Call it in ``process`` when a message would have got there."""
        self.at(self.loop.time() + self.latency(), process, callback, *arguments)

    def at(self, when: float, process: Process | None, callback: Callable[..., object], *arguments: Any) -> None:
        context = process.context.copy() if process is not None else _OUTSIDE.copy()
        self.loop.call_at(when, callback, *arguments, context=context)


_OUTSIDE = Context()
