"""Lets long work on a drive show its progress, so that its time limit applies to each piece and not to the whole."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import TypeVar

T = TypeVar("T")

PIECE_BYTES = 1 << 30
"""How much of a file is allocated or freed between two heartbeats. That takes seconds even where it must be overwritten."""

_listener: ContextVar[Callable[[], object] | None] = ContextVar("heartbeat_listener", default=None)


def beat() -> None:
    """Report that the calling thread has finished a piece of its work."""
    if (listener := _listener.get()) is not None:
        listener()


def run_with_listener(work: Callable[[], T], listener: Callable[[], object]) -> T:
    """Run ``work``, and call ``listener`` on each of its heartbeats."""
    token = _listener.set(listener)
    try:
        return work()
    finally:
        _listener.reset(token)
