"""Records which puts and deletes a sidecar may have missed, because the bounded logs dropped them or a crash lost them.

Pure (no I/O).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import zip_longest

from kvferry.kvstore.order.changes import ChangeLog
from kvferry.kvstore.order.stamps import SECOND, UNKNOWN_STAMP
from kvferry.kvstore.value_heads import Version

_LEASE = 3 * SECOND
_RENEWAL_MARGIN = 2 * SECOND
_MAX_IDLE = 10 * SECOND
_MAX_FOLLOWED_LOGS = 4096


def may_be_outdated(version: Version, last_put: int, last_delete: int) -> bool:
    """Return whether a stored value may have been replaced or deleted by a change that this sidecar has missed.

    ``last_put`` and ``last_delete`` are the timestamps of the latest missed put and delete. Missed puts do not invalidate
    immutable values, nor values that an earlier kvferry release stored: those may be immutable without being marked so, and an
    upgrade must not discard them.
    """
    if version.stamp < last_delete:
        return True
    return UNKNOWN_STAMP < version.stamp < last_put and not version.is_immutable


@dataclass(slots=True)
class DiskGaps:
    """Records which puts and deletes were never applied to a pool's disk files, whose values may therefore be stale.

    This happens if the bounded logs of puts and deletes overwrite entries while the files are not in use.

    Attributes:
        applied: The timestamp up to which the logged puts and deletes have been applied to the files.
        own: The timestamps of the last missed put and the last missed delete that this sidecar made.
        fleet: The timestamps of the last missed put and the last missed delete that any sidecar made.
    """

    applied: int = 0
    own: list[int] = field(default_factory=lambda: [0, 0])
    fleet: list[int] = field(default_factory=lambda: [0, 0])

    def update(self, logs: Sequence[ChangeLog]) -> None:
        for index, log in enumerate(logs):
            if log.own_horizon > self.applied:
                self.own[index] = log.own_horizon
            if log.fleet_horizon > self.applied:
                self.fleet[index] = log.fleet_horizon

    def merge(self, other: DiskGaps) -> None:
        self.applied = max(self.applied, other.applied)
        self.own = list(map(max, self.own, other.own))
        self.fleet = list(map(max, self.fleet, other.fleet))


class FollowedLogs:
    """How far a sidecar has received the puts and deletes that each other sidecar has made.

    Attributes:
        stamps: For the ID of a peer's logs, the timestamps up to which its puts and its deletes have arrived or are known to be
            lost.
    """

    def __init__(self) -> None:
        self.stamps: dict[int, tuple[int, ...]] = {}

    def get(self, log_id: int) -> tuple[int, ...]:
        return self.stamps.get(log_id, (0, 0))

    def advance(self, log_id: int, stamps: Sequence[int]) -> None:
        if not any(stamps):
            return
        if log_id not in self.stamps and len(self.stamps) >= _MAX_FOLLOWED_LOGS:
            del self.stamps[min(self.stamps, key=lambda each: max(self.stamps[each]))]
        self.stamps[log_id] = tuple(map(max, zip_longest(self.get(log_id), stamps[:2], fillvalue=0)))


@dataclass(slots=True)
class PutLease:
    """A period (lease) in which a sidecar may acknowledge clients' puts before their log records are synced to disk.

    The period's end is saved in advance. After a crash, any lost put is known to be older than the period's end.

    Attributes:
        end: The timestamp at which the latest such period (lease) ends.
        saved: The latest value of ``end`` that has been written to a disk.
        closed: The end of the latest lease whose puts are all on disk, so that a crash cannot lose them.
        last_put: The timestamp of the latest put that needed a lease.
        is_stuck: No disk could save the lease, so puts do not wait for it.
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
        """Record that a put has arrived, and return whether it may be acknowledged before its record is on disk."""
        self.last_put = stamp
        return self.saved > max(stamp, self.closed) or self.is_stuck

    def update(self, now: int, *, are_puts_saved: bool) -> None:
        """Renew or close the period (lease) in which puts are acknowledged before their log records are on disk.

        It is renewed while puts keep arriving, and closed once they have stopped and all their records are saved.
        """
        if now - self.last_put > _MAX_IDLE:
            if are_puts_saved:
                self.closed = max(self.closed, self.end)
        elif self.end - now < _RENEWAL_MARGIN or not self.is_open:
            self.end = max(now + _LEASE, self.closed + 1)

    def note_saved(self, end: int) -> None:
        self.saved = max(self.saved, end)
        self.is_stuck = False
