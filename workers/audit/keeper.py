"""Keeps sketches until a router collects them."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Generic, TypeVar

T = TypeVar("T")

NOT_KEPT = "the instance has no sketch of the request, which may have ended before its prompt was complete"
WEIGHTS_CHANGED = "the weights are unidentified, or changed during the request"

_MAX_SKETCHES = 32
_KEEP_SECONDS = 600.0


class Keeper(Generic[T]):
    """Keeps a bounded number of KV sketches by audit ID. They contain prompts, so those that no router collects expire."""

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self._now = now
        self._kept: dict[str, tuple[float, T]] = {}  # Each sketch is kept with its expiry time, oldest first.

    def put(self, id_: str, sketch: T) -> None:
        self._kept.pop(id_, None)
        self._kept[id_] = self._now() + _KEEP_SECONDS, sketch
        self.expire()

    def get(self, id_: str) -> T | None:
        return self._kept[id_][1] if id_ in self._kept else None

    def take(self, id_: str) -> T | None:
        return self._kept.pop(id_)[1] if id_ in self._kept else None

    def expire(self) -> None:
        while self._kept:
            id_, (deadline, _) = next(iter(self._kept.items()))
            if len(self._kept) <= _MAX_SKETCHES and self._now() < deadline:
                return
            del self._kept[id_]
