"""Decides what an unexpected error does to a background loop, in the router, the sidecar and the engines.

Decorate the function that holds the loop, whether a task or a thread runs it:

- :func:`restarting` is for a loop that can start again from its beginning.
- :func:`essential` is for one whose state guards memory or answers, and cannot be trusted after an error.

Within a loop, :func:`surviving` keeps one job's error from the other jobs. Errors that a loop expects, such as a peer that is
down, are its own to handle. A loop's name is a noun phrase for operators, such as "link monitoring".
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import logging
import math
import os
import sys
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Protocol, TypeVar, cast

from kvferry.common.backoff import double_delay

log = logging.getLogger(__name__)

Loop = TypeVar("Loop", bound=Callable[..., Any])

RECOVERY_SECONDS = 60.0
"""A loop is shown as failing until it has had no error for this long."""
_MIN_PAUSE_SECONDS = 0.1
_MAX_PAUSE_SECONDS = 10.0

_T = TypeVar("_T")


class Spawn(Protocol):
    def __call__(self, work: Coroutine[Any, Any, _T], /) -> asyncio.Future[_T]:
        """Run short-lived work that outlives its caller, and report an unexpected error in it."""


@dataclass(slots=True)
class _Failure:
    error_type: str
    failed_at: float = -math.inf
    logged_at: float = -math.inf


_failures: dict[str, _Failure] = {}

listeners: list[Callable[[str, Exception], None]] = []
"""Called with the loop's name after each error, on the loop's thread. They must not raise."""


def restarting(name: str) -> Callable[[Loop], Loop]:
    """Call the decorated function again after each error, with a backoff, until it returns or is cancelled."""
    return lambda loop: _supervise(loop, name, is_essential=False)


def essential(name: str) -> Callable[[Loop], Loop]:
    """Log an error of the decorated function, and end the process at once."""
    return lambda loop: _supervise(loop, name, is_essential=True)


@contextmanager
def surviving(name: str) -> Iterator[None]:
    """Report an error in this block as a failure of the loop ``name``, and go on after the block."""
    try:
        yield
    except Exception as error:  # noqa: BLE001 - it is logged
        report_failure(name, error)


def report_failure(name: str, error: Exception) -> None:
    """Show a loop as failing. A recurring error is logged once in ``RECOVERY_SECONDS``."""
    now = time.monotonic()
    error_type = _name_type(error)
    failure = _failures.get(name)
    if failure is None or failure.error_type != error_type:
        failure = _Failure(error_type)
        _failures[name] = failure
    failure.failed_at = now
    if now - failure.logged_at >= RECOVERY_SECONDS:
        failure.logged_at = now
        log.error("internal error in %s, which keeps trying", name, exc_info=error)
    for listener in listeners:
        listener(name, error)


def describe_failures() -> str:
    """Return a clause that names this process's failing loops, or an empty string.

    It leaves out the errors' messages, which may quote a request.
    """
    oldest = time.monotonic() - RECOVERY_SECONDS
    failing = [f"{name} ({each.error_type})" for name, each in _failures.copy().items() if each.failed_at > oldest]
    return f"an internal error has interrupted {', '.join(sorted(failing))}; see its log" if failing else ""


def _supervise(loop: Loop, name: str, *, is_essential: bool) -> Loop:
    async def run_in_task(*args: object, **kwargs: object) -> object:
        pause = 0.0
        while True:
            started = time.monotonic()
            try:
                return await loop(*args, **kwargs)
            except Exception as error:
                if _is_cancelling():  # The loop's clean-up has failed, and a restart would lose the cancellation.
                    raise
                _handle(name, error, is_essential=is_essential)
            pause = _choose_pause(pause, started)
            await asyncio.sleep(pause)

    def run_in_thread(*args: object, **kwargs: object) -> object:
        pause = 0.0
        while True:
            started = time.monotonic()
            try:
                return loop(*args, **kwargs)
            except Exception as error:  # noqa: BLE001 - it is logged
                _handle(name, error, is_essential=is_essential)
            pause = _choose_pause(pause, started)
            time.sleep(pause)

    run = run_in_task if inspect.iscoroutinefunction(loop) else run_in_thread
    return cast("Loop", functools.wraps(loop)(run))


def _handle(name: str, error: Exception, *, is_essential: bool) -> None:
    if is_essential:
        log.critical("exiting after an internal error in %s, on which serving depends", name, exc_info=error)
        # An orderly shutdown would go on serving meanwhile, and could wait for the loop that has failed.
        os._exit(os.EX_SOFTWARE)
    report_failure(name, error)


def _choose_pause(previous: float, started: float) -> float:
    has_recovered = time.monotonic() - started >= RECOVERY_SECONDS
    return double_delay(0.0 if has_recovered else previous, _MIN_PAUSE_SECONDS, _MAX_PAUSE_SECONDS)


def _is_cancelling() -> bool:
    task = asyncio.current_task()
    return sys.version_info >= (3, 11) and task is not None and task.cancelling() > 0


def _name_type(error: BaseException) -> str:
    """Return the type of an error, or of the first one in a task group's."""
    if sys.version_info >= (3, 11) and isinstance(error, BaseExceptionGroup):
        return _name_type(error.exceptions[0])
    return type(error).__name__
