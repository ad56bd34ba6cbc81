"""Records which puts and deletes a sidecar may have missed, because the bounded logs dropped them or a crash lost them.

Pure (no I/O).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import zip_longest

from kvferry.keys import BlockKey
from kvferry.kvstore.order.changes import FROM_PEER, ChangeLog
from kvferry.kvstore.order.stamps import MAX_STAMP, SECOND, UNKNOWN_STAMP
from kvferry.kvstore.value_heads import Version

_LEASE = 3 * SECOND
_RENEWAL_MARGIN = 2 * SECOND
_MAX_IDLE = 10 * SECOND
_MAX_VOUCHED = 1 << 19
MAX_FOLLOWED_LOGS = 4096


def may_be_outdated(version: Version, last_put: int, last_delete: int) -> bool:
    """Return whether a client's stored byte string (a value) may be stale, because this sidecar missed puts or deletes.

    ``last_put`` and ``last_delete`` are the timestamps of the latest missed ones. A missed put cannot replace an immutable value.
    Values from earlier kvferry releases count as immutable: they may be so without being marked, and an upgrade must not discard
    them.
    """
    if version.stamp < last_delete:
        return True
    return UNKNOWN_STAMP < version.stamp < last_put and not version.is_immutable


@dataclass(slots=True)
class DiskGaps:
    """Records that a pool's disk files have missed some of the clients' puts and deletes, and so may hold stale data.

    Puts and deletes are kept in fixed-size logs. The files miss those entries that are overwritten while the files are not in
    use.

    Attributes:
        applied: The timestamp up to which the logs have been applied to the files.
        own: The timestamps [last missed put, last missed delete], among the operations made through this sidecar. They are
            MAX_STAMP from :func:`note_block_size` until the files are opened again.
        fleet: The same two timestamps, among the operations made through any sidecar.
    """

    applied: int = 0
    own: list[int] = field(default_factory=lambda: [0, 0])
    fleet: list[int] = field(default_factory=lambda: [0, 0])

    @property
    def misses_all(self) -> bool:
        return MAX_STAMP in self.own

    def update(self, logs: Sequence[ChangeLog]) -> None:
        for index, log in enumerate(logs):
            if self.own[index] == MAX_STAMP:
                self.own[index] = max(log.own_latest, log.own_horizon)
            if log.own_horizon > self.applied:
                self.own[index] = max(self.own[index], log.own_horizon)
            if log.fleet_horizon > self.applied:
                self.fleet[index] = log.fleet_horizon

    def merge(self, other: DiskGaps) -> None:
        self.applied = max(self.applied, other.applied)
        self.own = list(map(max, self.own, other.own))
        self.fleet = list(map(max, self.fleet, other.fleet))


def note_block_size(disk_gaps: Mapping[str, DiskGaps], opened: str) -> None:
    """Record that a directory's other files miss all changes from now on, because a pool of values has opened ``opened`` there.

    Files are named ``DIRECTORY:FORMAT``. A value has another key with each block size, and only its header links those keys. So a
    sweep cannot find the value that a change with another block size has replaced.
    """
    directory = opened.rpartition(":")[0]
    for name, gaps in disk_gaps.items():
        if name != opened and name.rpartition(":")[0] == directory:
            gaps.own = [MAX_STAMP, MAX_STAMP]


class VouchedCopies:
    """The values that peers have sent since a pool last missed changes. A peer sends none that it doubts itself.

    ``missed`` has the stamps of the latest put and the latest delete that the pool has missed.
    """

    def __init__(self) -> None:
        self._missed = 0, 0
        self._log: ChangeLog | None = None

    def add(self, head: BlockKey, stamp: int, missed: tuple[int, int]) -> None:
        if self._log is None or missed != self._missed:
            self._log = ChangeLog(_MAX_VOUCHED)
            self._missed = missed
        self._log.append(head, max(stamp, UNKNOWN_STAMP), FROM_PEER)

    def has(self, head: BlockKey, stamp: int, missed: tuple[int, int]) -> bool:
        return self._log is not None and missed == self._missed and self._log.find(head) == max(stamp, UNKNOWN_STAMP)


class FollowedLogs:
    """Tracks how far this sidecar has replicated each peer sidecar's logs of puts and deletes.

    Attributes:
        stamps: Maps a peer's log ID to two timestamps, one for puts and one for deletes. Every entry up to that time has been
            received or is known to be lost.
    """

    def __init__(self) -> None:
        self.stamps: dict[int, tuple[int, ...]] = {}

    def get(self, log_id: int) -> tuple[int, ...]:
        return self.stamps.get(log_id, (0, 0))

    def advance(self, log_id: int, stamps: Sequence[int]) -> None:
        if not any(stamps):
            return
        if log_id not in self.stamps and len(self.stamps) >= MAX_FOLLOWED_LOGS:
            by_age = sorted(self.stamps, key=lambda each: max(self.stamps[each]))
            for oldest in by_age[: len(by_age) // 4]:
                del self.stamps[oldest]
        self.stamps[log_id] = tuple(map(max, zip_longest(self.get(log_id), stamps[:2], fillvalue=0)))


@dataclass(slots=True)
class PutLease:
    """A period (lease) in which a sidecar may acknowledge clients' puts before their log records are synced to disk.

    The lease's end is saved in advance, so that after a crash, any lost put is known to be older than that timestamp.

    Attributes:
        end: The timestamp at which the latest lease ends.
        saved: The latest value of ``end`` that has been written to a disk.
        closed: The end of the latest lease whose puts are all on disk, so that a crash cannot lose them.
        last_put: The timestamp of the latest put that needed a lease.
        is_stuck: Whether saving the lease has failed on all disks. Puts are then acknowledged without a saved lease.
    """

    end: int = 0
    saved: int = 0
    closed: int = 0
    last_put: int = 0
    is_stuck: bool = False

    @property
    def is_open(self) -> bool:
        return self.end > self.closed

    def admit(self, stamp: int) -> bool:
        """Note a client's put at time ``stamp``, and return whether it may be acknowledged before it is logged to disk."""
        self.last_put = stamp
        return self.saved > max(stamp, self.closed) or self.is_stuck

    def update(self, now: int, *, are_puts_saved: bool) -> None:
        """Extend or end the period in which the sidecar may acknowledge clients' puts before it has logged them on disk.

        The period is extended while puts keep arriving. It ends once they have stopped and all are logged.
        """
        if now - self.last_put > _MAX_IDLE:
            if are_puts_saved:
                self.closed = max(self.closed, self.end)
        elif self.end - now < _RENEWAL_MARGIN or not self.is_open:
            self.end = max(now + _LEASE, self.closed + 1)

    def note_saved(self, end: int) -> None:
        self.saved = max(self.saved, end)
        self.is_stuck = False
