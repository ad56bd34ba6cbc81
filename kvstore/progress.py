"""Shows that a sidecar is making progress in setting up a large pool, so that its engine keeps waiting instead of timing out.

The sidecar touches a file in its socket directory. That works before it listens, and from another container.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from kvferry.kvstore.socket_paths import resolve_socket_dir

log = logging.getLogger(__name__)

PROGRESS_FILE = "progress"
_LOG_SECONDS = 5.0
_POLL_SECONDS = 0.5


class Progress:
    """Reports a sidecar's slow work in its log, and by touching a file in ``socket_dir`` that the engine watches. Thread-safe."""

    def __init__(self, socket_dir: Path) -> None:
        self._socket_dir = socket_dir
        self._activities: dict[object, str] = {}
        self._logged_at = 0.0

    def describe(self) -> list[str]:
        """Return what the sidecar is doing now."""
        return list(self._activities.values())

    @contextmanager
    def track(self, activity: object) -> Iterator[None]:
        """Return a context to wrap around a slow ``activity``, such as allocating a pool.

        The sidecar's status shows the activity's latest message from :meth:`report` until the context exits.
        """
        if not self._activities:
            # Delay the first progress log line by a full logging interval, so that short activities log nothing.
            self._logged_at = time.monotonic()
        try:
            yield
        finally:
            self._activities.pop(activity, None)

    def report(self, activity: object, text: str) -> None:
        """Set ``text`` as the status of ``activity``, and touch the progress file so that the engine keeps waiting."""
        self._activities[activity] = text
        with suppress(OSError):
            (resolve_socket_dir(self._socket_dir) / PROGRESS_FILE).touch()
        if (now := time.monotonic()) - self._logged_at >= _LOG_SECONDS:
            self._logged_at = now
            log.info("%s", text)

    @contextmanager
    def watch_thread(self, activity: object, text: str) -> Iterator[None]:
        """Report progress on ``activity`` from a helper thread, for as long as the calling thread keeps using CPU time.

        Use this around a long system call, which cannot report its own progress.
        """
        clock = time.pthread_getcpuclockid(threading.get_ident())
        ended = threading.Event()

        def watch() -> None:
            used = time.clock_gettime(clock)
            while not ended.wait(_POLL_SECONDS):
                before = used
                used = time.clock_gettime(clock)
                if used > before:
                    self.report(activity, text)

        watcher = threading.Thread(target=watch, name="kvferry-progress", daemon=True)
        with suppress(RuntimeError):  # If the process cannot start another thread, the work runs without progress reports.
            watcher.start()
        try:
            yield
        finally:
            ended.set()
            if watcher.is_alive():
                watcher.join()


def extend_wait(socket_dir: Path, seconds: float) -> float:
    """Return how much longer to wait for a sidecar, so that the wait ends ``seconds`` after its last progress. May be 0."""
    try:
        idle_seconds = time.time() - (resolve_socket_dir(socket_dir) / PROGRESS_FILE).stat().st_mtime
    except OSError:
        return 0.0
    # If the wall clock was set back, the last progress seems to lie in the future and the idle time is negative. Use its absolute
    # value, so that the result never exceeds ``seconds``.
    return max(0.0, seconds - abs(idle_seconds))
