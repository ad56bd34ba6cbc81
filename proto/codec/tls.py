"""Mutual TLS for gRPC servers and channels, with credentials that change while they run."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache, partialmethod
from typing import Any

import grpc
import grpc.aio

from kvferry.common.backports import Self
from kvferry.proto.codec.access import get_caller_roles, get_server_role
from kvferry.security import CredentialSource, PeerRole
from kvferry.security.credentials import Bundle
from kvferry.security.roles import Principal

_LOCALHOST = ("ipv4:127.0.0.1:", "ipv6:%5B::1%5D:")

# gRPC's core calls these objects during each handshake, but grpc.aio keeps no reference to them.
_server_credentials: list[grpc.ServerCredentials] = []


class Guard:
    """Authorizes the calls of one server. It allows all of them unless the server has a secure port."""

    def __init__(self) -> None:
        self._is_secure = False

    def add_secure_port(self, server: grpc.aio.Server, address: str, credentials: CredentialSource) -> int:
        """Listen on ``address``, using the latest ``credentials`` for each new connection. Return the port."""
        served = credentials.get()

        def fetch_if_changed() -> Any:
            nonlocal served
            previous = served
            served = credentials.get()
            return None if served is previous else _configure_server(served)

        dynamic = grpc.dynamic_ssl_server_credentials(
            _configure_server(served), fetch_if_changed, require_client_authentication=True
        )
        _server_credentials.append(dynamic)
        self._is_secure = True
        return server.add_secure_port(address, dynamic)

    def authorize(self, path: str, context: grpc.aio.ServicerContext[Any, Any], peer: str) -> str:
        """Return the caller's name, or "" without mTLS. Raises PermissionDeniedError if it may not call ``path``."""
        if not self._is_secure:
            return ""
        properties = context.auth_context()
        common_names = tuple(properties.get("x509_common_name", ()))
        dns_names = tuple(properties.get("peer_dns", ()))
        return _authorize(path, common_names, dns_names, peer.startswith(_LOCALHOST))


@lru_cache(maxsize=1024)
def _authorize(path: str, common_names: tuple[bytes, ...], dns_names: tuple[bytes, ...], from_localhost: bool) -> str:
    caller = Principal.from_names(*([name.decode(errors="replace") for name in names] for names in (common_names, dns_names)))
    caller.require(get_caller_roles(path, from_localhost=from_localhost), path.rpartition("/")[2])
    return caller.name


def _configure_server(bundle: Bundle) -> grpc.ServerCertificateConfiguration:
    return grpc.ssl_server_certificate_configuration([(bundle.key, bundle.chain)], bundle.ca)


@dataclass(slots=True)
class _Connection:
    channel: grpc.aio.Channel
    num_calls: int = 0


class SecureChannel:
    """A stand-in for ``grpc.aio.Channel`` that follows ``credentials`` and verifies the server's role. Event loop only.

    A gRPC channel's credentials are fixed. After a reload, new calls therefore use a new channel, and the old one is closed when
    its last call ends.
    """

    def __init__(self, address: str, credentials: CredentialSource, options: Sequence[tuple[str, Any]]) -> None:
        self.credentials = credentials
        self._address = address
        self._options = options
        self._connections: dict[tuple[Bundle, PeerRole], _Connection] = {}
        self._closing: set[asyncio.Task[None]] = set()
        self._is_closed = False

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self, grace: float | None = None) -> None:
        self._is_closed = True
        while self._connections:
            await self._connections.popitem()[1].channel.close(grace)
        await asyncio.gather(*self._closing)

    def _prepare(self, kind: str, path: str, *codecs: Any, **named_codecs: Any) -> Callable[..., Any]:
        def start(*arguments: Any, **options: Any) -> Any:
            connection = self._connect(get_server_role(path))
            call = getattr(connection.channel, kind)(path, *codecs, **named_codecs)(*arguments, **options)
            connection.num_calls += 1
            call.add_done_callback(lambda _: self._end_call(connection))
            return call

        return start

    unary_unary = partialmethod(_prepare, "unary_unary")
    unary_stream = partialmethod(_prepare, "unary_stream")
    stream_stream = partialmethod(_prepare, "stream_stream")

    def _connect(self, role: PeerRole) -> _Connection:
        if self._is_closed:
            raise grpc.aio.UsageError("the channel is closed")
        bundle = self.credentials.get()
        if (bundle, role) not in self._connections:
            credentials = grpc.ssl_channel_credentials(bundle.ca, bundle.key, bundle.chain)
            options = (*self._options, ("grpc.ssl_target_name_override", role.dns_name))
            self._connections[bundle, role] = _Connection(grpc.aio.secure_channel(self._address, credentials, options))
        return self._connections[bundle, role]

    def _end_call(self, ended: _Connection) -> None:
        ended.num_calls -= 1
        if len(self._connections) < 2:
            return
        latest, _ = next(reversed(self._connections))
        for key, connection in list(self._connections.items()):
            if key[0] is not latest and not connection.num_calls:
                del self._connections[key]
                self._closing.add(task := asyncio.create_task(connection.channel.close()))
                task.add_done_callback(self._closing.discard)
