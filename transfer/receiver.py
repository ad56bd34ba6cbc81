"""Receive KV pages: listen on a Unix socket for same-host peers and on TCP for all others.

After the handshake, the native endpoint serves the connection. It applies writes that fall within an open *window*, the byte
ranges that a sender may write, and rejects the rest. The process's polling threads forward the endpoint's events to the
:class:`Gate`.

A peer that stalls in the middle of a write would keep the blocks of a failed transfer from being reused. The endpoint therefore
closes that peer's connection 0.5 seconds after the window closes. A shared-memory peer cannot stall a write, because the receiver
does the copying.
"""

from __future__ import annotations

import logging
import socket
import struct
import threading
from collections.abc import Sequence
from concurrent.futures import Future, wait
from functools import partial
from pathlib import Path as FilePath
from typing import Protocol

from msgspec import Struct

from kvferry.common import open_files
from kvferry.common.logs import shown
from kvferry.common.refusals import Refusals
from kvferry.errors import ConfigError, KvferryError, PeerUnavailableError, ProtocolError, Reason, Stage, Where
from kvferry.handoff import PagesReady
from kvferry.keys import Fingerprint
from kvferry.layout import Layout
from kvferry.native.status import EndpointEvent, EventKind, Status
from kvferry.node import Port, Refusal
from kvferry.transfer.polling import start_polling
from kvferry.transfer.protocol.sockets import parse_host_port
from kvferry.transfer.protocol.wire import HEAD_BYTES, Checksums, Fail, Identity, decode, decode_head, is_prober
from kvferry.transfer.receive.acceptor import ACCEPTOR
from kvferry.transfer.receive.inbound import InboundHandshake, Peers
from kvferry.transfer.regions import Regions
from kvferry.transfer.setup_threads import INBOUND
from kvferry.types import Epoch, GrantId, NodeAddress, Path, Verify

__all__ = ["Gate", "Receiver"]

log = logging.getLogger(__name__)

_MAX_CONNECTIONS = 1024
_BACKLOG = 128
_ACCEPT_RETRY_SECONDS = 0.05
_EVENT_POLL_SECONDS = 60.0
# Maps each status with which the native endpoint rejects a peer's write to its reason in the refusal counters.
_REFUSAL_REASONS: dict[Status, Reason | Refusal] = {
    Status.STALE_WINDOW: Reason.STALE_GRANT,
    Status.OUTSIDE_WINDOW: Refusal.OUTSIDE_GRANT,
    Status.OUT_OF_RANGE: Refusal.OUTSIDE_MEMORY,
    Status.NOT_REGISTERED: Refusal.OUTSIDE_MEMORY,
    Status.DAMAGED: Reason.CHECKSUM_MISMATCH,
}
_TAG = struct.Struct("<4I")
_EVENT_KINDS = {kind.value: kind for kind in EventKind}  # A dictionary lookup is faster than calling the enum.


# An inbound connection that ends with one of these statuses is counted as a refused transfer, with the reason given here.
_LINK_FAILURE_REASONS: dict[Status, Reason | Refusal] = {Status.MALFORMED: Reason.PROTOCOL, Status.PEER_LOST: Refusal.INCOMPLETE}


class Gate(Protocol):
    """The callbacks through which a receiver reports peers' writes, checksums and failures to the pool that they write to.

    Calls never overlap, and must return quickly because their threads also serve other pools.

    ``grant`` identifies both a sender's permission to write and the memory ranges that were opened for it. A call may still
    arrive after that permission has ended. ``source`` is the sender's KV layout, or None unless the sender holds other
    layers or heads than the receiver.
    """

    def arrived(self, grant: GrantId, epoch: Epoch, span: PagesReady, nbytes: int, source: Layout | None = None) -> None:
        """Handle a sender's completed write of ``nbytes`` bytes, which hold the layers and tokens in ``span``."""

    def vouched(
        self, grant: GrantId, epoch: Epoch, checksums: Sequence[int] | None, writer: Where, source: Layout | None = None
    ) -> None:
        """Handle a sender's checksums of its KV blocks. ``grant`` identifies its permission to write those blocks here.

        ``checksums`` is None if the sender computes no sample of checksums: it reads GPU memory, or sends over TCP.
        """

    def quiet(self, grant: GrantId, epoch: Epoch) -> None:
        """Handle the notification that a peer can no longer change the destination blocks of a transfer.

        It comes after ``grant``, the peer's permission to write those blocks, was closed and all writes in flight have ended.
        """

    def peer_failed(self, grant: GrantId, epoch: Epoch, error: KvferryError) -> None:
        """Handle an incoming transfer, identified by ``grant``, whose sender has aborted it or disconnected."""


class _Writer(Struct, frozen=True):
    """A peer that sends KV to this receiver.

    ``source`` is the peer's KV layout if the two ends have different layers or heads.
    """

    where: Where
    source: Layout | None
    has_checksums: bool


class Receiver:
    """The server through which peers write KV into permitted ranges of local memory.

    Args:
        regions: The memory to serve. The caller keeps ownership.
        gate: The listener that is notified of arrived data, checksums and failed transfers.
        unix_path: The Unix socket to create, replacing a stale one. :meth:`close` removes it. Pass None for memory that only RDMA
            reaches.
        tcp_listen: HOST:PORT to listen on. Port 0 selects a free port. With None, pass TCP connections to :meth:`serve`.
        refusals: Counts rejected connections and operations.
        verify: The checksum verification mode. With ``Verify.FULL``, peers that send no checksums are rejected.
        merges_writes: Whether adjacent writes may be reported to ``gate`` as one, which makes a backlog cheaper to process.

    Raises:
        ConfigError: A listening socket cannot be created.
    """

    def __init__(
        self,
        address: NodeAddress,
        fingerprint: Fingerprint,
        layout: Layout,
        regions: Regions,
        gate: Gate,
        unix_path: FilePath | None,
        tcp_listen: str | None,
        refusals: Refusals,
        verify: Verify = Verify.OFF,
        *,
        merges_writes: bool = False,
    ) -> None:
        # The receiver checks the byte count of each completed write against its layers and tokens. With sliding windows or layers
        # of unequal size, bytes are not proportional to layers times tokens. Adjacent writes must then not be reported as one,
        # because the merged write could fail that check although each was valid.
        self._merges_writes = merges_writes and not (layout.windows or layout.layer_dims)
        self._identity = Identity(address, layout, fingerprint)
        self._shard = layout.shard
        self._regions = regions
        self._peers = Peers(regions)
        self._gate = gate
        self._unix_path = unix_path
        self._refusals = refusals
        self._verify = verify
        self._count_refusal = refusals.at(Port.DATA)
        self._counted = {status: regions.endpoint.refused[status] for status in _REFUSAL_REASONS}
        self._lock = threading.Lock()
        self._handshakes: dict[InboundHandshake, Future[None]] = {}
        # The IDs of the inbound links that this receiver is disconnecting. Their further control messages are ignored.
        self._ending: set[int] = set()
        self._writers: dict[int, _Writer] = {}  # Caches the peer of each link. Only _dispatch_events() uses it.
        self._closed = threading.Event()
        self._dropped = threading.Event()
        self._listeners: list[socket.socket] = []
        try:
            if unix_path is not None:
                self._listeners.append(_listen_unix(unix_path))
                self._unix_inode = _inode(unix_path)
            if tcp_listen is not None:
                self._listeners.append(_listen_tcp(tcp_listen))
            for listener in self._listeners:
                ACCEPTOR.listen(listener, partial(self._accept_connection, listener))
            self._dispatched = start_polling(regions.endpoint, self._dispatch_events)
        except BaseException:
            self._close_listeners()
            raise

    @property
    def tcp_port(self) -> int:
        """The TCP port that the listener is bound to."""
        return int(self._listeners[-1].getsockname()[1])

    def close(self) -> None:
        """Stop listening and close all inbound links. Once this returns, no peer writes to the pool and no callback runs."""
        with self._lock:
            if self._closed.is_set():
                return
            self._closed.set()
        self._close_listeners()
        with self._lock:
            handshakes = dict(self._handshakes)
        for handshake in handshakes:
            handshake.stop()
        wait(handshakes.values())
        self._peers.drop_all()
        self._dropped.set()
        self._regions.endpoint.wake()
        self._dispatched.wait()
        self.count_refused()

    def count_refused(self) -> None:
        """Update the refusal counters from the native endpoint, which emits no events for rejected writes."""
        with self._lock:
            refused = self._regions.endpoint.refused
            for status, reason in _REFUSAL_REASONS.items():
                if refused[status] > self._counted[status]:
                    self._refusals.add(Port.DATA, reason, refused[status] - self._counted[status])
                    self._counted[status] = refused[status]

    def _close_listeners(self) -> None:
        for listener in self._listeners:
            ACCEPTOR.stop_listening(listener)
            if self._unix_path and listener.family == socket.AF_UNIX and _inode(self._unix_path) == self._unix_inode:
                # Remove the socket file only if its inode is still ours, because another process may have replaced it.
                self._unix_path.unlink()
            listener.close()

    def _accept_connection(self, listener: socket.socket) -> None:
        try:
            sock, _ = listener.accept()
        except BlockingIOError:
            return
        except OSError as error:  # Keep listening after an aborted connection or descriptor exhaustion.
            log.warning("could not accept connection %s", shown(why=error))
            self._closed.wait(_ACCEPT_RETRY_SECONDS)
            return
        if open_files.is_reserved(sock.fileno()):
            self._refusals.add(Port.DATA, Refusal.OPEN_FILES)
            open_files.refuse(sock)
        else:
            self.serve(sock)

    def serve(self, sock: socket.socket) -> None:
        """Take ownership of an accepted connection and start its handshake. Do not call this once :meth:`close` has begun."""
        sock.setblocking(True)
        handshake = InboundHandshake(sock, self._identity, self._regions, self._peers, self._count_refusal, self._verify)
        with self._lock:
            if len(self._handshakes) + len(self._peers) >= _MAX_CONNECTIONS:
                log.warning("connection rejected %s", shown(why=f"the limit of {_MAX_CONNECTIONS} connections was reached"))
                self._count_refusal(Reason.OVERLOADED)
                sock.close()
                return
            ended = self._handshakes[handshake] = Future()
        ACCEPTOR.shake_hands(sock, handshake.run_in_steps()).add_done_callback(lambda _: self._end_handshake(handshake, ended))

    def _end_handshake(self, handshake: InboundHandshake, ended: Future[None]) -> None:
        with self._lock:
            del self._handshakes[handshake]
        ended.set_result(None)

    def _dispatch_events(self, seconds: float) -> float | None:
        """Handle the endpoint's events and return the next polling timeout, or None once the receiver is closed and drained."""
        is_draining = self._dropped.is_set()
        events = self._regions.endpoint.events(0.0 if is_draining else seconds)
        for event in _merge_writes(events) if len(events) > 1 and self._merges_writes else events:
            try:
                self._handle_event(event)
            except Exception:  # One failing handler must not block later events.
                log.exception("failed to handle link event %s", shown(link=event.link, grant=event.window))
        if is_draining and not events:
            return None
        return 0.0 if self._dropped.is_set() else _EVENT_POLL_SECONDS

    def _handle_event(self, event: EndpointEvent) -> None:
        grant = GrantId(event.window)
        epoch = Epoch(event.epoch)
        match _EVENT_KINDS[event.kind]:
            case EventKind.ARRIVED:
                writer = self._writers.get(event.link) or self._describe_writer(event.link)
                if not writer.has_checksums:
                    self._gate.vouched(grant, epoch, None, writer.where, writer.source)
                self._gate.arrived(grant, epoch, PagesReady(*_TAG.unpack(event.tag)), event.nbytes, writer.source)
            case EventKind.QUIET:
                self._gate.quiet(grant, epoch)
            case EventKind.PEER_LOST:
                where = self._describe_writer(event.link).where
                lost = PeerUnavailableError(
                    "the writer disconnected", where=where, why="its process exited or the network failed"
                )
                self._gate.peer_failed(grant, epoch, lost)
            case EventKind.NOTE:
                self._handle_control_message(event.link, event.data)
            case EventKind.LINK_ENDED:
                self._handle_link_ended(event.link, Status(event.status), event.data.decode(errors="replace"))

    def _describe_writer(self, link: int) -> _Writer:
        """Return the error context, KV layout and checksum setting of the peer that sends on the connection ``link``.

        The result is cached until that connection ends.
        """
        if (peer := self._peers.find(link)) is None:
            return _Writer(Where(stage=Stage.HANDOFF), None, has_checksums=True)
        source = None if peer.identity.layout.shard == self._shard else peer.identity.layout
        writer = self._writers[link] = _Writer(peer.where(), source, peer.checksums and peer.path is not Path.TCP)
        return writer

    def _handle_control_message(self, link: int, data: bytes) -> None:
        """Handle a CHECKSUMS or FAIL control message. Any other message closes the link."""
        if link in self._ending:
            return
        try:
            if len(data) < HEAD_BYTES:
                raise ProtocolError(f"malformed control message of {len(data)} bytes", why=f"a header needs {HEAD_BYTES}")
            frame_type, length = decode_head(data[:HEAD_BYTES])
            if length != len(data) - HEAD_BYTES:
                raise ProtocolError(
                    f"malformed control message of {len(data)} bytes", why=f"its header declares a {length}-byte body"
                )
            frame = decode(frame_type, data[HEAD_BYTES:])
            if not isinstance(frame, (Fail, Checksums)):
                raise ProtocolError(f"unexpected {type(frame).__name__} frame on an established link")
        except KvferryError as error:  # The frame is malformed or has another protocol version.
            peer = self._peers.find(link)
            log.warning(
                "closing link after an invalid control message %s", shown(peer=peer and peer.identity.address, error=error)
            )
            self._count_refusal(error.reason)
            # Disconnecting the peer blocks until its last write has ended, so do it on another thread. The link's state is
            # cleaned up later, when the endpoint reports LINK_ENDED.
            self._ending.add(link)
            INBOUND.submit(self, partial(self._regions.endpoint.drop, link))
            return
        if isinstance(frame, Fail):
            self._gate.peer_failed(frame.grant, frame.epoch, frame.error)
        else:
            writer = self._writers.get(link) or self._describe_writer(link)
            self._gate.vouched(frame.grant, frame.epoch, frame.values, writer.where, writer.source)

    def _handle_link_ended(self, link: int, status: Status, why: str) -> None:
        self._ending.discard(link)
        self._writers.pop(link, None)
        if status in _LINK_FAILURE_REASONS:
            self._count_refusal(_LINK_FAILURE_REASONS[status])
        peer = self._peers.forget(link)
        # Orderly disconnects and local drops are routine, so warn only about failures.
        is_probe_end = status is Status.PEER_LOST and peer is not None and is_prober(peer.identity.address)
        level = logging.DEBUG if is_probe_end or status in (Status.OK, Status.CANCELLED) else logging.WARNING
        peer_fields = {"peer": peer.identity.address, "path": peer.path.value} if peer else {}
        log.log(level, "inbound link closed %s", shown(**peer_fields, status=status.name, why=why))


def _merge_writes(events: Sequence[EndpointEvent]) -> list[EndpointEvent]:
    """Combine consecutive write events into one wherever they cover adjacent tokens or layers.

    Only writes with the same number of bytes per layer and token are merged. Otherwise one that is too long and one that is too
    short could pass the receiver's size check together.
    """
    merged: list[EndpointEvent] = []
    for event in events:
        # Merge only writes that came over the same link and under the same write permission. The first four fields of an event
        # identify its kind, that link and that permission.
        is_same_writer = merged and event.kind == EventKind.ARRIVED and event[:4] == merged[-1][:4]
        if is_same_writer and (tag := _join_tags(merged[-1], event)):
            merged[-1] = EndpointEvent(
                event.kind, event.link, event.window, event.epoch, tag, merged[-1].nbytes + event.nbytes, 0, b""
            )
        else:
            merged.append(event)
    return merged


def _join_tags(first: EndpointEvent, second: EndpointEvent) -> bytes | None:
    layer, num_layers, token, num_tokens = _TAG.unpack(first.tag)
    span = _, more_layers, _, more_tokens = _TAG.unpack(second.tag)
    if not 0 < first.nbytes * more_layers * more_tokens == second.nbytes * num_layers * num_tokens:
        return None
    if span == (layer, num_layers, token + num_tokens, more_tokens):
        num_tokens += more_tokens
    elif span == (layer + num_layers, more_layers, token, num_tokens):
        num_layers += more_layers
    else:
        return None
    return None if (num_layers | num_tokens) >> 32 else _TAG.pack(layer, num_layers, token, num_tokens)


def _inode(path: FilePath) -> int | None:
    try:
        return path.stat().st_ino
    except FileNotFoundError:
        return None


def _listen_unix(path: FilePath) -> socket.socket:
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    try:
        if path.is_socket():
            path.unlink()
        sock.bind(str(path))
        path.chmod(0o600)
        sock.listen(_BACKLOG)
    except OSError as error:
        sock.close()
        raise ConfigError(f"cannot listen on {path}", why=str(error), hint="Choose another --socket-dir.") from error
    return sock


def _listen_tcp(address: str) -> socket.socket:
    hint = "Choose another --data-listen; port 0 selects a free port."
    try:
        host, port = parse_host_port(address)
        family, kind, protocol, _, sockaddr = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)[0]
    except (OSError, ValueError) as error:
        raise ConfigError(f"cannot listen on {address!r}", why=str(error), hint=hint) from error
    sock = socket.socket(family, kind | socket.SOCK_NONBLOCK, protocol)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind(sockaddr)
        sock.listen(_BACKLOG)
    except OSError as error:
        sock.close()
        raise ConfigError(f"cannot listen on {address}", why=str(error), hint=hint) from error
    return sock
