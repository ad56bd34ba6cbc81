"""Starts KV transfers into and out of the block pool that the sidecar keeps for one engine rank.

The state machines that run the rank's prefill-to-decode hand-offs may call this module from any thread.
"""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Callable
from functools import partial

from kvferry.common import tracing
from kvferry.errors import CancelledByCallerError, InternalError, KvferryError, ProtocolError
from kvferry.handoff import Grant, HandoffReport, PagesReady, Ticket
from kvferry.kvstore.daemon.pools.base import BasePool
from kvferry.kvstore.daemon.transfers.outgoing import Deferred, log_handoff
from kvferry.transfer.engine import Engine
from kvferry.transfer.exchange.driver import OnPushed
from kvferry.transfer.exchange.messages import Fill, Reply, Request
from kvferry.transfer.exchange.reading import WHERE
from kvferry.transfer.exchange.sends import Record, StartPush
from kvferry.transfer.exchange.serial import Run
from kvferry.transfer.integrity.checksums import without_checksums
from kvferry.transfer.send.block_sends import BlockSend
from kvferry.transfer.send.handoff import Handoff
from kvferry.transfer.transport import TrafficClass
from kvferry.types import DevicePath

_FULL_QUEUE_SECONDS = 0.002


class HandoffLog:
    """Merges the successful transfers of a request's ranks into one log line per transport. Event loop only."""

    def __init__(self) -> None:
        self.deferred = Deferred()
        self._groups: dict[object, list[HandoffReport]] = {}

    def add(self, report: HandoffReport, error: KvferryError | None) -> None:
        key = report.request, report.path, report.detail
        if error is not None:
            log_handoff(report, error)
        elif key in self._groups:
            self._groups[key].append(report)
        else:
            self._groups[key] = [report]
            # call_soon copies the context, so the log line belongs to the request's trace span.
            asyncio.get_running_loop().call_soon(self._write, key)

    def _write(self, key: object) -> None:
        first, *others = self._groups.pop(key)
        log_handoff(first, None, *others)


class PoolPlane:
    """Starts incoming and outgoing KV transfers for the rank that is attached to ``pool``.

    ``call`` queues a request for KV to a peer sidecar. Once the queued requests have been sent, call :meth:`open_grants`.
    """

    def __init__(
        self, pool: BasePool, call: Callable[[str, Request, Ticket | None, Reply], Callable[[], object]], log: HandoffLog
    ) -> None:
        self.call = call
        self._pool = pool
        self.pushes = pool.pushes
        # All pools share one queue of deferred logging, so that one timer covers all ranks of a request.
        self.pushes.deferred = log.deferred
        self.loop = asyncio.get_running_loop()
        self.num_layers = pool.state.generation.store.layout.layers
        self._log = log
        self._session = pool.state.session
        self._generation = pool.state.generation
        self._unopened = deque[Callable[[], None]]()

    def open_grant(
        self, order: Fill, on_end: Callable[[KvferryError | None], None], on_progress: Callable[[int], None] | None
    ) -> tuple[Ticket, Callable[[], object]]:
        wanted = order.receive
        assert wanted is not None  # noqa: S101 - other fills get no grant
        if not wanted.timeout_seconds >= 0:
            raise ProtocolError(f"{wanted.request} cannot be received", where=WHERE, why="its timeout is negative")
        pool = self._pool
        on_device = order.path is DevicePath.RDMA
        device = self._session.find_device(order.view)[1] if on_device else None
        if on_device and device is None:
            raise ProtocolError("the worker has not exported its device memory", where=WHERE)
        store = device or self._generation.store
        target = device or pool
        expect_window = None if on_device else self._generation.store.expect_window
        grant = self._generation.store.draft(wanted) if expect_window else (device or pool.holds).receive(wanted)
        once = threading.Lock()
        is_open = True
        counted = self._generation.store.counted

        def settle() -> None:
            nonlocal is_open
            error = None
            with once:
                if not is_open:
                    return
                try:
                    has_ended = store.conclude(grant)
                except KvferryError as failure:
                    has_ended = True
                    error = failure
                is_open = not has_ended
            if not has_ended:
                if on_progress and (end_token := self._generation.store.find_usable_end(grant.grant)):
                    on_progress(end_token)
                return
            counted.discard(grant.grant)
            pool.incoming.unwatch(grant.grant)
            on_end(error)
            pool.incoming.on_end(error)

        def finish_opening() -> None:
            if expect_window:
                try:
                    pool.holds.receive(wanted, grant)
                except Exception as error:  # noqa: BLE001 - the rank waits for the outcome, whatever the failure
                    on_end(_explain(error))
                    return
                finally:
                    expect_window(grant.grant, False)
            if on_progress is not None:
                counted.add(grant.grant)
            pool.incoming.watch(grant.grant, settle)
            settle()  # KV may have arrived before the callback was registered.

        def revoke() -> None:
            self.open_grants()
            store.revoke(grant.grant, grant.epoch, CancelledByCallerError("its load failed or was aborted"))

        if expect_window:
            expect_window(grant.grant, True)
        self._unopened.append(finish_opening)
        return Ticket(grant, target.address, target.endpoint, store.layout, store.fingerprint), revoke

    def open_grants(self) -> None:
        """Open the grants whose tickets have been issued. Peers prepare their writes meanwhile, and an early write waits."""
        while self._unopened:
            self._unopened.popleft()()

    def start_push(self, order: StartPush, on_end: OnPushed, run: Run) -> _Push:
        push = _Push(self, order.ticket.grant, on_end, run)
        ticket = order.ticket
        engine = self._generation.engine
        self.pushes.external.add(push)
        try:
            if order.from_device:
                if (device_engine := self._session.find_device(order.view)[0]) is None:
                    raise ProtocolError("the worker has not exported its device memory", where=WHERE)
                ticket = without_checksums(ticket)
                engine = device_engine
            if order.num_layers == self.num_layers:
                push.send = engine.try_send(ticket, order.blocks, order.seconds, order.namespace, push.end)
                if push.send is not None:
                    return push
            push.handoff = engine.try_open(ticket, order.blocks, order.seconds, TrafficClass.HANDOFF, order.namespace, push.end)
            if push.handoff is None:
                asyncio.run_coroutine_threadsafe(self._connect(engine, ticket, order, push, run), self.loop)
        except Exception as error:  # noqa: BLE001 - a peer's ticket must not end the rank's session
            push.abort(_explain(error))
        finally:
            self.pushes.deferred.expect(self.loop)  # After a quiet spell this makes a system call, so the KV goes first.
        return push

    def record(self, record: Record) -> None:
        self.pushes.deferred.add(self.loop, partial(self._write_record, record))

    async def _connect(self, engine: Engine, ticket: Ticket, order: StartPush, push: _Push, run: Run) -> None:
        try:
            handoff = await self.pushes.open(engine, ticket, order.blocks, order.seconds, TrafficClass.HANDOFF, order.namespace)
        except Exception as error:  # noqa: BLE001 - the exchange waits for the push, whatever the failure
            run(push.abort, _explain(error))
        else:
            run(push.adopt, handoff)

    def _write_record(self, record: Record) -> None:
        age = record.trace and self.loop.time() - record.started_at
        with tracing.record_span("Push", record.trace, age, record.error) if age else tracing.NO_SPAN:
            self.pushes.record(record.report, record.error, record.namespace, write_log=self._log.add)


def _explain(error: Exception) -> KvferryError:
    return error if isinstance(error, KvferryError) else InternalError("a hand-off has failed", where=WHERE, why=repr(error))


class _Push:
    """One outgoing KV transfer from an engine rank to a peer.

    ``handoff`` is the transfer engine's handle, which is None until the peer is connected. Callers of all methods except
    :meth:`end` must hold the lock that guards the rank's hand-off state.
    """

    handoff: Handoff | None = None
    # The handle of this transfer if it sends all its blocks at once. Otherwise this is None, and ``handoff`` is the handle.
    send: BlockSend | None = None
    _num_ready = _num_sent = 0
    _error: KvferryError | None = None

    def __init__(self, plane: PoolPlane, grant: Grant, on_end: OnPushed, run: Run) -> None:
        self._plane = plane
        self._grant = grant
        self._on_end = on_end
        self._run = run

    def adopt(self, handoff: Handoff) -> None:
        if self._error is not None:
            handoff.abort(self._error)
            return
        self.handoff = handoff
        handoff.future.add_done_callback(lambda _: self.end(handoff.report(), handoff.session.error))
        self.feed()

    def feed(self, num_layers: int = 0) -> None:
        self._num_ready = max(self._num_ready, num_layers)
        grant = self._grant
        handoff = self.handoff
        count = self._num_ready - self._num_sent
        if handoff is None or not count or self._error is not None:
            return
        try:
            if count == self._plane.num_layers:
                handoff.send_all()
            elif not handoff.ready(PagesReady(self._num_sent, count, grant.cached_tokens, grant.tokens - grant.cached_tokens)):
                loop = self._plane.loop
                loop.call_soon_threadsafe(loop.call_later, _FULL_QUEUE_SECONDS, self._run, self.feed)
                return
            elif self._num_ready == self._plane.num_layers:
                handoff.finish()
        except Exception as error:  # noqa: BLE001 - a peer's ticket must not end the rank's session
            self.abort(_explain(error))
        self._num_sent = self._num_ready

    def abort(self, error: KvferryError) -> None:
        if self._error is None:
            self._error = error
            transfer = self.send or self.handoff
            if transfer is None:
                self.end(None, error)
            else:
                transfer.abort(error)

    def end(self, report: HandoffReport | None, error: KvferryError | None) -> None:
        self._plane.pushes.external.discard(self)
        self._on_end(report, error)
