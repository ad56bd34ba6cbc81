"""A bounded log of cluster events, which all routers share, and which clients can list or follow."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import AsyncGenerator

from msgspec import Struct

from kvferry.proto import admin_pb2 as pb
from kvferry.router.admin.control.paging import take_page
from kvferry.router.shared.state import DAY, SharedState

_MAX_EVENTS = 1000
_RETENTION_SECONDS = 30 * DAY
_CONCURRENT_SECONDS = 5.0  # Routers notice the same change within this time of each other.


class _Event(Struct):
    router: str
    time: float
    kind: str
    severity: str
    instance: str
    message: str
    subject: str
    state: str

    def repeats(self, other: _Event) -> bool:
        """Return whether another router has made the same observation."""
        return bool(self.subject) and self.router != other.router and (self.subject, self.state) == (other.subject, other.state)

    def describe(self, sequence: int) -> pb.ClusterEvent:
        return pb.ClusterEvent(
            sequence=sequence,
            time=self.time,
            kind=self.kind,
            severity=self.severity,
            instance=self.instance,
            message=self.message,
        )


class EventLog:
    """Any viewer can read the events, so their messages must not contain tenants or block keys.

    An event takes the next number that its router knows of. If two take the same, the later one is added again.
    """

    def __init__(self, shared: SharedState | None = None) -> None:
        shared = shared or SharedState()
        self._router = shared.router_id
        self._topic = shared.add_topic("events", _Event, _RETENTION_SECONDS, _MAX_EVENTS, trims_by_key=True)
        self._topic.on_receive = self._receive
        self._displaced: list[_Event] = []
        self._latest: dict[str, int] = {}  # The number of the last event on each subject.
        self._sequence = 0
        self._arrivals: deque[pb.ClusterEvent] = deque(maxlen=_MAX_EVENTS)
        self._num_arrivals = 0
        self._added = asyncio.Event()
        shared.subscribers.append(self._add_displaced)

    def add(self, kind: str, severity: str, instance: str, message: str, *, subject: str = "", state: str = "") -> None:
        """Add an event. If all routers observe it, name its ``subject`` and new ``state``, so that it appears once."""
        event = _Event(self._router, time.time(), kind, severity, instance, message, subject, state)
        if not self._is_known(event):
            self._announce(self._append(event), event)

    def has_subject(self, subject: str) -> bool:
        return subject in self._latest

    def list_events(self, request: pb.ListEventsRequest) -> pb.ListEventsResponse:
        response = pb.ListEventsResponse()
        page = take_page(self._list_retained()[::-1], request, response)
        response.events.extend(event.describe(sequence) for sequence, event in page)
        return response

    async def follow(self, after: int | None) -> AsyncGenerator[pb.ClusterEvent, None]:
        """Yield the events after a sequence number, or only new ones. A slow reader sees a gap in the numbers."""
        position = self._num_arrivals
        if after is not None:
            start = after if after <= self._sequence else 0  # A number from the future belongs to a log that was lost.
            for sequence, event in self._list_retained():
                if sequence > start:
                    yield event.describe(sequence)
        while True:
            if position == self._num_arrivals:
                await self._added.wait()
            position = max(position, self._num_arrivals - len(self._arrivals))
            yield self._arrivals[position - self._num_arrivals]
            position += 1

    def _list_retained(self) -> list[tuple[int, _Event]]:
        """Return the events by number. Two routers can have added one observation under different numbers."""
        retained = []
        latest: dict[str, _Event] = {}
        for key, event in sorted(self._topic.read().items()):
            previous = latest.get(event.subject)
            if previous is None or not event.repeats(previous):
                latest[event.subject] = event
                retained.append((int(key), event))
        return retained

    def _is_known(self, event: _Event) -> bool:
        latest = self._topic.get(_format_key(self._latest.get(event.subject, 0)))
        return latest is not None and event.repeats(latest)

    def _append(self, event: _Event) -> int:
        sequence = self._sequence + 1
        self._topic.put(_format_key(sequence), event, version=-(time.time_ns() // 1000))
        self._index(sequence, event)
        return sequence

    def _index(self, sequence: int, event: _Event) -> None:
        self._sequence = max(self._sequence, sequence)
        self._latest[event.subject] = max(self._latest.pop(event.subject, 0), sequence)
        if len(self._latest) > _MAX_EVENTS:
            del self._latest[next(iter(self._latest))]

    def _announce(self, sequence: int, event: _Event) -> None:
        self._arrivals.append(event.describe(sequence))
        self._num_arrivals += 1
        self._added.set()
        self._added = asyncio.Event()

    def _receive(self, key: str, replaced: _Event | None) -> None:
        if (event := self._topic.get(key)) is None:
            return
        self._index(int(key), event)
        if replaced and replaced.repeats(event):
            return
        self._announce(int(key), event)
        if replaced and replaced.router == self._router:
            self._displaced.append(replaced)

    def _add_displaced(self) -> None:
        """Add this router's events again that have lost their numbers. Its followers have already received them."""
        if not self._displaced:
            return
        by_subject: dict[str, list[_Event]] = {}
        for _, event in self._list_retained():
            by_subject.setdefault(event.subject, []).append(event)
        for event in sorted(self._displaced, key=lambda each: each.time):
            others = by_subject.get(event.subject, [])
            concurrent = [each for each in others if abs(each.time - event.time) < _CONCURRENT_SECONDS]
            if not any(map(event.repeats, (*concurrent, *others[-1:]))):
                self._append(event)
        self._displaced.clear()


def _format_key(sequence: int) -> str:
    return f"{sequence:010}"
