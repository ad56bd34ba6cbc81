"""Serves all outgoing links and all receivers of the process on a few shared threads.

The threads wait in the native core, which returns every link and endpoint that has results. One wake-up therefore serves all that
are ready. The core never waits for one peer, and the Python handlers must not either, because that would stall all other links.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable

from kvferry.common.supervisor import essential, report_failure, restarting
from kvferry.transfer import native

# Python runs under one GIL, so further threads help only with the native part, such as posting RDMA writes.
_MAX_THREADS = 4 if len(os.sched_getaffinity(0)) >= 16 else 2
_RETRY_SECONDS = 0.1

Turn = Callable[[float], float | None]
"""A polling function, which waits up to the given seconds for a link's or an endpoint's results, and handles them.

It returns the most seconds that may pass until its next call, or None to stop being polled.
"""


def start_polling(source: object, turn: Turn) -> threading.Event:
    """Poll a link or endpoint (``source``) in the background, calling ``turn`` to handle its results.

    Polling stops when ``turn`` returns None, and the returned event is then set. The calls never overlap, but may come from
    different threads.

    C++ links and endpoints share a few threads. Any other source gets its own. Raises RuntimeError if no thread is available and
    none can be started.
    """
    ended = threading.Event()
    if isinstance(source, (native.Link, native.Endpoint)):
        _poller.add(source, turn, ended)
    else:
        threading.Thread(target=_poll_alone, args=(turn, ended), name="kvferry-poll", daemon=True).start()
    return ended


@restarting("link polling")
def _poll_alone(turn: Turn, ended: threading.Event) -> None:
    seconds: float | None = 0.0
    while seconds is not None:
        seconds = _take_turn(turn, seconds)
    ended.set()


def _take_turn(turn: Turn, seconds: float) -> float | None:
    try:
        return turn(seconds)
    except Exception as error:  # noqa: BLE001 - The thread also serves other links and receivers.
        report_failure("link polling", error)
        return _RETRY_SECONDS


class _Poller:
    """The shared polling threads. There is one for each link or endpoint, up to _MAX_THREADS."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._lock = threading.Lock()
        self._sources: dict[int, tuple[native.Polled, Turn, threading.Event]] = {}
        self._num_threads = 0

    def add(self, source: native.Link | native.Endpoint, turn: Turn, ended: threading.Event) -> None:
        with self._lock:
            if self._num_threads <= min(len(self._sources), _MAX_THREADS - 1):
                try:
                    threading.Thread(target=self._run, name="kvferry-poll", daemon=True).start()
                    self._num_threads += 1
                except RuntimeError:
                    if not self._num_threads:
                        raise
            polled = native.Polled(source)
            self._sources[polled.key] = polled, turn, ended

    @essential("the shared polling threads")
    def _run(self) -> None:
        while native.call_batched(self._serve, native.Polled.wait()):
            pass

    def _serve(self, keys: list[int]) -> bool:
        """Handle the I/O results of the links and endpoints with the IDs ``keys``, which polling has reported as ready.

        Return False if the calling thread should exit, because there are more polling threads than links and endpoints.
        """
        with self._lock:
            ready = [self._sources[key] for key in keys]
        finished = []
        for polled, turn, _ in ready:
            if (seconds := _take_turn(turn, 0.0)) is None:
                finished.append(polled)
            else:
                polled.resume(seconds)
        return self._remove(finished) if finished or self._num_threads > len(self._sources) else True

    def _remove(self, finished: list[native.Polled]) -> bool:
        with self._lock:
            for polled in finished:
                polled.remove()
                self._sources.pop(polled.key)[2].set()
            if self._num_threads <= len(self._sources):
                return True
            self._num_threads -= 1
            native.Polled.interrupt()  # This thread exits, so it wakes another, which takes over the polling or exits too.
            return False


_poller = _Poller()
os.register_at_fork(after_in_child=_poller.reset)
