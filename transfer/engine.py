"""Entry point for sending KV pages. Selects shared memory, RDMA or TCP, and keeps one connection (link) per peer process."""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, wait
from dataclasses import dataclass, replace
from functools import partial
from operator import itemgetter
from types import MappingProxyType

import numpy as np

from kvferry.clock import Clock
from kvferry.common.backoff import double_delay
from kvferry.common.logs import shown
from kvferry.common.open_files import explain_exhaustion
from kvferry.common.protocol.block_tables import to_array
from kvferry.common.protocol.formats import with_token_order
from kvferry.config import PathPolicy
from kvferry.errors import (
    CancelledByCallerError,
    ConfigError,
    DeadlineExceededError,
    InternalError,
    KvferryError,
    OverloadedError,
    PeerUnavailableError,
    ProtocolError,
    Stage,
    Where,
)
from kvferry.handoff import DataEndpoint, Grant, Ticket
from kvferry.keys import NO_NAMESPACE, Namespace
from kvferry.layout import Layout
from kvferry.transfer.integrity.checksummer import Checks, begin_checksums
from kvferry.transfer.integrity.checksums import checked_blocks, is_needless_sample, without_checksums
from kvferry.transfer.plan import Blocks, Offsets, Plans, shorten_prefix
from kvferry.transfer.send.block_sends import BlockSend
from kvferry.transfer.send.connect import OtherNodeError, unreached
from kvferry.transfer.send.credit import Credit
from kvferry.transfer.send.handoff import Handoff, OnEnd
from kvferry.transfer.send.link import Link
from kvferry.transfer.send.peer_links import Chance, LinkState, PeerLinks
from kvferry.transfer.send.rate_limit import RateLimiter
from kvferry.transfer.setup_threads import OUTBOUND
from kvferry.transfer.transport import TrafficClass, Transport, TransportLink
from kvferry.transfer.transports.verbs import RdmaTransport
from kvferry.types import BlockId, NodeAddress, Path

__all__ = ["Engine"]

log = logging.getLogger(__name__)

_CONNECT_SECONDS = 5.0
# A connection attempt with a timeout below this may fail even if the peer is healthy. Its failure therefore neither puts the peer
# in backoff nor fails the other threads that wait for the same connection.
_MIN_CONCLUSIVE_SECONDS = 1.0
# The number of peer connections is capped, because each costs a few file descriptors and, with RDMA, about 1 MB of queues.
_MAX_LINKS = 1024
_MAX_BYTES_IN_FLIGHT = 64 << 20
# How often a peer connection that has fallen back to TCP checks whether RDMA can reach the peer again.
_ROUTE_CHECK_SECONDS = 1.0
_ABSENT_CHECK_SECONDS = 5.0
# The pause after a failed attempt to replace a TCP link with RDMA doubles between these bounds.
_MIN_RETRY_SECONDS = 1.0
_MAX_RETRY_SECONDS = 8.0
_PATH_NAMES = {Path.RDMA: "RDMA", Path.SHM: "shared memory", Path.TCP: "TCP"}


@dataclass(slots=True)
class _Fallback:
    """A peer connection that has fallen back to TCP, with the backoff and the time of the next attempt to switch it to RDMA."""

    link: Link
    endpoint: DataEndpoint
    pause: float = 0.0
    retry_at: float = -math.inf


class Engine:
    """Sends KV pages from the local pool to peers. Thread-safe.

    Args:
        address: The node ID of the local pool and its incarnation, an ID that changes at every restart.
        layout: Layout of the pool, which must start at offset 0 of region 0 in every transport.
        transports: The transport for each available path (shared memory, RDMA or TCP).
        path_policy: Allowed paths, in order of preference.
        host_id: ID of this host, compared with ``DataEndpoint.host`` to detect same-host peers.
        clock: Monotonic clock for deadlines.
        chance: Random generator for backoff jitter.
        run: Starts polling a new peer connection, by having its ``Link.turn`` called repeatedly. By default the process's shared
            polling threads do that.
        checks: Computes checksums, and is required if a receiver requests them. The engine closes it.
        weights: Fair-queueing weights of the tenant namespaces that share a link. The default weight is 1.
        limiter: Caps the send rate on network paths. Several engines can share it.
    """

    def __init__(
        self,
        address: NodeAddress,
        layout: Layout,
        transports: Mapping[Path, Transport],
        path_policy: PathPolicy,
        host_id: str,
        clock: Clock,
        chance: Chance,
        run: Callable[[Link], None] = Link.start,
        checks: Checks | None = None,
        weights: Mapping[Namespace, float] = MappingProxyType({}),
        limiter: RateLimiter | None = None,
    ) -> None:
        self._address = address
        self._layout = layout
        self._transports = transports
        self._policy = path_policy
        self._host_id = host_id
        self._clock = clock
        self._rng = chance
        self._run = run
        self._checks = checks
        self._weights = weights
        self._limiter = limiter
        self._credit = Credit(_MAX_BYTES_IN_FLIGHT)
        self._lock = threading.Lock()
        self._peers = PeerLinks()
        self._links: dict[NodeAddress, Link] = {}
        self._ended: set[Link] = set()
        # Maps each peer to the future of the connection attempt in progress, which concurrent callers share. A result of None
        # means that the attempt was inconclusive, so the waiting callers try again themselves.
        self._connecting: dict[NodeAddress, Future[Link | None]] = {}
        # Maps each link that has fallen back to TCP to its background attempt to reconnect over RDMA.
        self._retrying: dict[Link, Future[None]] = {}
        # TCP links that RDMA has replaced finish their hand-offs, and close after their idle timeout.
        self._replaced: set[Link] = set()
        self._closed = False

    def open(
        self,
        ticket: Ticket,
        source_blocks: Blocks,
        timeout_seconds: float,
        traffic: TrafficClass = TrafficClass.HANDOFF,
        namespace: Namespace = NO_NAMESPACE,
    ) -> Handoff:
        """Start sending a prompt's KV to the receiver and blocks that ``ticket`` names, connecting to it if necessary.

        ``source_blocks`` hold the prompt's tokens in order. The hand-off fails if it is not done within ``timeout_seconds``.

        Raises:
            PeerUnavailableError: The peer is unreachable or has restarted.
            LayoutMismatchError: The KV layouts are incompatible.
            FingerprintMismatchError: The model fingerprints differ.
            ConfigError: The path policy allows no path to the peer.
        """
        deadline = self._clock.now() + timeout_seconds
        table = self._validate_source_blocks(source_blocks, ticket)
        while True:
            link, fresh = self._get_link(ticket, deadline)
            try:
                return self._open_on(link, ticket, table, deadline, traffic, namespace)
            except KvferryError:
                if not link.ended:
                    raise
                # A cached link may have failed unnoticed, so reconnect. A failure on a new link is final.
                self._unregister_link(link)
                if fresh:
                    raise

    def try_open(
        self,
        ticket: Ticket,
        source_blocks: Blocks,
        timeout_seconds: float,
        traffic: TrafficClass = TrafficClass.HANDOFF,
        namespace: Namespace = NO_NAMESPACE,
        on_end: OnEnd | None = None,
    ) -> Handoff | None:
        """Start sending a prompt's KV over an existing connection, without blocking. Return None if the peer is not connected.

        If the callback ``on_end`` is given, it receives the outcome, and the returned hand-off's future never completes.
        """
        table = self._validate_source_blocks(source_blocks, ticket)
        if timeout_seconds <= 0:
            raise _too_late(ticket.target)
        link = self._links.get(ticket.target)
        if link is None or link.carrier.ended:
            return None
        try:
            return self._open_on(link, ticket, table, self._clock.now() + timeout_seconds, traffic, namespace, on_end)
        except KvferryError:
            if link.ended:
                return None
            raise

    def try_send(
        self,
        ticket: Ticket,
        source_blocks: Sequence[BlockId],
        timeout_seconds: float,
        namespace: Namespace,
        on_end: OnEnd,
        traffic: TrafficClass = TrafficClass.HANDOFF,
    ) -> BlockSend | None:
        """Send fully computed blocks in one write, which is cheaper than a hand-off that tracks the progress of layers.

        Return None if this shortcut does not apply, for example because the peer is not connected or has another block size. The
        caller must then use :meth:`try_open`. Traffic of a lower class than hand-offs takes the shortcut only if it fits in one
        frame, so that a large read is paced by the link's scheduler and its receiver sees progress.
        """
        link = self._links.get(ticket.target)
        if link is None or link.carrier.ended or timeout_seconds <= 0:
            return None
        if self._layout.block_tokens != ticket.layout.block_tokens:
            return None
        ticket = _drop_needless_sample(ticket, link.path)
        checksums = None
        if checked_blocks(ticket.layout, ticket.grant):
            checksums = begin_checksums(self._checks, self._layout, source_blocks, ticket.layout, ticket.grant)
            if checksums is None:
                return None
        return link.send_blocks(ticket, source_blocks, timeout_seconds, namespace, checksums, on_end, traffic)

    def connect(self, ticket: Ticket) -> None:
        """Connect to the receiver that issued ``ticket``, with a fixed timeout that no request's deadline shortens.

        Raises PeerUnavailableError if the receiver is unreachable, and ConfigError if the path policy allows no path to it.
        """
        self._get_link(ticket, self._clock.now() + _CONNECT_SECONDS)

    def is_linked(self, target: NodeAddress) -> bool:
        """Return whether a link to ``target`` exists, so that a hand-off can start without connecting."""
        return target in self._links

    def keep_link(self, target: NodeAddress) -> bool:
        """Return whether a link to ``target`` exists, and if so restart its idle timeout."""
        if (link := self._links.get(target)) is not None:
            link.mark_used()
        return link is not None

    def close(self) -> None:
        """Fail all hand-offs, close all links and wait until polling has stopped. The source blocks may be reused afterwards."""
        with self._lock:
            self._closed = True
            links = [*self._links.values(), *self._replaced]
            retrying = list(self._retrying.values())
        for link in links:
            link.end(CancelledByCallerError("the sender is shutting down", where=link.where))
        wait([attempt for attempt in retrying if not attempt.cancel()])
        with self._lock:
            ended = list(self._ended)
        for link in ended:
            link.join()
        if self._checks is not None:
            self._checks.close()

    def _open_on(
        self,
        link: Link,
        ticket: Ticket,
        table: Offsets,
        deadline: float,
        traffic: TrafficClass,
        namespace: Namespace,
        on_end: OnEnd | None = None,
    ) -> Handoff:
        """Start sending the local KV blocks in the block table ``table`` over ``link``, a connection to the receiver.

        If that connection has closed, raises the error that closed it.
        """
        layout = self._layout
        ticket = _drop_needless_sample(ticket, link.path)
        if layout.block_tokens != ticket.layout.block_tokens:
            layout = with_token_order(layout, ticket.fingerprint)
            ticket = replace(ticket, layout=with_token_order(ticket.layout, ticket.fingerprint))
        plans = _build_plans(layout, table, ticket)
        start_checksums = None
        running = None
        if self._checks and checked_blocks(ticket.layout, ticket.grant):
            start_checksums = partial(self._checks.start, table, ticket.layout, ticket.grant)
            if layout is not self._layout:
                start_checksums = partial(start_checksums, pool=layout)
            running = begin_checksums(self._checks, layout, table, ticket.layout, ticket.grant)
        return link.open(ticket, plans, deadline, traffic, namespace, start_checksums, running, on_end)

    def _validate_source_blocks(self, source_blocks: Blocks, ticket: Ticket) -> Offsets:
        needed = self._layout.blocks_for(ticket.grant.tokens)
        if len(source_blocks) < needed:
            raise InternalError(
                f"got only {len(source_blocks)} source blocks for {ticket.grant.tokens} tokens", why=f"{needed} are needed"
            )
        if (table := _to_table(self._layout, source_blocks, ticket.grant)) is None:
            raise InternalError(f"a source block is outside the pool of {self._layout.blocks} blocks")
        return table

    def _get_link(self, ticket: Ticket, deadline: float) -> tuple[Link, bool]:
        """Return the link to the ticket's target and whether it is new. Concurrent callers share one connection attempt."""
        target = ticket.target
        seconds = min(deadline - self._clock.now(), _CONNECT_SECONDS)
        if seconds <= 0:
            raise _too_late(target)
        with self._lock:
            if self._closed:
                raise CancelledByCallerError("the sender is shutting down")
            state = self._peers.want(target, self._clock.now())
            if state is LinkState.ESTABLISHED:
                return self._links[target], False
            if state is LinkState.ABSENT:
                self._connecting[target] = Future()
            pending = self._connecting[target]
        if state is LinkState.CONNECTING:
            wait((pending,), seconds)
            connected = pending.result() if pending.done() else None
            return (connected, True) if connected is not None else self._get_link(ticket, deadline)
        try:
            self._evict_if_full()
            link = self._start_link(target, *self._try_paths(ticket, seconds))
        except BaseException as error:
            inconclusive = seconds < _MIN_CONCLUSIVE_SECONDS and isinstance(error, PeerUnavailableError) and unreached(error)
            self._record_connect_failure(target, None if inconclusive else error)
            if inconclusive:
                pending.set_result(None)
            else:
                pending.set_exception(error)
            raise
        registered = self._register_link(link, ticket.endpoint)
        pending.set_result(link)
        if not registered:  # The engine was closed while this link was connecting, so close() has missed the link.
            link.end(CancelledByCallerError("the sender is shutting down", where=link.where))
            link.join()
        return link, True

    def _record_connect_failure(self, target: NodeAddress, error: BaseException | None) -> None:
        """Record a failed connection attempt. ``error`` is None if the timeout was too short to blame the peer."""
        with self._lock:
            del self._connecting[target]
            if isinstance(error, PeerUnavailableError) and unreached(error):
                self._peers.unreached(target, error, self._clock.now(), self._rng)
            else:
                self._peers.refused(target)

    def _evict_if_full(self) -> None:
        """At the link limit, close the least recently used idle link. Raises OverloadedError if none is idle."""
        with self._lock:
            if len(self._links) < _MAX_LINKS:
                return
            idle = [(link.idle_since, link) for link in self._links.values()]
        since, link = min(((since, link) for since, link in idle if since is not None), default=(None, None), key=itemgetter(0))
        if since is None or link is None:
            raise OverloadedError(
                f"cannot connect to more than {_MAX_LINKS} peers",
                why="every link has hand-offs in flight",
                hint="Try again later.",
            )
        link.end(
            CancelledByCallerError("the idle link was evicted to connect to another peer", where=link.where), unless_used=True
        )

    def _register_link(self, link: Link, endpoint: DataEndpoint) -> bool:
        """Store a new peer connection for reuse, unless it has already failed. Return False if this engine has been closed."""
        with self._lock:
            del self._connecting[link.target]
            # Register the link only if it is still open. If it closes later, it unregisters itself.
            if self._closed or link.ended:
                self._peers.refused(link.target)
            else:
                self._peers.reached(link.target)
                self._links[link.target] = link
                failed = self._policy.paths[: self._policy.paths.index(link.path)]
                if link.path is Path.TCP and Path.RDMA in failed and Path.RDMA in self._transports:
                    link.set_timer(_ROUTE_CHECK_SECONDS, partial(self._check_fallback, _Fallback(link, endpoint)))
            return not self._closed

    def _check_fallback(self, fallback: _Fallback) -> float:
        """Start replacing a TCP fallback link in the background if RDMA now has a route to the peer.

        Return the seconds until the next check.
        """
        link = fallback.link
        if self._links.get(link.target) is not link:
            return math.inf
        if self._is_absent(Path.RDMA):
            return _ABSENT_CHECK_SECONDS
        has_route = True
        if isinstance(rdma := self._transports[Path.RDMA], RdmaTransport):
            has_route, why = rdma.find_route(fallback.endpoint, link.target)
            if why:
                link.explain_fallback(f"RDMA unavailable: {why}")
        if has_route and self._clock.now() >= fallback.retry_at:
            with self._lock:
                self._retrying = {each: attempt for each, attempt in self._retrying.items() if not attempt.done()}
                if not self._closed and link not in self._retrying:
                    retry = partial(self._retry_rdma, fallback)
                    self._retrying[link] = OUTBOUND.submit(link.target.incarnation, retry, is_urgent=False)
        return _ROUTE_CHECK_SECONDS

    def _is_absent(self, path: Path) -> bool:
        transport = self._transports[path]
        return isinstance(transport, RdmaTransport) and transport.is_absent

    def _retry_rdma(self, fallback: _Fallback) -> None:
        """Try to replace a TCP fallback link with an RDMA link for new hand-offs. If that fails, schedule the next attempt."""
        target = fallback.link.target
        try:
            conn = self._transports[Path.RDMA].connect(fallback.endpoint, target, _CONNECT_SECONDS)
        except (KvferryError, OSError) as error:
            log.debug("peer still unreachable over RDMA %s", shown(peer=target, error=error))
            why = (error.why or error.what) if isinstance(error, KvferryError) else error
            fallback.link.explain_fallback(f"RDMA unavailable: {why}")
            fallback.pause = double_delay(fallback.pause, _MIN_RETRY_SECONDS, _MAX_RETRY_SECONDS)
            fallback.retry_at = self._clock.now() + fallback.pause * (0.5 + self._rng.random() / 2)
            return
        link = self._start_link(target, Path.RDMA, conn, "")
        with self._lock:
            if not (self._closed or link.ended) and self._links.get(target) is fallback.link:
                self._links[target] = link
                self._replaced.add(fallback.link)
                return
        link.end(CancelledByCallerError("the link is no longer needed", where=link.where))

    def _start_link(self, target: NodeAddress, path: Path, conn: TransportLink, failures: str) -> Link:
        link = Link(
            conn,
            self._address,
            target,
            path,
            self._layout,
            self._clock,
            self._credit,
            self._unregister_link,
            self._weights,
            failures,
            self._limiter,
        )
        log.info("link up %s", shown(peer=target, path=path.value, slowed_by=link.detail or None))
        self._run(link)
        return link

    def _try_paths(self, ticket: Ticket, seconds: float) -> tuple[Path, TransportLink, str]:
        """Try the allowed paths in order. Return the first that connects, its link, and why the earlier paths failed."""
        same_host = bool(ticket.endpoint.unix) and ticket.endpoint.host == self._host_id
        paths = [path for path in self._policy.paths if path in self._transports and (same_host or path is not Path.SHM)]
        if not paths:
            raise ConfigError(
                "the path policy allows only shared memory",
                where=Where(stage=Stage.CONNECT, peer=str(ticket.target), path=Path.SHM),
                why="the peer is on another machine",
                hint="Allow TCP with --path=auto.",
            )
        paths = [path for path in paths if path is self._policy.paths[0] or not self._is_absent(path)] or paths
        deadline = self._clock.now() + seconds
        failures: list[str] = []
        for path, next_path in zip(paths, [*paths[1:], None], strict=True):
            try:
                remaining = max(0.001, deadline - self._clock.now())
                seconds = remaining if next_path is None else remaining / 2
                return path, self._transports[path].connect(ticket.endpoint, ticket.target, seconds), "; ".join(failures)
            except (PeerUnavailableError, OSError) as error:
                # Running out of local file descriptors is not the fault of the peer or the path.
                if overloaded := explain_exhaustion(error, "the sender"):
                    raise overloaded from error
                if isinstance(error, OSError):
                    raise
                # Also try the next path if the wrong sidecar has answered. In a container with its own mounts, the peer's Unix
                # socket path may lead to another sidecar, or to this one.
                if next_path is None or not (isinstance(error, OtherNodeError) or unreached(error)):
                    raise
                fields = shown(peer=ticket.target, error=error)
                log.warning("peer unreachable over %s, falling back to %s %s", _PATH_NAMES[path], _PATH_NAMES[next_path], fields)
                failures.append(f"{_PATH_NAMES[path]} unavailable: {error.why or error.what}")
        raise InternalError("no path was tried")

    def _unregister_link(self, link: Link) -> None:
        """Unregister a closed link, keeping a reference until its polling stops so that :meth:`close` can join it."""
        with self._lock:
            if self._links.get(link.target) is link:
                del self._links[link.target]
                self._peers.ended(link.target)
            self._replaced.discard(link)
            self._ended = {other for other in self._ended if other.is_alive} | {link}


def _drop_needless_sample(ticket: Ticket, path: Path) -> Ticket:
    return without_checksums(ticket) if is_needless_sample(ticket.grant, path) else ticket


def _too_late(target: NodeAddress) -> DeadlineExceededError:
    where = Where(stage=Stage.HANDOFF, peer=str(target))
    return DeadlineExceededError("cannot start the hand-off", where=where, why="its request's deadline has passed")


def _build_plans(layout: Layout, source_blocks: Offsets, ticket: Ticket) -> Plans:
    """Return the planner that computes which byte ranges to copy from ``source_blocks`` to the receiver's blocks.

    ``ticket`` is the receiver's description of its KV layout and destination blocks. Raises ProtocolError if those blocks are
    invalid, and LayoutMismatchError if the two KV layouts are incompatible.
    """
    blocks = ticket.grant.blocks
    if len(blocks) < ticket.layout.blocks_for(ticket.grant.tokens):
        raise ProtocolError(f"the ticket has only {len(blocks)} blocks for {ticket.grant.tokens} tokens")
    if (table := _to_table(ticket.layout, blocks, ticket.grant)) is None:
        raise ProtocolError(f"the ticket has a block outside its pool of {ticket.layout.blocks} blocks")
    return Plans(layout, source_blocks, ticket.layout, table, in_pools=True)


def _to_table(layout: Layout, blocks: Blocks, grant: Grant) -> Offsets | None:
    """Return block IDs as an array, or None if one is outside the pool."""
    if isinstance(blocks, np.ndarray):
        table = blocks.astype(np.uint64)  # Negative IDs wrap around to large values, so one upper bound also rejects them.
        return None if len(table) and np.maximum.reduce(table) >= layout.blocks else table.view(np.int64)
    num_cached = grant.cached_tokens // layout.block_tokens
    is_repeated = num_cached > 1 and len(shorten_prefix(blocks, num_cached)) == 1
    listed = to_array(blocks[num_cached - 1 :] if is_repeated else blocks, layout.blocks)
    return np.concatenate((listed[:1].repeat(num_cached - 1), listed)) if is_repeated and listed is not None else listed
