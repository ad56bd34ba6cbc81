"""A bounded log of cluster events that clients can list or follow."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import AsyncGenerator

from kvferry.proto import admin_pb2 as pb
from kvferry.router.admin.control.paging import take_page

__all__ = ["EventLog"]

_MAX_EVENTS = 1000


class EventLog:
    """Any viewer can read the events, so their messages must not contain tenants or block keys."""

    def __init__(self) -> None:
        self._events: deque[pb.ClusterEvent] = deque(maxlen=_MAX_EVENTS)
        self._sequence = 0
        self._added = asyncio.Event()

    def add(self, kind: str, severity: str, instance: str, message: str) -> None:
        self._sequence += 1
        self._events.append(
            pb.ClusterEvent(
                sequence=self._sequence, time=time.time(), kind=kind, severity=severity, instance=instance, message=message
            )
        )
        self._added.set()
        self._added = asyncio.Event()

    def list_events(self, request: pb.ListEventsRequest) -> pb.ListEventsResponse:
        response = pb.ListEventsResponse()
        response.events.extend(take_page(list(reversed(self._events)), request, response))
        return response

    async def follow(self, after: int | None) -> AsyncGenerator[pb.ClusterEvent, None]:
        """Yield the events after a sequence number, or only new ones. A slow reader sees a gap in the numbers."""
        # A number from the future was issued before the router restarted.
        position = self._sequence if after is None else after if after <= self._sequence else 0
        while True:
            if position == self._sequence:
                await self._added.wait()
            event = self._events[max(position - self._sequence, -len(self._events))]
            position = event.sequence
            yield event
