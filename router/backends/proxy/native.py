"""Relays the ordinary tokens of established streams on threads of the native core.

A thread borrows a stream's two connections between two HTTP chunks. It returns them at the first event that needs a decision,
when a connection ends, and when the client is behind. The Python relay then continues at that byte, and may lend them again.

The thread uses only the sockets' descriptors, so a stream with TLS on either side stays on the Python relay. An event loop calls
``connection_lost`` before it closes a socket, and both connections recall the stream there.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable
from typing import Any

from aiohttp import web

from kvferry.common.metrics import Metrics
from kvferry.common.protocol.trails import RECORD_KEY
from kvferry.router import native
from kvferry.router.api.connections import ClientConnection
from kvferry.router.backends.proxy.failover.journal import Journal
from kvferry.router.backends.proxy.http.response import Source
from kvferry.router.backends.proxy.resume.trail import Trail
from kvferry.router.request.run import Run

log = logging.getLogger(__name__)

# Waking a thread costs about as much as relaying a token, so one thread is filled before the next is used.
_STREAMS_PER_THREAD = 256
_MAX_THREADS = 4
# After this many loans in a row that ended at their first event, a stream stays on the Python relay.
_MAX_FUTILE_LOANS = 8


class _Thread:
    """A thread of the core. ``recalls`` has an entry for each of its streams, by the descriptor of the engine's socket."""

    def __init__(self) -> None:
        self.core = native.Relay()
        self.recalls: dict[int, Callable[[], None]] = {}
        asyncio.get_running_loop().add_reader(self.core.fileno(), self._recall_halted)

    def close(self) -> None:
        for recall in [*self.recalls.values()]:
            recall()
        asyncio.get_running_loop().remove_reader(self.core.fileno())
        self.core.close()

    def _recall_halted(self) -> None:
        for descriptor in self.core.take_halted():
            self.recalls[descriptor]()


class NativeRelay:
    """A router's relay threads, which start on demand."""

    def __init__(self, metrics: Metrics) -> None:
        self._metrics = metrics
        self._threads: list[_Thread] = []
        self._max_threads = min(_MAX_THREADS, len(os.sched_getaffinity(0)))

    def choose_thread(self) -> _Thread:
        """Return the thread for another stream. Raises OSError or RuntimeError if it cannot be started."""
        for thread in self._threads:
            if len(thread.recalls) < _STREAMS_PER_THREAD:
                return thread
        if len(self._threads) < self._max_threads:
            self._threads.append(_Thread())
        return min(self._threads, key=lambda thread: len(thread.recalls))

    def count(self, reason: str) -> None:
        """Count a finished stream. ``reason`` says why no thread relayed it, or is empty if one did."""
        self._metrics.counter("relayed_streams").labels("python" if reason else "native", reason).inc()

    def close(self) -> None:
        while self._threads:
            self._threads.pop().close()


NATIVE_RELAY = web.AppKey("native_relay", NativeRelay)


class NativeStream:
    """Lends one response's connections to a relay thread. ``client`` is None if the router has to see each of its events."""

    def __init__(self, relay: NativeRelay, run: Run[Any], client: asyncio.Transport | None) -> None:
        self._relay = relay
        self._run = run
        self._client = client
        self._obstacle = "format" if client is None else ""
        self._num_futile = 0
        self._has_relayed = False
        self._end_loan: Callable[[], None] | None = None
        run.progress.attach_relay(self)

    def lend(self, engine: Source, journal: Journal | Trail | None) -> bool:
        """Hand the stream to a thread if no output is pending. Return False if that will never be possible.

        The engine's response must be between two chunks, with all earlier ones handled.
        """
        if self._obstacle or self._client is None:
            return False
        transports = engine.transport, self._client
        if self._end_loan or not self._run.may_bypass or any(each.is_closing() for each in transports):
            return True
        if any(each.get_extra_info("ssl_object") for each in transports):
            self._obstacle = "tls"
        elif not isinstance(owner := self._client.get_protocol(), ClientConnection):
            self._obstacle = "core"
        elif not any(each.get_write_buffer_size() for each in transports):
            try:
                self._start_loan(engine, self._client, owner, journal)
            except (OSError, RuntimeError) as error:
                log.warning("cannot hand a stream to the native relay: %s", error)
                self._obstacle = "core"
        return not self._obstacle

    def finish(self) -> None:
        self.recall()
        self._relay.count("" if self._has_relayed else self._obstacle or "short")
        self._run.progress.detach_relay()

    def _start_loan(
        self, engine: Source, client: asyncio.Transport, owner: ClientConnection, journal: Journal | Trail | None
    ) -> None:
        def end_loan() -> None:
            unread, unsent, num_sent, seconds_ago, recorded, idle_seconds = thread.core.remove(engine_fd)
            del thread.recalls[engine_fd]
            engine.recall = owner.recall = None
            if journal:
                journal.extend(*recorded)
            self._account(num_sent, seconds_ago, is_futile=bool(unread) and not num_sent)
            self._run.timeout.note_progress(idle_seconds)
            if unsent and not client.is_closing():
                client.write(unsent)
            engine.set_reading(is_reading=True)
            if unread:
                engine.parse(unread)

        thread = self._relay.choose_thread()
        engine_fd, client_fd = (each.get_extra_info("socket").fileno() for each in (engine.transport, client))
        if isinstance(journal, Trail):
            thread.core.add(engine_fd, client_fd, None, RECORD_KEY)
        else:
            thread.core.add(engine_fd, client_fd, journal.describe() if journal else None)
        self._end_loan = end_loan
        thread.recalls[engine_fd] = engine.recall = owner.recall = self.recall
        engine.set_reading(is_reading=False)

    def recall(self) -> None:
        """Take the stream back from its thread, if one has it."""
        if end_loan := self._end_loan:
            self._end_loan = None
            end_loan()

    def _account(self, num_sent: int, seconds_ago: float, *, is_futile: bool) -> None:
        if num_sent:
            self._has_relayed = True
            self._num_futile = 0
            self._run.note_bypassed(num_sent, seconds_ago)
        self._num_futile += is_futile
        if self._num_futile >= _MAX_FUTILE_LOANS:
            self._obstacle = "format"
