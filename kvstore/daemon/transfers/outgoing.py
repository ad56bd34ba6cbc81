"""Runs a pool's outgoing transfers and records their outcomes.

Source blocks are never freed while the peer may still read them. If their owner releases them early, they are kept from reuse
(quarantined) until no read is in flight.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field, replace
from functools import partial
from typing import cast
from weakref import WeakValueDictionary

from kvferry.clock import Clock
from kvferry.common import logs, tracing
from kvferry.common.waiting import shield
from kvferry.errors import CancelledByCallerError, InternalError, KvferryError, OverloadedError, ProtocolError, Stage, Where
from kvferry.handoff import HandoffOutcome, HandoffRecord, HandoffReport, PagesReady, Ticket
from kvferry.keys import Namespace
from kvferry.kvstore.daemon.blocks.store import PoolGeneration
from kvferry.kvstore.daemon.threads import in_setup_thread
from kvferry.node import Holding
from kvferry.transfer.engine import Engine
from kvferry.transfer.plan import Blocks
from kvferry.transfer.send.block_sends import BlockSend
from kvferry.transfer.send.handoff import Handoff
from kvferry.transfer.transport import TrafficClass
from kvferry.types import BlockId, NodeAddress, OwnerId, Path

log = logging.getLogger(__name__)

_MAX_RECORDS = 100
# Limits on transfers in flight. Each holds block tables and up to 1,000 queued frames, and a link scans all of its transfers on
# every completion.
_MAX_PER_PEER = 2048
_MAX_IN_FLIGHT = 4096
_FULL_QUEUE_SECONDS = 0.002

SendObserver = Callable[[TrafficClass, HandoffReport, KvferryError | None], None]

# Logs and metrics of transfers are written at multiples of this interval, so that all ranks of a request share one wake-up of the
# event loop.
_DEFERRED_SECONDS = 0.1


class Deferred:
    """Batches work that is not urgent, such as logs and metrics, on the event loop. Only :meth:`flush` must run on that loop."""

    def __init__(self) -> None:
        self._work: deque[Callable[[], None]] = deque()
        self._is_due = False

    def expect(self, loop: asyncio.AbstractEventLoop) -> None:
        """Start the timer that runs the next batch of non-urgent work, such as logging, unless it is already running.

        Starting it from another thread wakes the event loop. A caller that will add work soon can save that wake-up by calling
        this early, while the loop is awake anyway.
        """
        if not self._is_due:
            self._is_due = True
            loop.call_soon_threadsafe(loop.call_at, (loop.time() // _DEFERRED_SECONDS + 1) * _DEFERRED_SECONDS, self.flush)

    def add(self, loop: asyncio.AbstractEventLoop, work: Callable[[], None]) -> None:
        self._work.append(work)
        self.expect(loop)

    def flush(self) -> None:
        self._is_due = False
        while self._work:
            self._work.popleft()()


def log_handoff(first: HandoffReport, error: KvferryError | None, *others: HandoffReport) -> None:
    """Log one line that sums up a hand-off's parallel transfers, whose reports are ``first`` and ``others``.

    The request ID and the destination are taken from ``first``.
    """
    nbytes = first.bytes
    seconds = first.transfer_seconds
    tail = first.tail_seconds
    queued = first.queue_seconds
    for report in others:
        nbytes = nbytes + report.bytes
        seconds = max(seconds, report.transfer_seconds)
        tail = max(tail, report.tail_seconds)
        queued = max(queued, report.queue_seconds)
    incomplete = "cancelled" if isinstance(error, CancelledByCallerError) else "failed"
    fields = logs.shown(
        request=first.request,
        target=first.target,
        path=first.path.value,
        slowed_by=first.detail or None,
        outcome="complete" if error is None else incomplete,
        transfers=1 + len(others) if others else None,
        bytes=nbytes,
        rate=f"{nbytes / seconds / 1e9 if seconds > 0 else 0:.2f}GB/s",
        tail=f"{tail * 1e3:.1f}ms",
        queued=f"{queued * 1e3:.1f}ms" if queued else None,
        error=error,
    )
    log.log(logging.INFO if isinstance(error, CancelledByCallerError | None) else logging.WARNING, "hand-off %s", fields)


class _SingleWrite:
    """A transfer on the engine's fast path, with the methods by which a :class:`Handoff` is awaited and aborted."""

    send: BlockSend
    _report: HandoffReport

    def __init__(self) -> None:
        self.future = Future[HandoffReport]()
        self.future.set_running_or_notify_cancel()  # A cancelled waiter must not end it while the blocks are being read.

    def end(self, report: HandoffReport, error: KvferryError | None) -> None:
        self._report = report
        if error is None:
            self.future.set_result(report)
        else:
            self.future.set_exception(error)

    def abort(self, error: KvferryError) -> Future[HandoffReport]:
        self.send.abort(error)
        return self.future

    def report(self) -> HandoffReport:
        return self._report


def _send_at_once(
    engine: Engine, ticket: Ticket, blocks: Sequence[BlockId], timeout: float, traffic: TrafficClass, namespace: Namespace
) -> asyncio.Future[Handoff] | None:
    """Send ``blocks`` in a single write, and return a completed future for its handle, or None if that path does not apply."""
    write = _SingleWrite()
    if (send := engine.try_send(ticket, blocks, timeout, namespace, write.end, traffic)) is None:
        return None
    write.send = send
    opened: asyncio.Future[Handoff] = asyncio.get_running_loop().create_future()
    opened.set_result(cast("Handoff", write))
    return opened


@dataclass(slots=True, eq=False)
class _Transfer:
    """An outgoing transfer in flight.

    ``opening`` resolves to the transfer engine's handle once the peer is connected, and ``abort_task`` is set once an abort has
    begun.
    """

    owner: OwnerId
    generation: PoolGeneration
    ticket: Ticket
    namespace: Namespace
    traffic: TrafficClass
    opening: asyncio.Future[Handoff]
    abort_task: asyncio.Task[None] | None = None


@dataclass(slots=True)
class OutgoingTransfers:
    """All outgoing transfers of one pool. Event loop only.

    ``sent`` is called with the namespace and byte count of each transfer that ends, and ``on_end`` with its outcome.
    """

    address: NodeAddress
    clock: Clock
    sent: Callable[[Namespace, int], None] = lambda namespace, nbytes: None
    on_end: SendObserver = lambda traffic, report, error: None
    external: set[object] = field(default_factory=set, init=False)
    """The prefill-to-decode transfers in flight that were started outside this class.

    They are listed here so that ``num_in_flight`` includes them. Any thread may change the set.
    """
    deferred: Deferred = field(default_factory=Deferred, init=False)
    _live: dict[OwnerId, _Transfer] = field(default_factory=dict)
    _ended: deque[tuple[HandoffRecord, float]] = field(default_factory=lambda: deque(maxlen=_MAX_RECORDS))
    _connect_locks: WeakValueDictionary[NodeAddress, asyncio.Lock] = field(default_factory=WeakValueDictionary)
    """Serializes connection attempts per peer."""

    async def copy(
        self,
        life: PoolGeneration,
        owner: OwnerId,
        ticket: Ticket,
        timeout: float,
        traffic: TrafficClass,
        written: asyncio.Queue[int] | None = None,
        on_sent: Callable[[HandoffReport], None] = lambda report: None,
    ) -> HandoffReport:
        """Send a peer the cached blocks that are reserved under the ID ``owner``. Cancellation aborts the transfer.

        Sending can start while the blocks are still being loaded from a slower tier. The queue ``written`` then reports how many
        tokens are ready so far. After a success, ``on_sent`` is called at once, on the thread that sees the transfer end.

        Raises ProtocolError if the request is invalid, and KvferryError if the transfer fails.
        """

        def report_success(ended: Future[HandoffReport]) -> None:
            if ended.exception() is None:
                on_sent(ended.result())

        async def feed(handoff: Handoff) -> None:
            handoff.future.add_done_callback(report_success)
            if isinstance(handoff, _SingleWrite):
                return
            first = ticket.grant.cached_tokens
            while first < ticket.grant.tokens:
                end = ticket.grant.tokens if written is None else await written.get()
                while end > first and not handoff.ready(PagesReady(0, life.store.layout.layers, first, end - first)):  # noqa: ASYNC110
                    await asyncio.sleep(_FULL_QUEUE_SECONDS)
                first = max(first, end)
            handoff.finish()

        return await self._run(self._start(life, owner, ticket, timeout, traffic, is_whole=written is None), feed)

    def release(self, owner: OwnerId, life: PoolGeneration) -> None:
        """Release the pool blocks that are reserved for ``owner``, such as a request.

        If a transfer is still sending them, abort it. The blocks are then reused only after its reads in flight have ended.
        """
        transfer = self._live.get(owner)
        if transfer is None:
            life.store.release(owner)
            return
        why = CancelledByCallerError(f"the blocks of {owner} were released", where=Where(stage=Stage.HANDOFF))
        transfer.generation.store.quarantine(owner, why)
        _ = self._abort(transfer, why)

    def worker_left(self, error: KvferryError) -> None:
        """Abort the transfers of a worker that has detached, and keep their blocks from reuse until no read is in flight."""
        for transfer in list(self._live.values()):
            transfer.generation.store.quarantine(transfer.owner, error)
            _ = self._abort(transfer, error)

    @property
    def num_in_flight(self) -> int:
        return len(self._live) + len(self.external)

    def owners(self) -> Collection[OwnerId]:
        """Return the IDs under which unfinished outgoing transfers keep their source blocks allocated in the pool."""
        return self._live.keys()

    async def quiet(self) -> None:
        """Wait until no aborted transfer can read its source blocks any more."""
        ending = [transfer.abort_task for transfer in self._live.values() if transfer.abort_task is not None]
        await asyncio.gather(*ending, return_exceptions=True)

    def placed(self, holding: Holding) -> Holding:
        """Return ``holding``, a status entry for some allocated blocks, with details of the transfer that is sending them.

        The details are the receiving peer and the ID of its write permission (grant). Without a transfer, the entry is unchanged.
        """
        transfer = self._live.get(holding.owner)
        if transfer is None:
            return holding
        return replace(holding, stage=Stage.HANDOFF, grant=transfer.ticket.grant.grant, peer=transfer.ticket.target)

    def records(self) -> tuple[HandoffRecord, ...]:
        """Return the most recent finished transfers, newest first."""
        self.deferred.flush()
        now = self.clock.now()
        return tuple(replace(record, age_seconds=now - ended_at) for record, ended_at in reversed(self._ended))

    def close(self) -> None:
        self.deferred.flush()

    async def _run(self, transfer: _Transfer, feed: Callable[[Handoff], Awaitable[None]]) -> HandoffReport:
        started = self.clock.now()
        try:
            handoff = await shield(transfer.opening)
            await feed(handoff)
            report = await asyncio.wrap_future(handoff.future)
        except KvferryError as broken:
            error = broken.after(self.clock.now() - started)
            await shield(self._abort(transfer, error))
            raise error from broken.__cause__
        except BaseException:
            _ = self._abort(
                transfer, CancelledByCallerError("the sender cancelled the hand-off", where=Where(stage=Stage.HANDOFF))
            )
            raise
        self._close(transfer, report, None)
        return report

    def _start(
        self, life: PoolGeneration, owner: OwnerId, ticket: Ticket, timeout: float, traffic: TrafficClass, *, is_whole: bool
    ) -> _Transfer:
        """Register a transfer of the blocks of ``owner``, and start connecting to the receiver.

        With ``is_whole``, all blocks are ready, and may be sent at once.
        """
        if owner in self._live:
            raise ProtocolError(f"{owner} already has a hand-off in flight", where=Where(stage=Stage.HANDOFF))
        self._require_room(ticket.target)
        blocks = life.store.blocks_of(owner)
        needed = life.store.layout.blocks_for(ticket.grant.tokens)
        if len(blocks) < needed:
            raise ProtocolError(
                f"{owner} cannot be handed off",
                where=Where(stage=Stage.HANDOFF),
                why=f"it holds {len(blocks)} blocks, and {ticket.grant.tokens} tokens need {needed}",
            )
        namespace = life.store.namespace_of(owner)
        opening = _send_at_once(life.engine, ticket, blocks, timeout, traffic, namespace) if is_whole else None
        opening = opening or self.open(life.engine, ticket, blocks, timeout, traffic, namespace)
        transfer = self._live[owner] = _Transfer(owner, life, ticket, namespace, traffic, opening)
        return transfer

    def open(
        self, engine: Engine, ticket: Ticket, blocks: Blocks, timeout: float, traffic: TrafficClass, namespace: Namespace
    ) -> asyncio.Future[Handoff]:
        """Start an outgoing KV transfer to the receiver that issued ``ticket``, and return a future for its handle.

        If there is no connection to that peer yet, a background thread opens one first.
        """
        loop = asyncio.get_running_loop()
        deadline = self.clock.now() + timeout
        peer = ticket.target.incarnation

        def begin() -> Handoff:
            # Recompute the timeout, because waiting for a free thread may have used some of it.
            left = deadline - self.clock.now()
            return engine.open(ticket, blocks, left, traffic, namespace)

        def try_begin() -> Handoff | None:
            return engine.try_open(ticket, blocks, deadline - self.clock.now(), traffic, namespace)

        async def connect() -> Handoff:
            async with self._connect_locks.setdefault(ticket.target, asyncio.Lock()):
                if traffic is not TrafficClass.HANDOFF and self.clock.now() < deadline and not engine.is_linked(ticket.target):
                    # For a copy of cached blocks between sidecars, connect in a separate step that gets the full connect timeout.
                    # The copy's own timeout is so short that connecting within it could always fail, or fall back to a slower
                    # transport.
                    await in_setup_thread(peer, lambda: engine.connect(ticket))
                if (handoff := try_begin()) is not None:
                    return handoff
                return await in_setup_thread(peer, begin)

        opened: asyncio.Future[Handoff] = loop.create_future()
        try:
            if (handoff := try_begin()) is None:
                return loop.create_task(connect())
            opened.set_result(handoff)
        except Exception as error:  # noqa: BLE001 - passed to the future
            opened.set_exception(error)
        return opened

    def _require_room(self, target: NodeAddress) -> None:
        """Raise OverloadedError if the total or per-peer limit on transfers is reached."""
        where = Where(stage=Stage.PREFILL, peer=str(self.address))
        if len(self._live) >= _MAX_IN_FLIGHT:
            raise OverloadedError(
                f"{_MAX_IN_FLIGHT} hand-offs are in flight", where=where, why="the limit is reached", hint="Retry later."
            )
        if sum(transfer.ticket.target == target for transfer in self._live.values()) >= _MAX_PER_PEER:
            what = f"{_MAX_PER_PEER} hand-offs to {target} are in flight"
            raise OverloadedError(what, where=where, why="the per-peer limit is reached", hint="Retry elsewhere.")

    def _abort(self, transfer: _Transfer, error: KvferryError) -> asyncio.Task[None]:
        """Start a task that aborts the transfer with ``error``, and return it. A repeated call returns the first call's task."""
        if transfer.abort_task is None:
            transfer.abort_task = asyncio.create_task(self._run_abort(transfer, error))
        return transfer.abort_task

    async def _run_abort(self, transfer: _Transfer, error: KvferryError) -> None:
        try:
            handoff = await transfer.opening
        except BaseException as cause:
            unexpected = InternalError("a hand-off could not be opened", where=Where(stage=Stage.HANDOFF), why=repr(cause))
            error = cause if isinstance(cause, KvferryError) else unexpected
            grant = transfer.ticket.grant
            target = transfer.ticket.target
            path = error.where.path or Path.TCP
            self._close(transfer, HandoffReport(grant.request, self.address, target, path, grant.tokens, 0, 0, 0.0, 0.0), error)
            if error is cause:
                return
            raise
        quiet = asyncio.wrap_future(handoff.abort(error))
        await asyncio.wait({quiet})
        # Retrieve any exception of the abort's future, or asyncio would log it as never retrieved.
        quiet.exception()
        self._close(transfer, handoff.report(), error)

    def _close(self, transfer: _Transfer, report: HandoffReport, error: KvferryError | None) -> None:
        """Record the outcome of a transfer that has stopped reading, and free any blocks that were kept only for it.

        Repeated calls do nothing.
        """
        if self._live.get(transfer.owner) is not transfer:
            return
        del self._live[transfer.owner]
        transfer.generation.store.release_quarantine(transfer.owner)
        # A reader that waits for its blocks may share this host's cores, so the log line of its pull is written later.
        is_awaited = error is None and transfer.traffic is TrafficClass.STORE
        self.record(report, error, transfer.namespace, transfer.traffic, self._log_later if is_awaited else log_handoff)

    def _log_later(self, report: HandoffReport, error: KvferryError | None) -> None:
        self.deferred.add(asyncio.get_running_loop(), partial(log_handoff, report, error))

    def record(
        self,
        report: HandoffReport,
        error: KvferryError | None,
        namespace: Namespace,
        traffic: TrafficClass = TrafficClass.HANDOFF,
        write_log: Callable[[HandoffReport, KvferryError | None], None] = log_handoff,
    ) -> None:
        """Add a finished transfer to the history, the metrics, the current trace span and the log."""
        outcome = HandoffOutcome.COMPLETE if error is None else HandoffOutcome.FAILED
        self._ended.append((HandoffRecord(report=report, outcome=outcome, error=error, age_seconds=0.0), self.clock.now()))
        self.sent(namespace, report.bytes)
        self.on_end(traffic, report, error)
        if tracing.is_enabled():
            tracing.annotate(target=report.target, path=report.path.value, bytes=report.bytes, slowed_by=report.detail or None)
            tracing.annotate(transfer_seconds=report.transfer_seconds, tail_seconds=report.tail_seconds)
        write_log(report, error)
