"""Calls and serves gRPC methods in terms of kvferry's own types.

Handlers are coroutines or async generators. A KvferryError reaches the caller as the same error. Any other exception is logged
with its traceback and reaches the caller as an InternalError.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass
from typing import Any, Generic, NoReturn, TypeVar, cast
from weakref import WeakKeyDictionary, WeakSet

import grpc
import grpc.aio
from google.protobuf.message import DecodeError, Message
from grpc_health.v1 import health, health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection

from kvferry import security
from kvferry.common.host_addresses import warn_if_local_name
from kvferry.common.listen_errors import explain_listen_failure
from kvferry.common.refusals import Refused
from kvferry.errors import InternalError, KvferryError, PeerUnavailableError, ProtocolError, Stage, Where
from kvferry.node import Refusal
from kvferry.proto.codec.activity import get_activity
from kvferry.proto.codec.cancellation import is_caller_cancelled, isolate
from kvferry.proto.codec.derive import Wire
from kvferry.proto.codec.digests import append_digest, strip_digest
from kvferry.proto.codec.errors import from_rpc_error, to_status
from kvferry.proto.codec.places import Places
from kvferry.proto.codec.spans import add_trace, continue_trace
from kvferry.proto.codec.tls import Guard, SecureChannel

__all__ = [
    "ROUTE_KEY",
    "Call",
    "Handler",
    "Handlers",
    "Rpc",
    "Wire",
    "bind",
    "call",
    "connect",
    "get_timeout",
    "new_server",
    "serve",
    "stop",
    "stream",
    "with_route",
]

log = logging.getLogger(__name__)

Q = TypeVar("Q")
A = TypeVar("A")
V = TypeVar("V")

# The token IDs and keys of a 128k-token prompt take less than 1 MiB.
_MAX_MESSAGE_BYTES = 4 << 20
# Time reserved for the response to reach the caller before its deadline.
_RESPONSE_SECONDS = 0.1
_OPTIONS: tuple[tuple[str, Any], ...] = (
    ("grpc.max_receive_message_length", _MAX_MESSAGE_BYTES),
    ("grpc.max_send_message_length", _MAX_MESSAGE_BYTES),
    # Detect a silent peer within 7 s. By default, pings have a separate 60 s timeout and stop after two on an idle stream.
    ("grpc.keepalive_time_ms", 3_000),
    ("grpc.keepalive_timeout_ms", 4_000),
    ("grpc.http2.ping_timeout_ms", 4_000),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.http2.min_ping_interval_without_data_ms", 500),
    ("grpc.keepalive_permit_without_calls", 0),
    # Despite its name, this is the timeout of a connection attempt.
    ("grpc.min_reconnect_backoff_ms", 2_000),
    # Bandwidth probes add pings to size windows for bulk data, which the control plane never carries.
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
# TLS verifies a certificate only when a connection opens. Calls in flight outlive this limit, and new ones reconnect.
_MAX_CONNECTION_AGE_MS = 300_000
# Where connections are limited, one that never completes its handshake must not count for gRPC's default of two minutes.
_HANDSHAKE_MS = 10_000
# A stopped server waits this long for its cancelled handlers to clean up.
_CLEANUP_SECONDS = 0.5

STREAM_SECONDS = 60.0
"""How long a stream of calls lasts. A caller is authorized only when it opens one."""

ROUTE_KEY = "kvferry-route-bin"
_call_options: WeakKeyDictionary[grpc.aio.Channel, dict[str, Any]] = WeakKeyDictionary()
_guards: WeakKeyDictionary[grpc.aio.Server, Guard] = WeakKeyDictionary()
_handler_tasks: WeakKeyDictionary[grpc.aio.Server, WeakSet[asyncio.Task[Any]]] = WeakKeyDictionary()


@dataclass(frozen=True, slots=True)
class Rpc(Generic[Q, A]):
    """The definition of a method.

    Attributes:
        service: The fully qualified service name.
        stage: The request stage to report in errors.
        streams_out: Whether the server streams its responses.
        streams_in: Whether the caller streams its requests too. The handler is unary, and answers each of them in turn.
    """

    service: str
    method: str
    request: Wire[Q]
    response: Wire[A]
    stage: Stage | None = None
    streams_out: bool = False
    streams_in: bool = False

    @property
    def path(self) -> str:
        return f"/{self.service}/{self.method}"


class Call:
    """The context of the call that a handler is serving. ``caller`` is the name in the caller's certificate, if it has one."""

    def __init__(self, context: grpc.aio.ServicerContext[Any, Any], caller: str = "") -> None:
        self._context = context
        self.caller = caller

    @property
    def peer(self) -> str:
        """The caller's address, preceded by its name under mTLS, for logs."""
        return f"{self.caller}@{self._context.peer()}" if self.caller else str(self._context.peer())

    @property
    def route(self) -> str:
        """The route in the caller's target (see :func:`with_route`), or "" if it has none."""
        routes = (value for key, value in self._context.invocation_metadata() or () if key == ROUTE_KEY)
        return next((value.decode(errors="replace") for value in routes if isinstance(value, bytes)), "")

    @property
    def headers(self) -> dict[str, str]:
        """The call's text metadata."""
        return {key: value for key, value in self._context.invocation_metadata() or () if isinstance(value, str)}

    def remaining_seconds(self) -> float | None:
        """Return the time left for the handler, or None without a deadline.

        It ends slightly before the caller's deadline, so that the caller receives a specific error instead of a timeout.
        """
        left = self._context.time_remaining()
        return None if left is None else left - min(_RESPONSE_SECONDS, left / 4)


Handler = Callable[[Any, Call], Any]
Handlers = Sequence[tuple[Rpc[Any, Any], Handler]]


def get_timeout(call: Call, default_seconds: float = 600.0) -> float:
    """Return the seconds left for a handler. kvferry's callers always set a deadline, but tools such as grpcurl may not."""
    seconds = call.remaining_seconds()
    return default_seconds if seconds is None else seconds


def with_route(target: str, route: str) -> str:
    """Return a target whose calls carry ``route`` as metadata. A sidecar reads it to select a pool."""
    return f"{target}#{route}"


def connect(target: str, credentials: security.CredentialSource | None = None) -> grpc.aio.Channel:
    """Return a lazily connected channel to ``HOST:PORT`` or ``unix:PATH``, with an optional ``#ROUTE``. The caller closes it.

    A TCP channel uses mTLS with ``credentials``, or else with those of the process if it has any.
    """
    address, _, route = target.partition("#")
    credentials = credentials or security.get_credentials()
    if credentials is None or address.startswith("unix:"):
        channel = grpc.aio.insecure_channel(address, options=_OPTIONS)
    else:
        channel = cast("grpc.aio.Channel", SecureChannel(address, credentials, _OPTIONS))
    if route:
        _call_options[channel] = {"metadata": ((ROUTE_KEY, route.encode(errors="replace")),)}
    return channel


async def call(channel: grpc.aio.Channel, rpc: Rpc[Q, A], request: Q, timeout: float, peer: str) -> A:
    """Make a unary call with a ``timeout`` in seconds. ``peer`` names the server in errors.

    Raises the server's KvferryError, or PeerUnavailableError, DeadlineExceededError or ProtocolError.
    """
    multi: grpc.aio.UnaryUnaryMultiCallable[Message, bytes] = channel.unary_unary(rpc.path, _serialize)
    try:
        running = multi(rpc.request.write(request), timeout=timeout, **add_trace(_call_options.get(channel, {})))
        with get_activity(channel):
            response = await isolate(running)
    except (grpc.aio.AioRpcError, grpc.aio.UsageError, asyncio.CancelledError) as error:
        raise _failure(error, rpc, peer) from error
    return _read(rpc.response, response, rpc.method, peer)


async def stream(
    channel: grpc.aio.Channel, rpc: Rpc[Q, A], request: Q, timeout: float | None, peer: str
) -> AsyncGenerator[A, None]:
    """Make a server-streaming call, with the errors of :func:`call`. Closing the iterator cancels it."""
    multi: grpc.aio.UnaryStreamMultiCallable[Message, bytes] = channel.unary_stream(rpc.path, _serialize)
    running = None
    try:
        running = multi(rpc.request.write(request), timeout=timeout, **add_trace(_call_options.get(channel, {})))
        with get_activity(channel):
            async for response in isolate(running):
                yield _read(rpc.response, response, rpc.method, peer)
    except (grpc.aio.AioRpcError, grpc.aio.UsageError, asyncio.CancelledError) as error:
        raise _failure(error, rpc, peer) from error
    finally:
        if running is not None:
            running.cancel()


def bind(server: grpc.aio.Server, address: str, advertise: str = "", *, flag: str = "", checks_keys: bool = False) -> str:
    """Listen on ``HOST:PORT`` or ``unix:PATH``, and return the target for clients. Raises ConfigError if binding fails.

    Port 0 selects a free port. ``advertise`` overrides the returned target; port 0 in it stands for the bound port.
    A TCP port requires mTLS if the process has credentials. A Unix socket relies on its file permissions.
    ``flag`` names the setting that the address comes from, for the error. A server that ``checks_keys`` authenticates its
    callers itself, and uses no mTLS.
    """
    credentials = None if checks_keys else security.get_credentials()
    try:
        if credentials is None or address.startswith("unix:"):
            port = server.add_insecure_port(address)
        else:
            port = _guards[server].add_secure_port(server, address, credentials)
    except RuntimeError as error:
        raise explain_listen_failure(address, flag, str(error)) from error
    if address.startswith("unix:"):
        return address
    bound_host = address.rpartition(":")[0]
    warn_if_local_name(bound_host, flag or "the listener")
    host, _, wanted = (advertise or address).rpartition(":")
    return f"{host}:{port if wanted == '0' else wanted}"


def _uncounted(_: object) -> None:
    """Ignore a refusal."""


class _Unknown(grpc.GenericRpcHandler):
    """Counts calls to unknown methods, and leaves them to gRPC's UNIMPLEMENTED response."""

    def __init__(self, refused: Refused) -> None:
        self._refused = refused

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> None:
        self._refused(Refusal.UNKNOWN_METHOD)


async def new_server(
    services: Sequence[Handlers],
    refused: Refused = _uncounted,
    *,
    is_local: bool = False,
    max_connections: int | None = None,
) -> grpc.aio.Server:
    """Create an unstarted server with health checking and reflection. Each service is a list of (rpc, handler).

    ``refused`` is called for each malformed or failed call. Under mTLS, connections are renewed periodically, unless
    ``is_local`` states that the server will listen only on a Unix socket. Connections beyond ``max_connections`` are closed.
    """
    logging.getLogger("grpc._cython.cygrpc").addFilter(_should_log)
    renewal = [("grpc.max_connection_age_ms", _MAX_CONNECTION_AGE_MS)] if security.get_credentials() and not is_local else []
    limits = [("grpc.max_allowed_incoming_connections", max_connections), ("grpc.server_handshake_timeout_ms", _HANDSHAKE_MS)]
    server = grpc.aio.server(options=(*_OPTIONS, *renewal, *(limits if max_connections else ())))
    guard = _guards[server] = Guard()
    tasks = _handler_tasks[server] = WeakSet()
    names = [reflection.SERVICE_NAME, health.SERVICE_NAME]
    for service in services:
        handlers = {rpc.method: serve(rpc, handler, refused, guard, tasks) for rpc, handler in service}
        name = service[0][0].service
        names.append(name)
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(name, handlers),))
    servicer = health.aio.HealthServicer()
    health_pb2_grpc.add_HealthServicer_to_server(servicer, server)
    reflection.enable_server_reflection(names, server)
    # The handler for unknown methods comes last, because gRPC tries handlers in order.
    server.add_generic_rpc_handlers((_Unknown(refused),))
    for name in ("", *names):
        await servicer.set(name, health_pb2.HealthCheckResponse.SERVING)
    return server


async def stop(server: grpc.aio.Server, grace_seconds: float | None) -> None:
    """Stop a server from :func:`new_server`, cancel the calls that outlast ``grace_seconds``, and wait for their handlers.

    gRPC's own ``stop`` does not wait for them, and it prints a traceback if one ends just as the event loop shuts down.
    """
    await server.stop(grace_seconds)
    if tasks := set(_handler_tasks[server]):
        await asyncio.wait(tasks, timeout=_CLEANUP_SECONDS)


def _should_log(record: logging.LogRecord) -> bool:
    """Filter out the traceback that gRPC logs when a caller dies just before its call completes."""
    return not record.exc_info or type(record.exc_info[1]).__name__ != "ExecuteBatchError"


def serve(
    rpc: Rpc[Q, A],
    handler: Handler,
    refused: Refused = _uncounted,
    guard: Guard | None = None,
    tasks: WeakSet[asyncio.Task[Any]] | None = None,
) -> grpc.RpcMethodHandler[Any, Any]:
    """Wrap ``handler(request, call)`` with authorization, decoding, error conversion and a concurrency limit.

    The handler is a coroutine function, or an async generator function for a streaming method. Each call adds its task to
    ``tasks``.
    """

    def track_task() -> None:
        if tasks is not None and (task := asyncio.current_task()) is not None:
            tasks.add(task)

    async def request(context: grpc.aio.ServicerContext[Any, Any]) -> Q:
        """Read and decode the request here, because gRPC would reject a malformed one without reporting it."""
        raw = None
        try:
            raw = await context.read()
        except grpc.aio.BaseError:  # The server has stopped.
            raise asyncio.CancelledError from None
        finally:  # Also count a cancelled call.
            if not isinstance(raw, bytes):
                refused(Refusal.INCOMPLETE)
        if not isinstance(raw, bytes):
            try:
                await context.abort(grpc.StatusCode.INVALID_ARGUMENT, "the call carried no message")
            except grpc.aio.InternalError:  # gRPC has already ended the call because the message was too large.
                raise asyncio.CancelledError from None
        return _read(rpc.request, raw, rpc.method, "caller")

    places = Places(rpc.method)

    async def unary(_: object, context: grpc.aio.ServicerContext[Any, Any]) -> Message:
        track_task()
        try:
            peer = str(context.peer())
            caller = guard.authorize(rpc.path, context, peer) if guard else ""
            value = await request(context)
            with continue_trace(rpc.service, rpc.method, context), places.taken(peer):
                return rpc.response.write(await handler(value, Call(context, caller)))
        except Exception as error:  # noqa: BLE001 - converted to the call's status
            await _abort(context, rpc, error, refused)

    async def streaming(_: object, context: grpc.aio.ServicerContext[Any, Any]) -> AsyncIterator[Message]:
        track_task()
        try:
            peer = str(context.peer())
            caller = guard.authorize(rpc.path, context, peer) if guard else ""
            value = await request(context)
            with continue_trace(rpc.service, rpc.method, context), places.taken(peer):
                async with aclosing(handler(value, Call(context, caller))) as responses:
                    async for response in responses:
                        yield rpc.response.write(response)
        except Exception as error:  # noqa: BLE001 - converted to the call's status
            await _abort(context, rpc, error, refused)

    async def in_turn(_: object, context: grpc.aio.ServicerContext[Any, Any]) -> None:
        track_task()
        loop = asyncio.get_running_loop()
        deadline = loop.time() + STREAM_SECONDS
        try:
            peer = str(context.peer())
            call = Call(context, guard.authorize(rpc.path, context, peer) if guard else "")
            with places.taken(peer), suppress(grpc.aio.BaseError):  # The caller has gone, or the server has stopped.
                while isinstance(raw := await context.read(), bytes) and loop.time() < deadline:
                    response = await handler(_read(rpc.request, raw, rpc.method, "caller"), call)
                    await context.write(rpc.response.write(response))
        except Exception as error:  # noqa: BLE001 - converted to the call's status
            await _abort(context, rpc, error, refused)

    if rpc.streams_in:
        return grpc.stream_stream_rpc_method_handler(in_turn, response_serializer=_serialize)
    if rpc.streams_out:
        return grpc.stream_stream_rpc_method_handler(streaming, response_serializer=_serialize)
    return grpc.stream_unary_rpc_method_handler(unary, response_serializer=_serialize)


async def _abort(context: grpc.aio.ServicerContext[Any, Any], rpc: Rpc[Any, Any], error: Exception, refused: Refused) -> NoReturn:
    """End the call with ``error`` as its status."""
    if isinstance(error, (grpc.aio.AbortError, grpc.aio.UsageError)):
        raise error
    if not isinstance(error, KvferryError):
        log.error("internal error in %s", rpc.path, exc_info=error)
        error = InternalError(f"{rpc.method} failed", why=f"{type(error).__name__}: {error}", hint="Please report this.")
    refused(error.reason)
    await context.abort_with_status(to_status(error))
    raise asyncio.CancelledError  # This is unreachable, because abort_with_status raises


def _failure(
    error: grpc.aio.AioRpcError | grpc.aio.UsageError | asyncio.CancelledError, rpc: Rpc[Any, Any], peer: str
) -> KvferryError:
    """Convert a failed call to a KvferryError. Re-raise the cancellation of the calling task."""
    where = Where(stage=rpc.stage, peer=peer)
    if isinstance(error, grpc.aio.AioRpcError):
        return from_rpc_error(error, rpc.method, where)
    if isinstance(error, asyncio.CancelledError) and is_caller_cancelled():
        raise error
    # gRPC raises these when the channel is closed before or during the call.
    return PeerUnavailableError(f"{rpc.method} did not reach its peer", where=where, why=str(error) or "the channel was closed")


def _serialize(message: Message) -> bytes:
    return append_digest(message.SerializeToString())


def _read(wire: Wire[V], raw: bytes, method: str, peer: str) -> V:
    """Decode a message. Raises ChecksumMismatchError if it is damaged, and ProtocolError if it is malformed or invalid."""
    try:
        return wire.read(wire.message.FromString(strip_digest(raw, method, peer)))
    except (DecodeError, ValueError) as error:
        raise ProtocolError(
            f"{method} carried an invalid message",
            where=Where(peer=peer),
            why=str(error),
            hint="Check that both run the same kvferry version.",
        ) from error
