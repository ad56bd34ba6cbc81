"""Serves the channels on which other sidecars request KV. They arrive at the data port, and are encrypted under mTLS."""

from __future__ import annotations

import asyncio
import logging
import socket
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import NoReturn

from msgspec.structs import replace

from kvferry import security
from kvferry.errors import KvferryError, ProtocolError, Reason
from kvferry.kvstore.daemon.handoff.pulls import PullCall, PullPart, ServedPulls, ServePull
from kvferry.node import Refusal
from kvferry.proto.codec.handoff import decode_ticket
from kvferry.transfer.exchange.channel import Channel, Watchdog
from kvferry.transfer.exchange.messages import Answer, Call, Cancel, Ping, Request, Send, Submit
from kvferry.transfer.exchange.unfinished import Unfinished
from kvferry.transfer.protocol.authentication import Cipher, authenticate_client_in_steps
from kvferry.transfer.protocol.sockets import FRAME_SECONDS, read_frame, set_options
from kvferry.transfer.protocol.steps import Steps, wait_for_frame
from kvferry.transfer.protocol.wire import VERSION
from kvferry.transfer.receive.acceptor import ACCEPTOR
from kvferry.types import RequestId

log = logging.getLogger(__name__)

_MAX_CALLERS = 1024

_FromPeer = Call | PullCall | PullPart | Cancel | Ping


class Callers:
    """Accepts the connections on which other sidecars request KV, and passes each request to ``submit``.

    ``target`` is the service name by which they address this listener on the data port. It ends in the protocol's
    version. ``serve_pull`` serves their pulls of cached blocks. Event loop only.
    """

    def __init__(self, target: str, submit: Submit, serve_pull: ServePull | None = None) -> None:
        self.target = f"{target}+{VERSION}"
        self._serve_pull = serve_pull or _refuse_pull
        self._submit = submit
        self._callers: set[_Caller] = set()
        self._handshakes: dict[socket.socket, asyncio.Task[None]] = {}

    def serve(self, sock: socket.socket, count_refusal: Callable[[Reason | Refusal], None]) -> None:
        """Take ownership of a peer sidecar's new connection and start its handshake. The first frame must still be unread."""
        if len(self._callers) + len(self._handshakes) >= _MAX_CALLERS:
            count_refusal(Reason.OVERLOADED)
            sock.close()
        else:
            self._handshakes[sock] = asyncio.create_task(self._accept(sock, count_refusal))

    async def close(self) -> None:
        # Shut the sockets down without closing them, because the handshake threads still use their descriptors.
        for sock in self._handshakes:
            with suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
        await asyncio.gather(*self._handshakes.values())
        for caller in list(self._callers):
            caller.close()

    async def _accept(self, sock: socket.socket, count_refusal: Callable[[Reason | Refusal], None]) -> None:
        try:
            cipher = await self._shake_hands(sock)
        except (OSError, KvferryError) as error:
            log.warning("a peer could not open its hand-off channel: %s", error)
            count_refusal(error.reason if isinstance(error, KvferryError) else Refusal.INCOMPLETE)
            sock.close()
        else:
            self._callers.add(_Caller(sock, cipher, self._submit, self._serve_pull, self._callers.discard, count_refusal))
        finally:
            del self._handshakes[sock]

    def _shake_hands(self, sock: socket.socket) -> asyncio.Future[Cipher | None]:
        return asyncio.wrap_future(ACCEPTOR.shake_hands(sock, self._greet(sock)))

    def _greet(self, sock: socket.socket) -> Steps[Cipher | None]:
        sock.setblocking(True)
        set_options(sock)
        yield wait_for_frame(FRAME_SECONDS)
        read_frame(sock, first_seconds=FRAME_SECONDS)
        if (credentials := security.get_credentials()) is None:
            return None
        bundle = credentials.get()
        roles = [security.PeerRole.SIDECAR]
        return (yield from authenticate_client_in_steps(sock, bundle, roles, self.target, FRAME_SECONDS, keeps_tls=True))


class _Caller:
    """The hand-off channel from one peer sidecar. Closing it cancels that peer's requests and unfinished hand-offs."""

    def __init__(
        self,
        sock: socket.socket,
        cipher: Cipher | None,
        submit: Submit,
        serve_pull: ServePull,
        forget: Callable[[_Caller], None],
        count_refusal: Callable[[Reason | Refusal], None],
    ) -> None:
        self._submit = submit
        self._forget = forget
        self._count_refusal = count_refusal
        # Maps the ID of each call in flight to its request and the function that cancels it, once it has started.
        self._calls: dict[int, tuple[Request, list[Callable[[], object]]]] = {}
        self._unfinished = Unfinished[list[Callable[[], object]]]()
        self._lock = threading.Lock()
        self._channel = Channel(sock, _FromPeer, self._receive, self.close, cipher, is_remote=True)
        self._pulls = ServedPulls(serve_pull, self._channel.send)
        self._channel.send([Ping()])
        Watchdog(self._channel)

    def close(self) -> None:
        self._channel.close()
        if self._channel.damage is not None:
            self._count_refusal(self._channel.damage.reason)
        self._forget(self)
        self._pulls.close()
        for number in list(self._calls):
            self._cancel(number)
        for cancel in chain.from_iterable(self._unfinished.list_values()):
            cancel()

    def _receive(self, messages: Sequence[_FromPeer]) -> None:
        cohorts: dict[RequestId, set[int]] = {}
        for message in messages:
            if type(message) is Cancel:
                self._cancel(message.id)
                self._pulls.cancel(message.id)
            elif type(message) is PullCall:
                self._pulls.start(message)
            elif type(message) is PullPart:
                self._pulls.add_part(message)
            elif type(message) is Call:
                if message.id in self._calls:
                    raise ProtocolError(f"call {message.id} is already in flight")
                cancels: list[Callable[[], object]] = []
                self._calls[message.id] = message.request, cancels
                self._unfinished.note(message.request, cancels)
                has_cohort = len(messages) > 1 and _is_sent_at_once(message)
                cohort = cohorts.setdefault(message.request.name, set()) if has_cohort else set()
                cohort.add(message.id)
                reply = partial(self._reply, message.id, cohort)
                try:
                    ticket = decode_ticket(message)
                    cancels.append(self._submit(message.request, ticket, reply))
                except KvferryError as error:
                    reply(Answer(error=error))

    def _reply(self, number: int, cohort: set[int], answer: Answer) -> None:
        """Send a peer sidecar the answer to its request for KV with the call ID ``number``.

        Each rank of a decode engine sends its own request for a prompt, and ``cohort`` has the IDs of those that are still
        unanswered. Successful answers are buffered until the last one, so that they share a TCP segment. That costs no time,
        because the engine needs the KV of all its ranks.
        """
        if answer.promised is None:
            self._calls.pop(number, None)
        # Answers to a decode engine's ranks are buffered until the last of them flushes the socket. The lock keeps another thread
        # from writing its answer after that flush, which would leave it in the buffer.
        with self._lock:
            cohort.discard(number)
            self._channel.send([replace(answer, id=number)], bool(cohort and answer.reports))

    def _cancel(self, number: int) -> None:
        if (call := self._calls.pop(number, None)) is not None:
            request, cancels = call
            self._unfinished.forget(request)
            for cancel in cancels:
                cancel()


def _refuse_pull(*_: object) -> NoReturn:
    raise ProtocolError("this sidecar serves no pulls")


def _is_sent_at_once(call: Call) -> bool:
    """Return whether a decode rank asks for all of its KV in this one request, instead of in several.

    Only then may the sidecar delay the response, to batch it with those for other ranks. The decode rank frees a request's
    staging memory only after the response, so a delay could stall a later request that needs that memory.
    """
    request = call.request
    return type(request) is Send and request.num_segments <= 1 and not request.is_probe
