"""Runs a state machine's event handlers one at a time, on the calling threads instead of a dedicated thread."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from typing import Any

Run = Callable[..., None]
""":meth:`Serial.run` of some object: calls ``function(*args)`` under its lock, once the current step has returned."""


class Serial:
    """Runs a state machine's event handlers (steps) under one lock.

    A step that is started from within another is queued until that one has returned.

    A ``with`` block on this object holds the lock and defers all steps to its end. Such blocks must not be nested.

    Args:
        flush: Called under the lock after the last pending step, to send what the steps have produced in one write.
        on_error: Called with the exception of a failed step.
    """

    def __init__(self, flush: Callable[[], None], on_error: Callable[[Exception], None]) -> None:
        self._flush = flush
        self._on_error = on_error
        self._lock = threading.RLock()
        self._steps: deque[tuple[Callable[..., object], tuple[Any, ...]]] = deque()
        self._is_running = False

    def run(self, step: Callable[..., object], *arguments: Any) -> None:
        """Call the event handler ``step`` with ``arguments`` while holding this object's lock.

        If the caller is itself a handler, or is inside a ``with`` block on this object, the call is deferred until that has
        ended.
        """
        with self._lock:
            if self._is_running:
                self._steps.append((step, arguments))
                return
            self._is_running = True
            steps = self._steps
            try:
                while True:
                    try:
                        step(*arguments)
                    except Exception as error:  # noqa: BLE001 - the thread that runs a step may have nothing to do with it
                        self._on_error(error)
                    if not steps:
                        self._flush()
                        if not steps:
                            return
                    step, arguments = steps.popleft()
            finally:
                self._is_running = False

    def __enter__(self) -> None:
        self._lock.acquire()
        self._is_running = True

    def __exit__(self, *exc_info: object) -> None:
        self._is_running = False
        try:
            if self._steps:
                step, arguments = self._steps.popleft()
                self.run(step, *arguments)
        finally:
            self._lock.release()
