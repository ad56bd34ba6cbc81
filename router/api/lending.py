"""Lends an asyncio connection, with its TLS session, to a thread of the native core.

Neither a socket that may be closed nor an OpenSSL session can be shared. So whenever asyncio is about to use a lent connection,
it first recalls it from the thread.
"""

from __future__ import annotations

import _ssl
import asyncio
import ssl
from asyncio.sslproto import SSLProtocol
from collections.abc import Awaitable, Callable
from typing import Any, cast

from kvferry.transfer import native

__all__ = ["Lendable", "can_lend_tls", "make_lendable", "start_protocol"]

Attach = Callable[[Callable[[], Any]], Awaitable[tuple[asyncio.BaseTransport, Any]]]
"""Takes a protocol factory and opens its transport, as ``loop.create_connection`` does."""


def can_lend_tls() -> bool:
    """Return whether the core can call the OpenSSL that Python uses. It cannot if that is linked statically."""
    return native.Relay is not None and native.Relay.attach_openssl(getattr(_ssl, "__file__", ""))


def make_lendable(context: ssl.SSLContext) -> ssl.SSLContext:
    """Make the connections that asyncio opens with ``context`` lendable if possible, and return it."""

    def wrap_bio(*args: Any, **kwargs: Any) -> ssl.SSLObject:
        session = cast(_Session, ssl.SSLContext.wrap_bio(context, *args, **kwargs))
        session.address = native.Relay.find_session(getattr(session, "_sslobj", session))
        return session

    if can_lend_tls():
        context.sslobject_class = _Session
        context.wrap_bio = wrap_bio  # type: ignore[method-assign]
    return context


async def start_protocol(
    protocol: asyncio.Protocol, attach: Attach, tls: ssl.SSLContext | None, server_name: str | None = None
) -> None:
    """Give a protocol a connection, with TLS as the client of ``server_name`` or else as the server. Raises OSError.

    This uses asyncio's TLS layer on any event loop, because uvloop's own hides the transport beneath it.
    """
    if tls is None:
        await attach(lambda: protocol)
        return
    loop = asyncio.get_running_loop()
    handshake, wire = loop.create_future(), None
    layer = SSLProtocol(loop, protocol, tls, handshake, server_side=server_name is None, server_hostname=server_name)
    try:
        wire, _ = await attach(lambda: layer)
        await handshake
    except BaseException:
        if not handshake.cancel() and not handshake.cancelled():
            handshake.exception()  # Otherwise asyncio would log it.
        if wire:
            cast(asyncio.Transport, wire).abort()
        layer.connection_lost(None)  # It warns of an unclosed transport even if it never had a connection.
        raise


class _Session(ssl.SSLObject):
    """A TLS session. ``address`` is that of OpenSSL's object, or 0 if it is unknown."""

    address = 0
    recall: Callable[[], None] | None = None

    def read(self, *args: Any, **kwargs: Any) -> bytes:
        if self.recall:
            self.recall()
        return super().read(*args, **kwargs)

    def write(self, data: Any) -> int:
        if self.recall:
            self.recall()
        return super().write(data)

    def unwrap(self) -> None:
        if self.recall:
            self.recall()
        return super().unwrap()


class Lendable(asyncio.BaseProtocol):
    """An open connection. While it is lent, this object replaces the protocol of its socket.

    Attributes:
        wire: The transport of the socket, which carries TLS records if the connection has a session.
    """

    _inner: Any
    _recall: Callable[[], None]

    def __init__(self, transport: asyncio.Transport, wire: asyncio.Transport, session: _Session | None) -> None:
        self.transport, self.wire, self._session = transport, wire, session

    @staticmethod
    def create(transport: asyncio.Transport) -> Lendable | None:
        """Return None if the connection has a TLS session that the core cannot use."""
        if (session := transport.get_extra_info("ssl_object")) is None:
            return _Plain(transport, transport, None)
        wire = getattr(getattr(transport, "_ssl_protocol", None), "_transport", None)  # asyncio has no public way to it.
        return _Encrypted(transport, wire, session) if wire and isinstance(session, _Session) and session.address else None

    @property
    def is_idle(self) -> bool:
        """Whether it is open, accepts input and has no output pending."""
        layers = self.transport, self.wire
        return all(not each.is_closing() and each.is_reading() and not each.get_write_buffer_size() for each in layers)

    @property
    def handles(self) -> tuple[int, int]:
        """The socket's descriptor, and the address of the session or 0."""
        return self.wire.get_extra_info("socket").fileno(), self._session.address if self._session else 0

    def lend(self, recall: Callable[[], None]) -> None:
        """Call ``recall`` before asyncio next uses the connection. It must stop the thread and call :meth:`restore`."""
        self._inner, self._recall = self.wire.get_protocol(), recall
        self.wire.set_protocol(self)
        if self._session:
            self._session.recall = recall

    def restore(self) -> None:
        self.wire.set_protocol(self._inner)
        del self._recall
        if self._session:
            self._session.recall = None

    def resume_reading(self) -> None:
        self.wire.resume_reading()
        if self._session and not self.transport.is_closing():
            # The thread may have read the peer's closing alert. This makes asyncio consult the session without new input.
            self.transport.pause_reading()
            self.transport.resume_reading()

    def eof_received(self) -> bool | None:
        self._recall()
        return cast("bool | None", self._inner.eof_received())

    def connection_lost(self, exc: Exception | None) -> None:
        self._recall()
        self._inner.connection_lost(exc)


class _Plain(Lendable, asyncio.Protocol):
    def data_received(self, data: bytes) -> None:
        self._recall()
        self._inner.data_received(data)


class _Encrypted(Lendable, asyncio.BufferedProtocol):
    """Buffered like the TLS layer that it replaces, because uvloop cannot change the kind of protocol while it reads."""

    def get_buffer(self, sizehint: int) -> Any:
        self._recall()  # The transport reports the input to the restored protocol.
        return self._inner.get_buffer(sizehint)
