"""Leases on prefilled KV. A decode instance renews one for as long as the request waits in its queue. Pure."""

from __future__ import annotations

from itertools import takewhile

from kvferry.types import RequestId
from kvferry.workers.vllm.params import Source

__all__ = ["Leases", "Renewals"]

_RENEWALS_PER_LEASE = 4
# Two instances that prefill for each other can both run out of blocks. Only expiry breaks that deadlock, so renewals must end.
_MAX_LEASES = 10


class Leases:
    """The prefill side: when the KV of each finished request expires. Leases last ``seconds``."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._times: dict[RequestId, tuple[float, float]] = {}  # start and expiry, earliest expiry first

    def start(self, request: RequestId, now: float) -> None:
        self._times.pop(request, None)
        self._times[request] = now, now + self._seconds

    def renew(self, request: RequestId, now: float) -> None:
        if request in self._times and now - self._times[request][0] <= (_MAX_LEASES - 1) * self._seconds:
            self._times[request] = self._times.pop(request)[0], now + self._seconds

    def take_expired(self, now: float) -> list[RequestId]:
        expired = list(takewhile(lambda request: self._times[request][1] <= now, self._times))
        for request in expired:
            del self._times[request]
        return expired


class Renewals:
    """The decode side: which queued requests need their lease of ``seconds`` renewed."""

    def __init__(self, seconds: float) -> None:
        self._interval = seconds / _RENEWALS_PER_LEASE
        self._queued: dict[RequestId, tuple[float, Source]] = {}  # earliest renewal first

    def add(self, request: RequestId, source: Source, now: float) -> None:
        self._queued[request] = now + self._interval, source

    def discard(self, request: RequestId) -> None:
        self._queued.pop(request, None)

    def take_due(self, now: float) -> tuple[Source, ...]:
        due = list(takewhile(lambda request: self._queued[request][0] <= now, self._queued))
        for request in due:
            self.add(request, self._queued.pop(request)[1], now)
        return tuple(self._queued[request][1] for request in due)
