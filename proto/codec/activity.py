"""Tracks the calls on a gRPC channel, so that it can be closed soon after its last one, however long calls last."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from weakref import WeakKeyDictionary

import grpc.aio

_activities: WeakKeyDictionary[grpc.aio.Channel, Activity] = WeakKeyDictionary()
_UNTRACKED = nullcontext()


class Activity:
    """When a channel was last used, on the clock ``now``. Each call on the channel runs within this context."""

    def __init__(self, channel: grpc.aio.Channel, now: Callable[[], float]) -> None:
        self._now = now
        self._used_at = now()
        self._num_calls = 0
        _activities[channel] = self

    def __enter__(self) -> None:
        self._num_calls += 1

    def __exit__(self, *_: object) -> None:
        self._num_calls -= 1
        self.note_use()

    def note_use(self) -> None:
        self._used_at = self._now()

    def measure_idle_seconds(self) -> float:
        return 0.0 if self._num_calls else self._now() - self._used_at


def get_activity(channel: grpc.aio.Channel) -> AbstractContextManager[None]:
    return _activities.get(channel, _UNTRACKED)
