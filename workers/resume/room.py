"""Decides whether a scheduler admits a request that moves to it. Pure.

Only the scheduler sees the moves of all routers and API servers in one order. A request that it cannot run at once is better off
where it is, and one that barely fits would soon have others preempted.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable
from typing import NamedTuple

from kvferry.common.protocol.trails import MOVE_HEADROOM


class Occupancy(NamedTuple):
    """The state of one scheduler.

    Attributes:
        requests: The IDs of its running and waiting requests.
        max_requests: The size of its batch.
        num_free: The blocks or tokens of its KV cache that no request holds or waits for.
    """

    requests: Collection[Hashable]
    max_requests: float
    num_free: float


class Room:
    """Admits moving requests, and reserves room for each to grow. Later moves cannot use that room until the request ends."""

    def __init__(self) -> None:
        self._headroom: dict[Hashable, float] = {}

    def admit(self, request: Hashable, size: int, occupancy: Occupancy) -> bool:
        """Return whether a request that is not in ``occupancy`` may move here. ``size`` is in the unit of ``num_free``."""
        self._headroom = {each: room for each, room in self._headroom.items() if each in occupancy.requests}
        headroom = MOVE_HEADROOM * size
        fits = size + headroom + sum(self._headroom.values()) <= occupancy.num_free
        if occupancy.requests and (not fits or len(occupancy.requests) >= occupancy.max_requests):
            return False
        self._headroom[request] = headroom
        return True
