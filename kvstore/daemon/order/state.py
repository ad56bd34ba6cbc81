"""What a sidecar knows about the order of puts, deletes and erases. All its pools share it."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from itertools import count
from typing import TYPE_CHECKING

from kvferry.clock import Clock
from kvferry.keys import BlockKey
from kvferry.kvstore.order.changes import FROM_EARLIER_RUN, FROM_PEER, STAMP, ChangeLog, Rows
from kvferry.kvstore.order.floors import Floor, Floors, Scope
from kvferry.kvstore.order.messages import TierErasure
from kvferry.kvstore.order.stamps import UNKNOWN_STAMP, FleetClock

if TYPE_CHECKING:
    from kvferry.kvstore.daemon.order.exchange import Exchange
    from kvferry.kvstore.daemon.order.storage import Storage

_LOG_CAPACITY = 1 << 19  # A full log takes 24 MiB.


class Order:
    """The clock, floors and change logs of one sidecar. Event loop only.

    Attributes:
        puts: The latest puts in the fleet.
        deletes: The latest deletes, which include the first half of a replace. Puts cannot push them out of this log.
        version: Rises with every change.
        doubt: A peer may have missed deletes up to this stamp that the log has forgotten.
        erased_at: For a floor's scope, the monotonic time up to which blocks that entered memory are dead.
        on_floor: Called without arguments after the floors have changed.
        reporters: Each returns one tier's progress in erasing what a floor covers.
        storage: None in a pool without a sidecar, like ``exchange``.
    """

    def __init__(self, clock: Clock) -> None:
        self.clock = FleetClock(clock, time.time_ns())
        self.floors = Floors()
        self.puts = ChangeLog(_LOG_CAPACITY)
        self.deletes = ChangeLog(_LOG_CAPACITY)
        self.logs = (self.puts, self.deletes)
        self.version = 0
        self.doubt = 0
        self.erased_at: dict[Scope, float] = {}
        self.on_floor: list[Callable[[], None]] = []
        self.reporters: list[Callable[[Floor], TierErasure]] = []
        self.storage: Storage | None = None
        self.exchange: Exchange | None = None
        self.origins = count(FROM_EARLIER_RUN + 1)
        self._watchers: list[asyncio.Event] = []

    @property
    def is_empty(self) -> bool:
        """Whether the sidecar knows of no value and no erase."""
        return not self.floors and self.puts.end == self.deletes.end == 1

    def watch(self) -> asyncio.Event:
        """Return an event that is set after every change. The caller clears it."""
        event = asyncio.Event()
        self._watchers.append(event)
        return event

    def notify(self) -> None:
        self.version += 1
        for event in self._watchers:
            event.set()

    def find_change(self, head: BlockKey) -> int:
        """Return the stamp of a value's latest known put or delete, or 0."""
        return max(self.puts.find(head), self.deletes.find(head))

    def record(self, log: ChangeLog, head: BlockKey, stamp: int, origin: int) -> None:
        """Record a put or delete that a pool is about to acknowledge. ``stamp`` must be fresh from the clock."""
        log.append(head, stamp, origin)
        if self.storage is not None:
            self.storage.recent.add(head, stamp, is_delete=log is self.deletes)
        self.notify()

    def note_put(self, head: BlockKey, stamp: int) -> None:
        """Record the stamp of a peer's copy of a value."""
        if stamp > max(UNKNOWN_STAMP, self.find_change(head)):
            self.clock.observe(stamp)
            self.puts.append(head, stamp, FROM_PEER)
            self.notify()

    def merge(self, log: ChangeLog, rows: Rows, origin: int = FROM_PEER) -> None:
        """Add changes from a peer or a file."""
        if len(rows):
            self.clock.observe(int(rows[:, STAMP].max()))
            log.merge(rows, origin)
            self.notify()

    def learn(self, floor: Floor, lead: int = 0) -> None:
        """Apply a floor that may be new. ``lead`` is the nanoseconds by which this clock is ahead of the sender's."""
        self.clock.observe(floor.stamp)
        cutoff = self.clock.stamp()
        # Values carry their stamps. An unread file may show that the floor was applied long ago.
        if floor.scope.marker or (self.storage is not None and not self.storage.is_complete):
            cutoff = min(cutoff, floor.stamp + lead)
        self.add_floor(floor, cutoff)

    def add_floor(self, floor: Floor, cutoff: int) -> None:
        scope = floor.scope
        self.clock.observe(cutoff)
        before = self.floors.get_cutoff(scope)
        if not self.floors.add(floor, cutoff):
            return
        if self.floors.get_cutoff(scope) > before and (not scope.marker or cutoff > floor.stamp):
            self.erased_at[scope] = self.clock.to_monotonic(cutoff)
        for callback in self.on_floor:
            callback()
        self.notify()
