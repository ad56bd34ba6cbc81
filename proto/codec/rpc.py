"""One RPC as a value, and the ways to call and serve it in the vocabulary's own types.

Handlers are coroutines (or async generators) over values. A KvferryError they raise reaches the caller as the same error;
anything else is a defect: logged here with its traceback, and an InternalError there.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from typing import Any, Generic, NoReturn, TypeVar
from weakref import WeakKeyDictionary

import grpc
import grpc.aio
from google.protobuf.message import DecodeError, Message
from grpc_health.v1 import health, health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection

from kvferry.errors import ConfigError, InternalError, KvferryError, PeerUnavailableError, ProtocolError, Stage, Where
from kvferry.node import Refusal
from kvferry.proto.codec.errors import from_rpc_error, to_status
from kvferry.proto.codec.places import Places
from kvferry.refusals import Refused

__all__ = ["Call", "Handler", "Rpc", "Wire", "bind", "call", "connect", "new_server", "serve", "stream", "with_route"]

log = logging.getLogger(__name__)

Q = TypeVar("Q")
A = TypeVar("A")
V = TypeVar("V")

# Longest message either side takes: a 128k-token prompt is under 1 MiB of ids and keys; nothing legitimate is larger.
_MAX_MESSAGE_BYTES = 4 << 20
# What an answer may take to its caller. It takes a few milliseconds, and tens of them on a machine that is busy.
_ANSWER_SECONDS = 0.1
_OPTIONS: tuple[tuple[str, Any], ...] = (
    ("grpc.max_receive_message_length", _MAX_MESSAGE_BYTES),
    ("grpc.max_send_message_length", _MAX_MESSAGE_BYTES),
    # A peer that is silent for 7 s is given up. A ping has its own patience, a minute where nothing is said; and after two pings
    # on a stream that carries nothing there would be no third.
    ("grpc.keepalive_time_ms", 3_000),
    ("grpc.keepalive_timeout_ms", 4_000),
    ("grpc.http2.ping_timeout_ms", 4_000),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.http2.min_ping_interval_without_data_ms", 500),
    ("grpc.keepalive_permit_without_calls", 0),
    # What an attempt to connect may take, whatever its name says: a peer on a busy machine answers later than .1 s.
    ("grpc.min_reconnect_backoff_ms", 2_000),
    # It would send a ping with every few messages to size windows for bulk data, which never travels here.
    ("grpc.http2.bdp_probe", 0),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1_000),
    # Two channels to one restarted address must not share a subchannel that is in back-off.
    ("grpc.use_local_subchannel_pool", 1),
    # An occupied port is an error, not a second server that takes half of the calls.
    ("grpc.so_reuseport", 0),
    # A proxy named in the environment must never see control traffic.
    ("grpc.enable_http_proxy", 0),
)


_ROUTE_KEY = "kvferry-route-bin"
_call_options: WeakKeyDictionary[grpc.aio.Channel, dict[str, Any]] = WeakKeyDictionary()


@dataclass(frozen=True, slots=True)
class Wire(Generic[V]):
    """How one kind of value crosses: its message class, and the functions there and back."""

    message: type[Message]
    write: Callable[[V], Message]
    read: Callable[[Any], V]


@dataclass(frozen=True, slots=True)
class Rpc(Generic[Q, A]):
    """One method: ``service`` is the full name with its package; ``stage``: what of a request's life it serves;
    ``streams_out``: many answers. No method takes many requests."""

    service: str
    method: str
    request: Wire[Q]
    response: Wire[A]
    stage: Stage | None = None
    streams_out: bool = False

    @property
    def path(self) -> str:
        return f"/{self.service}/{self.method}"


class Call:
    """What a handler may know of the call it serves."""

    def __init__(self, context: grpc.aio.ServicerContext[Any, Any]) -> None:
        self._context = context

    @property
    def peer(self) -> str:
        """Where the caller called from, for logs."""
        return str(self._context.peer())

    @property
    def route(self) -> str:
        """The route in the caller's target (see :func:`with_route`), or "" if it has none."""
        routes = (value for key, value in self._context.invocation_metadata() or () if key == _ROUTE_KEY)
        return next((value.decode(errors="replace") for value in routes if isinstance(value, bytes)), "")

    def remaining_seconds(self) -> float | None:
        """Time for the work; None if the caller set no deadline.

        It ends a little before the caller's: an error of ours says more than the caller's own that nobody answered in time.
        """
        left = self._context.time_remaining()
        return None if left is None else left - min(_ANSWER_SECONDS, left / 4)


Handler = Callable[[Any, Call], Any]


def with_route(target: str, route: str) -> str:
    """Return a target whose calls carry ``route`` as metadata. A sidecar reads it to select a pool, or a peer to relay to."""
    return f"{target}#{route}"


def connect(target: str) -> grpc.aio.Channel:
    """Return a lazily connected channel to ``HOST:PORT`` or ``unix:PATH``, with an optional ``#ROUTE``. The caller closes it."""
    address, _, route = target.partition("#")
    channel = grpc.aio.insecure_channel(address, options=_OPTIONS)
    if route:
        _call_options[channel] = {"metadata": ((_ROUTE_KEY, route.encode(errors="replace")),)}
    return channel


async def call(channel: grpc.aio.Channel, rpc: Rpc[Q, A], request: Q, timeout: float, peer: str) -> A:
    """Unary call. ``timeout`` in seconds is the deadline; ``peer`` names the other side in errors.

    Raises the KvferryError the other side raised, or PeerUnavailableError, DeadlineExceededError, ProtocolError.
    """
    multi: grpc.aio.UnaryUnaryMultiCallable[Message, bytes] = channel.unary_unary(rpc.path, _serialize)
    try:
        answer = await multi(rpc.request.write(request), timeout=timeout, **_call_options.get(channel, {}))
    except (grpc.aio.AioRpcError, grpc.aio.UsageError, asyncio.CancelledError) as error:
        raise _failure(error, rpc, peer) from error
    return _read(rpc.response, answer, rpc.method, peer)


async def stream(
    channel: grpc.aio.Channel, rpc: Rpc[Q, A], request: Q, timeout: float | None, peer: str
) -> AsyncGenerator[A, None]:
    """Server-streaming call; closing the iterator early cancels the call. Raises as :func:`call` does."""
    multi: grpc.aio.UnaryStreamMultiCallable[Message, bytes] = channel.unary_stream(rpc.path, _serialize)
    running = None
    try:
        running = multi(rpc.request.write(request), timeout=timeout, **_call_options.get(channel, {}))
        async for answer in running:
            yield _read(rpc.response, answer, rpc.method, peer)
    except (grpc.aio.AioRpcError, grpc.aio.UsageError, asyncio.CancelledError) as error:
        raise _failure(error, rpc, peer) from error
    finally:
        if running is not None:
            running.cancel()


def bind(server: grpc.aio.Server, address: str, advertise: str = "") -> str:
    """Listen on "HOST:PORT" (port 0: a free one) or "unix:PATH"; the target under which others reach it.

    ``advertise`` is that target where the address bound is not it; its port 0 stands for the bound one. Raises ConfigError
    where the address cannot be had.
    """
    try:
        port = server.add_insecure_port(address)
    except RuntimeError as error:
        raise ConfigError(f"cannot listen on {address}", why=str(error), hint="Is it in use? Choose another address.") from error
    if address.startswith("unix:"):
        return address
    host, _, wanted = (advertise or address).rpartition(":")
    return f"{host}:{port if wanted == '0' else wanted}"


def _uncounted(_: object) -> None:
    """For servers whose refusals nobody asks for."""


class _Unknown(grpc.GenericRpcHandler):
    """Is asked for methods that nobody else has, and has none either."""

    def __init__(self, refused: Refused) -> None:
        self._refused = refused

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> None:
        self._refused(Refusal.UNKNOWN_METHOD)


async def new_server(
    services: Sequence[Sequence[tuple[Rpc[Any, Any], Handler]]], refused: Refused = _uncounted
) -> grpc.aio.Server:
    """A server of the given services (each a list of (rpc, handler)) plus gRPC health and reflection; not started yet.

    ``refused`` hears of each call that ended with an error of ours, or could not be read.
    """
    logging.getLogger("grpc._cython.cygrpc").addFilter(_is_news)
    server = grpc.aio.server(options=_OPTIONS)
    names = [reflection.SERVICE_NAME, health.SERVICE_NAME]
    for service in services:
        handlers = {rpc.method: serve(rpc, handler, refused) for rpc, handler in service}
        name = service[0][0].service
        names.append(name)
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(name, handlers),))
    servicer = health.aio.HealthServicer()
    health_pb2_grpc.add_HealthServicer_to_server(servicer, server)
    reflection.enable_server_reflection(names, server)
    server.add_generic_rpc_handlers((_Unknown(refused),))  # the last to be asked
    for name in ("", *names):
        await servicer.set(name, health_pb2.HealthCheckResponse.SERVING)
    return server


def _is_news(record: logging.LogRecord) -> bool:
    """Whether to log what gRPC says. Where a caller was killed just before its call ended, it says so with a traceback."""
    return record.exc_info is None or type(record.exc_info[1]).__name__ != "ExecuteBatchError"


def serve(rpc: Rpc[Q, A], handler: Handler, refused: Refused = _uncounted) -> grpc.RpcMethodHandler[Any, Any]:
    """The grpc handler of ``rpc``.

    ``handler(request, call)`` gets a value; it is a coroutine function, or an async generator function where the method
    streams out. So many calls of it are served at a time as :mod:`kvferry.proto.codec.places` says.
    """

    async def request(context: grpc.aio.ServicerContext[Any, Any]) -> Q:
        """The one message of the call. We read it, and not gRPC, which would tell nobody of what cannot be read."""
        raw = None
        try:
            raw = await context.read()
        except grpc.aio.BaseError:  # the server has stopped meanwhile
            raise asyncio.CancelledError from None
        finally:  # it may be cancelled
            if not isinstance(raw, bytes):
                refused(Refusal.INCOMPLETE)
        if not isinstance(raw, bytes):
            try:
                await context.abort(grpc.StatusCode.INVALID_ARGUMENT, "the call carried no message")
            except grpc.aio.InternalError:  # it carried one that is too long, and gRPC has ended the call
                raise asyncio.CancelledError from None
        return _read(rpc.request, raw, rpc.method, "caller")

    places = Places(rpc.method)

    async def unary(_: object, context: grpc.aio.ServicerContext[Any, Any]) -> Message:
        try:
            asked = await request(context)
            with places.taken(str(context.peer())):
                return rpc.response.write(await handler(asked, Call(context)))
        except Exception as error:  # noqa: BLE001  # the edge: _abort re-raises it as the call's status
            await _abort(context, rpc, error, refused)

    async def streaming(_: object, context: grpc.aio.ServicerContext[Any, Any]) -> AsyncIterator[Message]:
        try:
            asked = await request(context)
            with places.taken(str(context.peer())):
                async with aclosing(handler(asked, Call(context))) as answers:
                    async for answer in answers:
                        yield rpc.response.write(answer)
        except Exception as error:  # noqa: BLE001  # the edge: _abort re-raises it as the call's status
            await _abort(context, rpc, error, refused)

    if rpc.streams_out:
        return grpc.stream_stream_rpc_method_handler(streaming, response_serializer=_serialize)
    return grpc.stream_unary_rpc_method_handler(unary, response_serializer=_serialize)


async def _abort(context: grpc.aio.ServicerContext[Any, Any], rpc: Rpc[Any, Any], error: Exception, refused: Refused) -> NoReturn:
    """The edge where errors leave the process."""
    if isinstance(error, (grpc.aio.AbortError, grpc.aio.UsageError)):
        raise error
    if not isinstance(error, KvferryError):
        log.error("%s failed by a defect", rpc.path, exc_info=error)
        error = InternalError(f"{rpc.method} failed", why=f"{type(error).__name__}: {error}", hint="Please report this.")
    refused(error.reason)
    await context.abort_with_status(to_status(error))
    raise asyncio.CancelledError  # abort_with_status has raised already; this tells the type checker


def _failure(
    error: grpc.aio.AioRpcError | grpc.aio.UsageError | asyncio.CancelledError, rpc: Rpc[Any, Any], peer: str
) -> KvferryError:
    """What a failed call means. Raises the cancellation of the calling task itself."""
    where = Where(stage=rpc.stage, peer=peer)
    if isinstance(error, grpc.aio.AioRpcError):
        return from_rpc_error(error, rpc.method, where)
    task = asyncio.current_task()
    if isinstance(error, asyncio.CancelledError) and task is not None and task.cancelling():
        raise error
    # What grpc says of a call on a channel that is closed, before or during it: the tie to the peer had been given up.
    return PeerUnavailableError(f"{rpc.method} did not reach its peer", where=where, why=str(error) or "the channel was closed")


def _serialize(message: Message) -> bytes:
    return message.SerializeToString()


def _read(wire: Wire[V], raw: bytes, method: str, peer: str) -> V:
    """Raises ProtocolError where the bytes are no message, or one that makes no valid value."""
    try:
        return wire.read(wire.message.FromString(raw))
    except (DecodeError, ValueError) as error:
        raise ProtocolError(
            f"{method} carried an invalid message", where=Where(peer=peer), why=str(error), hint="Are both of one version?"
        ) from error
