"""Sends the local ranks' requests for KV, and the pools' pulls of cached blocks, to other sidecars.

Each peer gets one persistent control connection, its *channel*. While the peer's data port is unreachable, requests fail at
once, and the sidecar announces the fault.
"""

from __future__ import annotations

import asyncio
import copy
import logging
import math
import socket
from collections.abc import Callable, Coroutine, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from itertools import count
from typing import Any

from msgspec.structs import replace

from kvferry import security
from kvferry.common import logs, tracing
from kvferry.common.waiting import shield
from kvferry.control import Empty
from kvferry.errors import KvferryError, PeerUnavailableError, ProtocolError, Stage, VersionMismatchError, Where
from kvferry.handoff import Ticket
from kvferry.kvstore.daemon.handoff.pulls import PART_KEYS, PullAnswer, PullCall, PullPart, StorePull
from kvferry.kvstore.daemon.threads import in_setup_thread
from kvferry.proto.codec import api, rpc
from kvferry.proto.codec.channels import Channels
from kvferry.proto.codec.handoff import encode_pool
from kvferry.transfer.exchange.channel import Channel, Watchdog, encode_frames
from kvferry.transfer.exchange.messages import Answer, Call, Cancel, Decline, Ping, Reply, Request, Send, Watch
from kvferry.transfer.exchange.records import seal_record
from kvferry.transfer.fabric.stalls import StallWatch
from kvferry.transfer.protocol.authentication import Cipher, authenticate_server
from kvferry.transfer.protocol.sockets import parse_host_port, receive_into, set_options
from kvferry.transfer.protocol.wire import VERSION, StartTls, encode
from kvferry.types import DevicePath

log = logging.getLogger(__name__)

_CONNECT_SECONDS = 5.0
_RETRY_SECONDS = 5.0  # The pause between attempts to reach a peer's data port.
_IDLE_SECONDS = 600.0


class _Peer:
    def __init__(self, address: str, on_stall: Callable[[_Peer, KvferryError], None]) -> None:
        self.address = address
        self._on_stall = on_stall
        self.calls: dict[int, tuple[Request, Ticket | None, Reply]] = {}
        self.pulls: dict[int, asyncio.Future[PullAnswer]] = {}
        self.long_pull = asyncio.Lock()  # Held while the parts of a long pull are sent.
        # Done once the first attempt to open the channel has ended, with its error if the peer did not respond at all.
        self.tried: asyncio.Future[KvferryError | None] = asyncio.get_running_loop().create_future()
        self.outbox: list[Call | Cancel] = []
        self.channel: Channel | None = None
        self.watchdog: Watchdog | None = None
        # Set if its previous channel has gone silent, until the attempt to reconnect gets a response or fails.
        self.freeze_error: KvferryError | None = None
        self.port_error: KvferryError | None = None  # Set while it responds to gRPC, but not on its data port.
        self.used_at = -math.inf

    def fail(self, error: KvferryError) -> None:
        self._on_stall(self, error)

    def end_attempt(self, error: KvferryError | None = None) -> None:
        if not self.tried.done():
            self.tried.set_result(error)


class Peers:
    """Sends requests for KV to other sidecars, over one persistent connection (channel) for each.

    Requests are queued, and :meth:`flush` sends them. Event loop only. ``on_change`` is called when
    :meth:`list_unreachable` has changed.
    """

    def __init__(
        self, channels: Channels, stalls: StallWatch | None = None, on_change: Callable[[], None] = lambda: None
    ) -> None:
        self._on_change = on_change
        self._stalls = stalls or StallWatch()
        self._channels = channels
        self._loop = asyncio.get_running_loop()
        self._peers: dict[str, _Peer] = {}
        self._data_addresses: dict[str, str] = {}  # By control address. That of a stalled peer outlives its channel.
        self._unflushed: set[_Peer] = set()
        self._numbers = count(1)
        self._tasks: set[asyncio.Task[None]] = set()

    async def call_rpc(self, address: str, method: rpc.Rpc[Any, Any], request: object, seconds: float) -> Any:
        await self._channels.close_idle(())
        return await rpc.call(self._channels.to(address), method, request, seconds, f"engine at {address}")

    def call(self, address: str, request: Request, ticket: Ticket | None, reply: Reply) -> Callable[[], object]:
        """Queue a request for KV to the sidecar at ``address``, and return a thread-safe function that cancels it."""
        peer = self._find_or_connect(address)
        if (error := self._find_stall(address) or peer.freeze_error) and _waits_for_kv(request):
            self._decline(address, request)
            refusal = self._loop.call_soon(reply, Answer(error=error))
            return partial(self._loop.call_soon_threadsafe, refusal.cancel)
        if peer.port_error is not None:
            peer.used_at = self._loop.time()
            self._decline_by_rpc(address, request)
            refusal = self._loop.call_soon(reply, Answer(error=peer.port_error))
            return partial(self._loop.call_soon_threadsafe, refusal.cancel)
        number = next(self._numbers)
        peer.calls[number] = request, ticket, reply
        peer.outbox.append(Call(number, request, ticket.grant, encode_pool(ticket)) if ticket else Call(number, request))
        self._unflushed.add(peer)
        return partial(self._loop.call_soon_threadsafe, self._cancel, peer, number)

    async def pull(self, target: str, pull: StorePull, ticket: Ticket | None) -> PullAnswer:
        """Send a pull to the pool at ``HOST:PORT#POOL`` and return its answer.

        Raises KvferryError if the pull fails. Cancellation aborts it.
        """
        address, _, route = target.partition("#")
        peer = self._find_or_connect(address)
        peer.used_at = self._loop.time()
        if not peer.tried.done():
            await asyncio.wait({peer.tried})
        channel = peer.channel
        if channel is None or not channel.is_open:
            lost = PeerUnavailableError("the pull lost its peer's sidecar", where=Where(peer=address))
            raise copy.copy(peer.port_error or peer.tried.result() or lost)
        number = next(self._numbers)
        pool = encode_pool(ticket) if ticket else b""
        call = PullCall(number, route, pull, ticket.grant if ticket else None, pool, tracing.get_headers() or None)
        answered: asyncio.Future[PullAnswer] = self._loop.create_future()
        peer.pulls[number] = answered
        try:
            if len(pull.keys) > PART_KEYS:
                async with peer.long_pull:
                    await _send_in_parts(channel, call)
            else:
                channel.send([call])
            answer = await answered
        finally:
            if peer.pulls.pop(number, None) is not None:
                channel.send([Cancel(number)])
        if answer.error is not None:
            raise copy.copy(answer.error)
        return answer

    def keep_channel(self, address: str) -> None:
        """Open the connection for hand-off requests to a peer ahead of use, or restart its idle timeout if it is open."""
        self._find_or_connect(address).used_at = self._loop.time()

    def list_unreachable(self) -> tuple[str, ...]:
        """Return the data addresses of the peers that respond to gRPC, but to which no channel can be opened."""
        return tuple(self._data_addresses[address] for address, peer in self._peers.items() if peer.port_error)

    def flush(self) -> None:
        """Send the queued requests in one write for each peer.

        Waiting for an engine's other ranks would save writes, but keep the peer idle while this sidecar handles those ranks.
        """
        for peer in self._unflushed:
            if peer.channel is not None and peer.outbox:
                peer.channel.send(peer.outbox)
                peer.outbox = []
                peer.used_at = self._loop.time()
        self._unflushed.clear()

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for peer in list(self._peers.values()):
            self._lose(peer, "the sidecar is stopping")

    def _find_or_connect(self, address: str) -> _Peer:
        if (peer := self._peers.get(address)) is None:
            peer = self._peers[address] = _Peer(address, self._abandon)
            self._spawn(self._run(peer))
        return peer

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _find_stall(self, address: str) -> KvferryError | None:
        return self._stalls.find_error(address) or self._stalls.find_error(self._data_addresses.get(address, ""))

    def _abandon(self, peer: _Peer, error: KvferryError) -> None:
        """Fail the requests for KV from a stalled peer. Their channel is replaced, because a lost packet may block it."""
        waiting = [request for request, _, _ in peer.calls.values() if _waits_for_kv(request)]
        if waiting:
            self._lose(peer, error)
        for request in waiting:
            self._decline(peer.address, request)

    def _decline(self, address: str, request: Request) -> None:
        """Let a stalled peer free the KV that ``request`` asks for. This message is small, so it may still arrive."""
        self.call(address, request.derive(Decline), None, lambda _: None)

    def _decline_by_rpc(self, address: str, request: Request) -> None:
        """Deliver a vLLM rank's decline as a router would. The peer would otherwise keep the KV of every failed hand-off."""

        async def decline() -> None:
            with suppress(KvferryError, ValueError):  # A client may have chosen a name that is not valid Unicode.
                await self.call_rpc(address, api.DECLINE, request.name, _CONNECT_SECONDS)

        if type(request) is Decline and request.local_rank is None:
            self._spawn(decline())

    def _cancel(self, peer: _Peer, number: int) -> None:
        if peer.calls.pop(number, None) is not None:
            peer.outbox.append(Cancel(number))
            self._unflushed.add(peer)
            self.flush()

    def _receive(self, peer: _Peer, messages: Sequence[Answer | PullAnswer | Ping]) -> None:
        for message in messages:
            if isinstance(message, Answer) and (pending := peer.calls.get(message.id)) is not None:
                request, _, reply = pending
                if message.promised is None:
                    del peer.calls[message.id]
                elif not (_reads_by_nixl(request) if message.loan else type(request) is Watch):
                    # Reject a progress report for a request that expects only a final answer. The decode rank would mistake it
                    # for the arrival of its KV.
                    raise ProtocolError("the peer answered a request with a promise")
                reply(message)
            elif isinstance(message, PullAnswer):
                _end_pull(peer, message.id, message)

    async def _run(self, peer: _Peer) -> None:
        """Keep trying to open the hand-off channel to a peer. Stop once the peer is no longer used."""
        try:
            while not await self._connect(peer):
                await asyncio.sleep(_RETRY_SECONDS)
                if self._loop.time() > peer.used_at + _IDLE_SECONDS:
                    self._lose(peer, "it is idle")
                    return
        except Exception as error:  # noqa: BLE001 - requests wait for this task, and a client chose the address
            self._lose(peer, error if isinstance(error, KvferryError) else repr(error))

    async def _connect(self, peer: _Peer) -> bool:
        """Try to open the persistent connection for hand-off requests to a peer, and return whether that worked.

        Raises KvferryError if the peer does not respond to gRPC either.
        """
        try:
            located = await self.call_rpc(peer.address, api.LOCATE_CHANNEL, Empty(), _CONNECT_SECONDS)
        except KvferryError:
            self._stalls.suspect(peer.address)
            raise
        finally:
            peer.freeze_error = None
        name, _, data_address = located.partition("@")
        if not name.endswith(f"+{VERSION}"):
            what = "the peer uses a different version of the data-plane protocol"
            raise VersionMismatchError(
                what, where=Where(peer=peer.address), hint="Run the same version of kvferry on both sides."
            )
        self._note_data_address(peer.address, data_address)
        opening = in_setup_thread(peer.address, partial(_open_socket, located))
        try:
            sock, cipher = await shield(opening)
        except asyncio.CancelledError:
            opening.add_done_callback(lambda _: None if opening.exception() else opening.result()[0].close())
            raise
        except (OSError, ValueError, KvferryError) as error:
            self._stalls.suspect(data_address)
            if peer.port_error is None:
                # The port may have closed only because the peer has just died. This call then fails, or names its successor.
                if await self.call_rpc(peer.address, api.LOCATE_CHANNEL, Empty(), _CONNECT_SECONDS) != located:
                    return await self._connect(peer)
                self._mark_unreachable(peer, data_address, error)
            return False
        if peer.port_error is not None:
            log.info("a peer's data port is reachable again: %s", logs.shown(peer=peer.address, data=data_address))
            peer.port_error = None
            self._on_change()
        lose = partial(self._lose_channel, peer)
        peer.channel = Channel(sock, Answer | PullAnswer | Ping, partial(self._receive, peer), lose, cipher, is_remote=True)
        self._stalls.watch(data_address, sock, peer)
        peer.watchdog = Watchdog(peer.channel, partial(self._is_needed, peer))
        peer.end_attempt()
        self._unflushed.add(peer)
        self.flush()
        return True

    def _is_needed(self, peer: _Peer) -> bool:
        return bool(peer.calls or peer.pulls) or self._loop.time() < peer.used_at + _IDLE_SECONDS

    def _note_data_address(self, address: str, data_address: str) -> None:
        for old in self._data_addresses.keys() - self._peers.keys():
            if not self._find_stall(old):
                del self._data_addresses[old]
        self._data_addresses[address] = data_address

    def _mark_unreachable(self, peer: _Peer, data_address: str, cause: Exception) -> None:
        """Fail the requests that wait for the peer's channel, and have the fault announced."""
        where = Where(stage=Stage.HANDOFF, peer=f"engine at {peer.address}")
        hint = "Open that port to this host, or correct the peer's --data-listen and --data-advertise."
        error = PeerUnavailableError(f"the data port {data_address} is unreachable", where=where, why=str(cause), hint=hint)
        log.warning("%s", error)
        peer.port_error = error
        peer.used_at = self._loop.time()
        peer.outbox = []
        calls = peer.calls
        peer.calls = {}
        for request, _, reply in calls.values():
            self._decline_by_rpc(peer.address, request)
            reply(Answer(error=error))
        peer.end_attempt()
        self._on_change()

    def _lose_channel(self, peer: _Peer) -> None:
        damage = peer.channel.damage if peer.channel else None
        self._lose(peer, damage or "the connection was closed, or the peer has frozen")

    def _lose(self, peer: _Peer, cause: KvferryError | str) -> None:
        if self._peers.get(peer.address) is peer:
            del self._peers[peer.address]
            if peer.port_error is not None:
                self._on_change()
        if peer.channel is not None:
            peer.channel.close()
        if isinstance(cause, str):
            where = Where(stage=Stage.HANDOFF, peer=f"engine at {peer.address}")
            cause = PeerUnavailableError("the hand-off lost its peer's sidecar", where=where, why=cause)
        calls = peer.calls
        peer.calls = {}
        if calls and peer.watchdog is not None and peer.watchdog.has_expired:
            # The loads that have waited for their turn start now. They would time out a few at a time, and hold staging slots.
            self._find_or_connect(peer.address).freeze_error = cause
        for _, _, reply in calls.values():
            reply(Answer(error=cause))
        peer.end_attempt(cause)
        for number in list(peer.pulls):
            _end_pull(peer, number, PullAnswer(error=cause))


async def _send_in_parts(channel: Channel, call: PullCall) -> None:
    """Send a long pull, and let other requests pass between its parts."""
    keys = call.pull.keys
    *leading, last = (keys[first : first + PART_KEYS] for first in range(0, len(keys), PART_KEYS))
    for part in leading:
        channel.send([PullPart(call.id, part)])
        await asyncio.sleep(0)
    channel.send([replace(call, pull=replace(call.pull, keys=last))])


def _end_pull(peer: _Peer, number: int, answer: PullAnswer) -> None:
    if (answered := peer.pulls.pop(number, None)) is not None and not answered.done():
        answered.set_result(answer)


def _waits_for_kv(request: Request) -> bool:
    return isinstance(request, Send | Watch)


def _reads_by_nixl(request: Request) -> bool:
    return type(request) is Send and request.path is DevicePath.NIXL


def _open_socket(located: str) -> tuple[socket.socket, Cipher | None]:
    """Connect to ``located``, a peer's TARGET@HOST:PORT, and check that the intended sidecar answers there. This blocks."""
    target, _, address = located.partition("@")

    def require(is_target: bool) -> None:
        if not is_target:
            raise ProtocolError("another process listens there")

    with ExitStack() as stack:
        sock = stack.enter_context(socket.create_connection(parse_host_port(address), _CONNECT_SECONDS))
        cipher = None
        sock.settimeout(None)
        set_options(sock)
        sock.sendall(encode(StartTls(target)))
        if (credentials := security.get_credentials()) is not None:
            roles = [security.PeerRole.SIDECAR]
            cipher = authenticate_server(
                sock, credentials.get(), roles, lambda name: require(name == target), _CONNECT_SECONDS, keeps_tls=True
            )
        else:
            expected = seal_record(encode_frames([Ping()]))
            welcome = bytearray(len(expected))
            receive_into(sock, [memoryview(welcome)], _CONNECT_SECONDS)
            require(welcome == expected)
        stack.pop_all()
    return sock, cipher
