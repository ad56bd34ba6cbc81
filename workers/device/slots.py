"""Allocates the host buffers (slots) that stage KV transfers, without deadlock. A slot holds one block. Pure (no I/O).

A receiver occupies slots while it waits for a sender, which may itself be waiting for slots in its own pool. Three rules prevent
circular waits.

First, an allocation (lease) gets all its slots at once. One that has to wait covers at most a quarter of the pool, so longer
prompts are transferred in chunks.

Second, a quarter of the pool is reserved for sends. Prefetches, which copy KV to slots before a peer requests it, must leave
another quarter for receives. A rank that only prefills omits that second reserve. If it is asked to receive after all, it refuses
until that quarter is free.

Third, callers allocate only for work that can finish without more slots. A sender allocates once the receiver has room and the
kernels that compute the KV are queued. A receiver allocates only for blocks that need no further prefill step, and frees the
slots without waiting for other ranks or chunks.
"""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import dataclass
from enum import IntEnum, auto

MIN_SLOTS = 4


class Purpose(IntEnum):
    SEND = auto()
    RECEIVE = auto()
    PREFETCH = auto()
    """The staging slots hold KV that was copied from the GPU before a peer requested it. They may be held indefinitely."""


@dataclass(slots=True, eq=False)
class Lease:
    """A reservation of ``num_slots`` slots of staging memory, each of which holds one KV block.

    ``slots`` lists the assigned slots. It is empty while the reservation waits for free ones, and after its release.
    """

    purpose: Purpose
    num_slots: int
    slots: tuple[int, ...] = ()


class SlotTable:
    """Allocates the slots of a host staging pool to KV transfers, in arrival order. Each slot holds one block.

    To prevent deadlock, a quarter of the pool is reserved for sends. A send may therefore overtake a receive that is waiting for
    room in the rest of the pool.

    Attributes:
        expects_receives: Whether another quarter is reserved for receives. If this is False, call :meth:`reserve_for_receives`
            before requesting slots for a receive.

    Raises:
        ValueError: The pool has fewer than :data:`MIN_SLOTS` slots.
    """

    def __init__(self, num_slots: int) -> None:
        if num_slots < MIN_SLOTS:
            raise ValueError(f"a staging pool needs at least {MIN_SLOTS} slots, got {num_slots}")
        self.num_slots = num_slots
        self.max_lease = num_slots // MIN_SLOTS
        self.expects_receives = True
        self._free = list(range(num_slots))  # Kept sorted, so that the staging slots of one allocation tend to be contiguous.
        self._num_used = dict.fromkeys(Purpose, 0)
        self._waiting: dict[Lease, None] = {}

    @property
    def num_free(self) -> int:
        return len(self._free)

    def reserve_for_receives(self) -> bool:
        """Reserve a quarter of the host staging pool for incoming KV, and return whether that space is available yet.

        It may still hold outgoing KV that was copied to the host before a peer requested it.
        """
        self.expects_receives = True
        return self._num_used[Purpose.PREFETCH] <= self.num_slots - 2 * self.max_lease

    def count_receivable(self) -> int:
        """Return the largest number of staging slots that an incoming transfer could get now without waiting."""
        quota = self.num_slots - self.max_lease - self._num_used[Purpose.PREFETCH] - self._num_used[Purpose.RECEIVE]
        return 0 if self._waiting else min(quota, len(self._free))

    def request(self, purpose: Purpose, num_slots: int) -> Lease:
        """Request ``num_slots`` slots of the host staging pool, and return the reservation (lease).

        If the slots are not available now, the lease stays empty until other leases release theirs. A lease for prefetching does
        not wait, and stays empty for good.

        Raises:
            ValueError: ``num_slots`` is not between 1 and ``max_lease``. A lease for receiving may be larger if it need not wait.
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
        """End ``lease``, a request for staging slots: free its slots, or cancel it if it is still waiting for them.

        Return the waiting requests that get their slots as a result.
        """
        self._waiting.pop(lease, None)
        self._num_used[lease.purpose] -= len(lease.slots)
        if lease.slots:
            # Sort only the free slots that lie between those of the lease. There are usually none.
            between = slice(bisect_left(self._free, lease.slots[0]), bisect_left(self._free, lease.slots[-1]))
            self._free[between] = sorted((*self._free[between], *lease.slots))
        lease.slots = ()
        return self._grant() if self._waiting else []

    def _grant(self) -> list[Lease]:
        granted = []
        is_over_quota = False
        for lease in self._waiting:
            if lease.purpose is not Purpose.SEND and (is_over_quota := is_over_quota or not self._fits_quota(lease)):
                continue
            # If too few staging slots are free, this request for slots and all later ones wait. That cannot deadlock: the quota
            # on receives and prefetches ensures that the missing slots are held by sends, which finish without needing more
            # slots.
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
