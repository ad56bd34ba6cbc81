"""Leases the slots of a staging pool without deadlock. A slot holds one block. Pure (no I/O).

A receiver holds slots while it waits for a sender, which may need slots in another pool. Three rules keep such waits acyclic:

- A lease is granted whole. One that has to wait covers at most a quarter of the pool, so longer prompts move in segments.
- A prefetch copies KV to slots before a peer requests it. Receives and prefetches together leave a quarter to sends, and
  prefetches leave another quarter to receives. A rank that only prefills keeps no quarter for receives. If it is asked to receive
  after all, it refuses until prefetches have freed that quarter.
- Callers take a send lease only when the receiver has room and the kernels that compute the KV are queued, so the send ends
  without another lease. They take a receive lease only for blocks that every sender can supply without another prefill step, and
  end it without waiting for other ranks or segments.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto

__all__ = ["MIN_SLOTS", "Lease", "Purpose", "SlotTable"]

MIN_SLOTS = 4


class Purpose(Enum):
    SEND = auto()
    RECEIVE = auto()
    PREFETCH = auto()
    """The slots hold blocks that were copied to the host before a peer requested them. Such a lease may last indefinitely."""


@dataclass(slots=True, eq=False)
class Lease:
    """A claim on ``num_slots`` slots. ``slots`` is empty before it is granted and after it is released."""

    purpose: Purpose
    num_slots: int
    slots: tuple[int, ...] = ()


class SlotTable:
    """Leases the slots of a host staging pool in arrival order.

    Receives and prefetches may use only part of the pool. A send overtakes those that wait because they have reached that limit.

    Attributes:
        expects_receives: Whether slots are kept free for receives. If this is cleared, call :meth:`reserve_for_receives` before
            requesting a receive lease.

    Raises:
        ValueError: The pool has fewer than :data:`MIN_SLOTS` slots.
    """

    def __init__(self, num_slots: int) -> None:
        if num_slots < MIN_SLOTS:
            raise ValueError(f"a staging pool needs at least {MIN_SLOTS} slots, got {num_slots}")
        self.num_slots = num_slots
        self.max_lease = num_slots // MIN_SLOTS
        self.expects_receives = True
        self._free = list(range(num_slots))  # Free slots are kept sorted, so that leases tend to be contiguous.
        self._num_used = dict.fromkeys(Purpose, 0)
        self._waiting: dict[Lease, None] = {}

    @property
    def num_free(self) -> int:
        return len(self._free)

    def reserve_for_receives(self) -> bool:
        """Reserve a quarter of the staging pool for receives. Return False while prefetched KV still occupies some of it."""
        self.expects_receives = True
        return self._num_used[Purpose.PREFETCH] <= self.num_slots - 2 * self.max_lease

    def count_receivable(self) -> int:
        """Return the largest number of staging slots that an incoming transfer could get now without waiting."""
        quota = self.num_slots - self.max_lease - self._num_used[Purpose.PREFETCH] - self._num_used[Purpose.RECEIVE]
        return 0 if self._waiting else min(quota, len(self._free))

    def request(self, purpose: Purpose, num_slots: int) -> Lease:
        """Return a lease that gets its slots now or in a later :meth:`release`. A PREFETCH lease gets them now or not at all.

        Raises:
            ValueError: ``num_slots`` is not between 1 and ``max_lease``. A receive may be larger if it can be granted at once.
        """
        if not 0 < num_slots <= max(self.max_lease, self.count_receivable() if purpose is Purpose.RECEIVE else 0):
            raise ValueError(f"a lease must have 1 to {self.max_lease} slots, got {num_slots}")
        lease = Lease(purpose, num_slots)
        self._waiting[lease] = None
        self._grant()
        if purpose is Purpose.PREFETCH:
            self._waiting.pop(lease, None)
        return lease

    def release(self, lease: Lease) -> list[Lease]:
        """Free a lease's staging slots, or cancel it if it is still waiting. Return the waiting leases that now get slots."""
        self._waiting.pop(lease, None)
        self._num_used[lease.purpose] -= len(lease.slots)
        self._free += lease.slots
        self._free.sort()
        lease.slots = ()
        return self._grant()

    def _grant(self) -> list[Lease]:
        granted = []
        is_over_quota = False
        for lease in self._waiting:
            if lease.purpose is not Purpose.SEND and (is_over_quota := is_over_quota or not self._fits_quota(lease)):
                continue
            # Too few free slots make this lease and all later ones wait, which cannot deadlock. The quota check above ensures
            # that the missing slots are held by outgoing transfers, and those finish without needing more slots.
            if lease.num_slots > len(self._free):
                break
            lease.slots = tuple(self._free[: lease.num_slots])
            del self._free[: lease.num_slots]
            self._num_used[lease.purpose] += lease.num_slots
            granted.append(lease)
        for lease in granted:
            del self._waiting[lease]
        return granted

    def _fits_quota(self, lease: Lease) -> bool:
        num_receiving = self._num_used[Purpose.RECEIVE]
        if lease.purpose is Purpose.PREFETCH and self.expects_receives:
            num_receiving = max(num_receiving, self.max_lease)
        return self._num_used[Purpose.PREFETCH] + num_receiving + lease.num_slots <= self.num_slots - self.max_lease
