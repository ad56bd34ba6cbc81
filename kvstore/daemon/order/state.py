"""Tracks when data was stored, deleted or erased in bulk, so that a sidecar can recognize stale copies.

All pools of the sidecar share this state.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from itertools import count
from pathlib import Path
from typing import Protocol

from kvferry.clock import Clock
from kvferry.common import logs
from kvferry.keys import BlockKey
from kvferry.kvstore.order.changes import FROM_EARLIER_RUN, FROM_PEER, STAMP, ChangeLog, Rows, find_latest
from kvferry.kvstore.order.files import RecentChanges
from kvferry.kvstore.order.floors import Floor, Floors, Scope
from kvferry.kvstore.order.gaps import DiskGaps, FollowedLogs, PutLease
from kvferry.kvstore.order.loans import Loans
from kvferry.kvstore.order.messages import TierErasure
from kvferry.kvstore.order.stamps import SECOND, UNKNOWN_STAMP, FleetClock
from kvferry.kvstore.order.watermarks import Watermark, Watermarks

audit = logging.getLogger("kvferry.audit")

_LOG_CAPACITY = 1 << 19  # The number of entries in the log of puts, and in that of deletes. A full log takes 24 MiB.
_MAX_DISK_FORMATS = 1024
_WATERMARKS_PER_LOG = 8


class OrderStorage(Protocol):
    """The interface for saving the record of puts, deletes and erases across restarts. ``storage.Storage`` implements it."""

    started_at: float
    recent: RecentChanges

    @property
    def is_complete(self) -> bool: ...
    @property
    def may_have_to_save(self) -> bool: ...
    async def wait_until_loaded(self) -> None: ...
    async def reopen(self, directories: Sequence[Path], tier_bytes: int) -> None: ...
    def describe_failure(self, directories: Sequence[Path]) -> str: ...
    def hurry(self) -> None: ...
    async def save(self) -> str: ...
    async def save_deletes(self) -> str: ...


class Order:
    """One sidecar's record of the fleet's puts, deletes and erases, which decides what data is stale. Event loop only.

    Clients put and delete single values. These operations are logged in ring buffers, with timestamps from a clock that all
    sidecars keep in step. An erase invalidates all older data in a scope, such as a tenant or a model.

    Attributes:
        puts: The log of the latest puts in the fleet.
        deletes: The log of the latest deletes, including that of the old version when a value is replaced. It is separate so that
            frequent puts cannot overwrite them.
        late: The log of peers' puts and deletes that are older than what the two main logs still cover. It is not saved.
        recovered: A second copy of the fleet's current puts that are in ``late`` because of ``lost_until``. They can fill that
            log, where older changes would displace them before a disk has applied them. It is neither saved nor sent.
        log_id: The ID by which peers recognize these logs across restarts. It is the time of the first insertion, or 0 before
            that.
        watermarks: How far each sidecar's changes have been passed on to this one.
        loans: The values that other sidecars have just copied from this one.
        version: A counter that rises whenever this state changes.
        last_recorded: The timestamp of the latest put or delete that this process has made.
        lost_until: The timestamp up to which a crash may have lost the records of this sidecar's puts.
        upgraded_at: The timestamp of the last save by 0.7 or earlier, if this process has loaded one.
        disk_gaps: For each set of disk files, the latest log entries that were overwritten before the values that they outdate
            were removed from those files. Older values in those files may be stale.
        erased_at: For each erased scope, the local monotonic time at which the erase took effect. Blocks that were copied from
            another tier or a peer until then count as erased.
        issued_by: For each erased scope, an upper bound on the local monotonic time at which the erase was issued.
        on_floor: Callbacks that run after an erase has been recorded.
        reporters: One callback for each storage tier, which returns that tier's progress with a given erase.
        storage: Saves this state to files. It is None outside a sidecar.
    """

    def __init__(self, clock: Clock) -> None:
        self.clock = FleetClock(clock, time.time_ns())
        self.floors = Floors()
        self.puts = ChangeLog(_LOG_CAPACITY)
        self.deletes = ChangeLog(_LOG_CAPACITY)
        self.logs = (self.puts, self.deletes)
        self.version = 0
        self.late = ChangeLog(_LOG_CAPACITY)
        self.recovered = ChangeLog(_LOG_CAPACITY)
        self.log_id = 0
        self.followed = FollowedLogs()
        self.watermarks = Watermarks()
        self.loans = Loans(clock.now)
        self.lease = PutLease()
        self.last_recorded = 0
        self.lost_until = 0
        self.upgraded_at = 0
        self.disk_gaps: dict[str, DiskGaps] = {}
        self.issued_by: dict[Scope, float] = {}
        self.erased_at: dict[Scope, float] = {}
        self.on_floor: list[Callable[[], None]] = []
        self.reporters: list[Callable[[Floor], TierErasure]] = []
        self.storage: OrderStorage | None = None
        self.origins = count(FROM_EARLIER_RUN + 1)
        self._watchers: list[asyncio.Event] = []
        self._watermark_reasons: tuple[int, ...] = ()
        self._now = clock.now

    @property
    def is_empty(self) -> bool:
        """Whether the sidecar knows of no put or delete by a client, and of no operator's request to erase data."""
        return not self.floors and self.puts.end == self.deletes.end == self.late.end == 1

    def watch(self) -> asyncio.Event:
        """Return a new event that is set whenever the sidecar's record of stored and deleted data changes.

        The caller must clear the event.
        """
        event = asyncio.Event()
        self._watchers.append(event)
        return event

    def notify(self) -> None:
        self.version += 1
        for event in self._watchers:
            event.set()

    def find_change(self, head: BlockKey) -> int:
        """Return the timestamp of a value's latest known put or delete, or 0."""
        latest = max(self.puts.find(head), self.deletes.find(head))
        return max(latest, self.late.find(head), self.recovered.find(head)) if self.late.end > 1 else latest

    def find_changes(self, heads: Sequence[BlockKey]) -> list[int]:
        """Return the result of :meth:`find_change` for each head."""
        return find_latest(self.list_used_logs(), heads)

    def list_used_logs(self) -> list[ChangeLog]:
        return [log for log in (self.puts, self.deletes, self.late, self.recovered) if log.end > 1]

    def ensure_disk_gaps(self, name: str) -> DiskGaps:
        """Return the tracker of the client puts and deletes that a disk cache has missed, and create it if needed.

        A cache that has missed any may hold stale data. ``name`` identifies the cache: one pool's files for one model and layout.

        A cache without a saved tracker holds no data from logged puts, so its new tracker starts as up to date. While the saved
        trackers are still being loaded, however, a new one assumes that the cache has missed everything.
        """
        if name not in self.disk_gaps:
            while len(self.disk_gaps) >= _MAX_DISK_FORMATS:
                del self.disk_gaps[min(self.disk_gaps, key=lambda each: self.disk_gaps[each].applied)]
            is_new = self.storage is None or self.storage.is_complete
            self.disk_gaps[name] = DiskGaps(self.clock.stamp() if is_new else 0)
        return self.disk_gaps[name]

    def record(self, log: ChangeLog, changes: Sequence[tuple[BlockKey, int]], origin: int) -> None:
        """Log a client's puts or deletes before the pool acknowledges them. Each has a head and a new stamp from ``clock``."""
        if not changes:
            return
        for head, stamp in changes:
            log.append(head, stamp, origin)
            self.log_id = self.log_id or stamp
            self.last_recorded = stamp
        if self.storage is not None:
            self.storage.recent.add(changes, is_delete=log is self.deletes)
        self.notify()

    def note_put(self, head: BlockKey, stamp: int) -> None:
        """Record when a key-value entry copied from a peer was first written, so that older local versions count as stale.

        ``head`` is the key of the entry's first block, and ``stamp`` is the time of that put. Nothing is recorded if a put or
        delete of the entry with the same or a later timestamp is already known.
        """
        self.note_change(self.puts, head, stamp)

    def note_change(self, log: ChangeLog, head: BlockKey, stamp: int) -> None:
        """Record a peer's put or delete that has arrived ahead of its turn, and so says nothing about that peer's others."""
        if stamp > max(UNKNOWN_STAMP, self.find_change(head)):
            self.clock.observe(stamp)
            if stamp <= self._get_late_limit(log):
                log = self.late
            log.append(head, stamp, FROM_PEER)
            self.log_id = self.log_id or self.clock.stamp()
            self.notify()

    def note_horizons(self, log_id: int, horizons: Sequence[int], own_horizons: Sequence[int]) -> None:
        """Detect from a peer's message whether this sidecar has permanently missed puts or deletes, and record that.

        Sidecars exchange their clients' puts and deletes to invalidate stale copies. They keep them in fixed-size logs, so an
        entry can be overwritten before it reaches this sidecar. Call this before adding the message's entries to the local logs.

        Args:
            log_id: Identifies the peer's logs.
            horizons: The timestamps of the newest put and the newest delete that any sidecar's logs have overwritten.
            own_horizons: The same two timestamps, for only the puts and deletes that originated at the peer.
        """
        for log, horizon in zip(self.logs, horizons, strict=False):
            if horizon > max(log.received, log.fleet_horizon):
                self._note_missed(log, horizon)
            log.fleet_horizon = max(log.fleet_horizon, horizon)
        self._note_lost(log_id, own_horizons)
        self.followed.advance(log_id, own_horizons)

    def note_watermark(self, log_id: int, mark: Watermark) -> None:
        """Record how far another sidecar's changes have been passed on to this one, and whether any were lost on the way."""
        version = self.watermarks.version
        lost = self.watermarks.merge(log_id, mark)
        # One with this sidecar's own ID is from before its restart, or from a sidecar that has loaded the same files.
        if log_id != self.log_id:
            self._note_lost(log_id, lost)
        if self.watermarks.version != version:
            self.followed.advance(log_id, (mark.until, mark.until))
            self.notify()

    def renew_watermark(self) -> None:
        """Issue a new watermark for this sidecar's own changes, if one is due.

        One is also due without a change, whenever a log has advanced by a part of its capacity. A peer could otherwise not tell
        whether this sidecar made changes in the time that the logs have forgotten.
        """
        last_put, last_delete = (max(log.own_latest, log.own_horizon) for log in self.logs)
        turnover = [_WATERMARKS_PER_LOG * (log.end - 1) // log.capacity for log in self.logs]
        reasons = (last_put, last_delete, *turnover)
        if self.log_id and any(reasons) and reasons != self._watermark_reasons:
            self._watermark_reasons = reasons
            mark = Watermark(self.clock.stamp(), last_put, last_delete, self.puts.own_horizon, self.deletes.own_horizon)
            self.watermarks.replace(self.log_id, mark)

    def receive(self, log_id: int, log: ChangeLog, rows: Rows) -> None:
        """Add the puts or the deletes that the peer with the log ``log_id`` reports to ``log``.

        The logs have a fixed size. Very old entries, such as those of a peer that was long unreachable, go to a separate log
        (``self.late``), so that they do not displace newer ones.
        """
        is_late = rows[:, STAMP] <= self._get_late_limit(log)
        self._merge_late(rows[is_late])
        self.merge(log, rows[~is_late])
        latest = int(rows[:, STAMP].max(initial=0))
        self.followed.advance(log_id, (latest, 0) if log is self.puts else (0, latest))

    def receive_late(self, rows: Rows) -> int:
        """Add the changes that have reached a peer late. Return the highest stamp among those that are refused, or 0.

        What the log of late changes may have had and forgotten is refused, because it could otherwise circle for ever.
        """
        for log in (*self.logs, self.late):
            rows = log.select_news(rows)
        is_refused = rows[:, STAMP] <= self.late.horizon
        self._merge_late(rows[~is_refused])
        return int(rows[is_refused, STAMP].max(initial=0))

    def merge(self, log: ChangeLog, rows: Rows, origin: int = FROM_PEER) -> None:
        """Add records of clients' puts or deletes (``rows``) to ``log``.

        The sidecar's clock advances past their timestamps, so that later operations are ordered after them.
        """
        if len(rows):
            latest = int(rows[:, STAMP].max())
            self.clock.observe(latest)
            if origin == FROM_PEER:
                log.received = max(log.received, latest)
            end = log.end
            log.merge(rows, origin)
            self.log_id = self.log_id or self.clock.stamp()
            if log.end != end:
                self.notify()

    def measure_age(self, floor: Floor) -> int:
        """Return a lower bound on the age, in nanoseconds, of ``floor``, a recorded request to erase cached data.

        The result does not depend on any host's wall clock.
        """
        return int((self._now() - self.issued_by[floor.scope]) * SECOND)

    def learn(self, floor: Floor, lead: int = 0, age: int = 0, *, source: str = "") -> None:
        """Apply an erase that another sidecar has issued, so that this sidecar stops serving the erased data too.

        Args:
            floor: The erase's scope, such as a tenant, and its timestamp.
            lead: How far the local clock is ahead of the sender's, in nanoseconds.
            age: How long ago the erase was issued, in nanoseconds.
            source: The peer or bucket that reports the erase, for the audit log.
        """
        self.clock.observe(floor.stamp)
        cutoff = self.clock.stamp()
        # An erase is a bulk deletion, and invalidates the data that this sidecar stored before ``cutoff``. That is normally now,
        # because even a block stored after the erase was issued may be a copy of erased data. Two cases use the time of issue
        # instead. A client's remove_all deletes only key-value entries, whose copies keep their original timestamps. And a
        # sidecar that has not read all its saved state yet may have applied this erase before it restarted, so a cutoff of now
        # would discard all valid data stored since.
        if floor.scope.marker or (self.storage is not None and not self.storage.is_complete):
            cutoff = min(cutoff, floor.stamp + lead)
        version = self.floors.version
        self.add_floor(floor, cutoff, age)
        if self.floors.version != version:
            audit.info("%s", logs.shown(did="learn_erase", scope=floor.scope.describe(), stamp=floor.stamp, by=source))

    def add_floor(self, floor: Floor, cutoff: int, age: int = 0) -> None:
        scope = floor.scope
        self.clock.observe(cutoff)
        before = self.floors.get_cutoff(scope)
        if not self.floors.add(floor, cutoff):
            return
        issued_by = self._now() - age / SECOND
        self.issued_by[scope] = max(issued_by, self.issued_by.get(scope, issued_by))
        if self.floors.get_cutoff(scope) > before and (not scope.marker or cutoff > floor.stamp):
            self.erased_at[scope] = self.clock.to_monotonic(cutoff)
        for callback in self.on_floor:
            callback()
        self.notify()

    def _note_lost(self, log_id: int, stamps: Sequence[int]) -> None:
        """Handle the news that one author's puts and deletes up to these two stamps can no longer be sent.

        If they have not arrived before, they are missed. That happens when both sides of a network partition keep writing.
        """
        if not any(stamps):
            return
        first_stamp = self.log_id if self.storage is None or self.storage.is_complete else 0
        for log, stamp, followed in zip(self.logs, stamps, self.followed.get(log_id), strict=False):
            if stamp > max(followed, first_stamp):
                self._note_missed(log, stamp)

    def _note_missed(self, log: ChangeLog, stamp: int) -> None:
        is_complete = self.storage is None or self.storage.is_complete
        has_stamped_values = self.puts.end > 1 or self.lost_until or not is_complete
        log.missed = max(log.missed, stamp if has_stamped_values else min(stamp, UNKNOWN_STAMP + 1))

    def _merge_late(self, rows: Rows) -> None:
        self.merge(self.late, rows)
        stamps = rows[:, STAMP]
        is_current = stamps > max(self.puts.horizon, self.puts.fleet_horizon)
        self.merge(self.recovered, rows[is_current & (stamps <= self.lost_until)])

    def _get_late_limit(self, log: ChangeLog) -> int:
        return max(log.horizon, log.fleet_horizon, self.lost_until if log is self.puts else 0)
