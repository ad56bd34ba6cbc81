"""Forwards the KV pages that a worker reports as written to their outgoing hand-offs, on a dedicated thread.

The reports arrive through the *doorbell*, a shared-memory ring buffer that ``kvferry/native/doorbell.hpp`` describes.
"""

from __future__ import annotations

import contextlib
import copy
import logging
import os
import threading
from collections.abc import Callable

from kvferry.clock import Clock
from kvferry.common import logs
from kvferry.common.supervisor import essential
from kvferry.errors import InternalError, KvferryError, PeerUnavailableError, ProtocolError, Stage, Where
from kvferry.handoff import Grant
from kvferry.kvstore.daemon.transfers.push_queues import PushQueues
from kvferry.transfer.native import Doorbell, create_doorbell
from kvferry.transfer.send.doorbell import announcements
from kvferry.transfer.send.handoff import Handoff

log = logging.getLogger(__name__)

IDLE_SECONDS = 1.0
"""How long the idle reader thread sleeps between polls. A new report from the worker wakes it immediately."""

_RETRY_SECONDS = 0.002
"""Retry interval for a hand-off whose send queue is full."""


class DoorbellReader:
    """Reads the doorbell, the shared-memory ring in which a worker reports the KV pages that it has written.

    Use it on the event loop, except for :meth:`turn`, which runs on the reader thread.

    ``descriptors`` holds the ring buffer and eventfd to pass to the worker.

    Args:
        layers: Number of layers in the pool.
        broken: Called on the reader thread if the ring becomes unreadable.

    Raises:
        PeerUnavailableError: The ring cannot be allocated.
    """

    def __init__(self, layers: int, clock: Clock, broken: Callable[[KvferryError], None]) -> None:
        try:
            with contextlib.ExitStack() as stack:
                self.descriptors: tuple[int, int] | None = create_doorbell()
                for descriptor in self.descriptors:
                    stack.callback(os.close, descriptor)
                self._doorbell: Doorbell | None = Doorbell(*self.descriptors)
                stack.pop_all()
        except OSError as error:
            raise PeerUnavailableError(  # Raise PeerUnavailableError, because that makes the worker try to attach again.
                "cannot allocate a doorbell",
                where=Where(stage=Stage.ATTACH),
                why=str(error),
                hint="Each attached worker needs 512 KiB of shared memory (memfd_create) and two file descriptors.",
            ) from error
        self._clock = clock
        self._broken = broken
        # This lock guards the queues of KV pages that the worker has written (_announced) and the table of the transfers that
        # send them (_feeds). It is never held while calling a transfer's methods.
        self._lock = threading.Lock()
        self._announced = PushQueues(layers)
        self._feeds: dict[int, Handoff] = {}
        self._close_error: KvferryError | None = None
        self._timeout = IDLE_SECONDS
        self.starts_on_use = False
        self._needs_thread = False
        self._thread = threading.Thread(target=self._run, name="kvferry-bells", daemon=True)

    @property
    def over(self) -> bool:
        """Whether the reader was closed or has failed."""
        return self._close_error is not None

    def start(self) -> None:
        """Start the thread that reads the worker's notifications of newly written KV pages.

        If ``self.starts_on_use`` is set, the start is deferred until the first outgoing transfer.
        """
        self._needs_thread = self.starts_on_use
        if not self.starts_on_use:
            self._thread.start()

    @property
    def dropped(self) -> int:
        """How many "KV pages are ready" notifications from the worker were discarded because no outgoing transfer used them."""
        with self._lock:
            return self._announced.dropped

    def expect(self, push: int, grant: Grant) -> None:
        """Start queueing the worker's reports of written pages for the outgoing transfer with the ID ``push``.

        Raises ProtocolError if that ID was used before.
        """
        with self._lock:
            if self._close_error is not None:
                raise copy.copy(self._close_error) from self._close_error.__cause__
            if self._needs_thread:
                self._thread.start()
                self._needs_thread = False
            self._announced.expect(push, grant)

    def feed(self, push: int, handoff: Handoff) -> None:
        """Start forwarding KV pages to ``handoff`` for sending, as the worker reports that it has written them.

        ``push`` is the transfer's ID in those reports. The final report finishes the hand-off, and an invalid one aborts it.
        """
        with self._lock:
            if self._close_error is not None:
                raise copy.copy(self._close_error) from self._close_error.__cause__
            self._feeds[push] = handoff
        self._wake()

    def forget(self, push: int) -> None:
        """Discard the worker's further reports of written pages for the outgoing transfer ``push``.

        Pages that the reader thread is submitting at this moment may still be sent.
        """
        with self._lock:
            self._announced.forget(push)
            self._feeds.pop(push, None)

    def close(self) -> None:
        """Fail all unfinished outgoing transfers of this worker, and signal the reader thread to exit."""
        why = "its attachment to the sidecar ended"
        self._end(PeerUnavailableError("the worker detached", where=Where(stage=Stage.HANDOFF), why=why, hint="Retry."))
        if self.descriptors is not None:
            for fd in self.descriptors:
                os.close(fd)
        self.descriptors = None
        self._wake()
        # Drop the ring buffer to free its file descriptors now. The worker's session, which refers to this reader, may live until
        # a full garbage collection.
        self._doorbell = None

    def join(self, seconds: float) -> bool:
        """Wait for the thread to exit after :meth:`close`, and return whether it has."""
        if self._thread.ident is not None:
            self._thread.join(seconds)
        return not self._thread.is_alive()

    def patience(self) -> float:
        """Return the timeout in seconds for the reader thread's next wait for the worker to report written KV pages."""
        return self._timeout

    def turn(self, seconds: float) -> None:
        """Wait up to ``seconds`` for the engine's worker to report computed KV pages, and submit all queued pages for sending."""
        try:
            self._dispatch(seconds)
        except ProtocolError as error:
            self._fail(error)
        except Exception as unexpected:
            # An uncaught exception would end the reader thread and leave the outgoing transfers waiting.
            log.exception("the doorbell thread failed")
            self._fail(InternalError("the doorbell thread failed", where=Where(stage=Stage.HANDOFF), why=repr(unexpected)))

    def _wake(self) -> None:
        if (doorbell := self._doorbell) is not None:
            doorbell.wake()

    @essential("the doorbell reader")
    def _run(self) -> None:
        while not self.over:
            self.turn(self._timeout)
        if self.dropped:
            log.info("dropped doorbell records %s", logs.shown(count=self.dropped))

    def _dispatch(self, seconds: float) -> None:
        drained = self._drain(seconds)
        now = self._clock.now()
        with self._lock:
            self._announced.take(announcements(drained), now)
            self._announced.expire(now)
            feeds = list(self._feeds.items())
        full = [push for push, handoff in feeds if not self._submit(push, handoff)]
        self._timeout = _RETRY_SECONDS if full else IDLE_SECONDS

    def _drain(self, seconds: float) -> bytes:
        try:
            return b"" if (doorbell := self._doorbell) is None else doorbell.drain(seconds)
        except RuntimeError as error:
            where = Where(stage=Stage.HANDOFF, peer="the attached worker")
            raise ProtocolError("the worker's doorbell is broken", where=where, why=str(error)) from error

    def _submit(self, push: int, handoff: Handoff) -> bool:
        """Pass the KV pages that the worker has written to ``handoff`` for sending. Return False if its send queue is full.

        ``push`` is the ID of the outgoing transfer.
        """
        try:
            while True:
                with self._lock:
                    span = self._announced.first(push)
                    whole = self._announced.is_whole(push)
                if span is None:
                    break
                if not handoff.ready(span):
                    return False
                with self._lock:
                    self._announced.taken(push)
            if not whole:
                return True
            handoff.finish()
        except KvferryError as error:
            handoff.abort(error)
        except Exception as unexpected:  # Catch any error, so that a bug in one hand-off does not affect the others.
            log.exception("internal error in a hand-off")
            handoff.abort(InternalError("a hand-off failed", where=Where(stage=Stage.HANDOFF), why=repr(unexpected)))
        self.forget(push)
        return True

    def _fail(self, error: KvferryError) -> None:
        if self._end(error):
            self._broken(error)

    def _end(self, error: KvferryError) -> bool:
        """Fail all unfinished outgoing transfers with ``error``, and reject new ones.

        Return False if the reader was already closed.
        """
        with self._lock:
            if self._close_error is not None:
                return False
            self._close_error = error
            feeds = list(self._feeds.values())
            self._feeds.clear()
        for handoff in feeds:
            handoff.abort(error)
        return True
