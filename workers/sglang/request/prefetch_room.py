"""Decides whether HiCache's host pool has room for a waiting request's prefix until that request is admitted. Pure.

The host pool has a copy of all that the device caches, and cannot evict a page before the device has. What is left is shared by
the prefixes of all waiting requests, and nothing protects one that has been loaded from those that are loaded after it.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class PrefetchRoom:
    """The state of a scheduler's caches, in tokens.

    Attributes:
        num_locked: The device's pages that running requests use.
        num_evictable: The device's other cached pages.
        will_unlock: Waiting is the only way in which locked pages become free, and they will.
    """

    host_tokens: int
    device_tokens: int
    num_locked: int
    num_evictable: int
    will_unlock: bool

    def fits(self, num_ahead: int, num_tokens: int) -> bool:
        """Return whether a request may load ``num_tokens``, if those before it in the queue need ``num_ahead``.

        The first request waits only if the device could not admit it either.
        """
        num_needed = num_ahead + num_tokens
        has_room = self.num_locked + num_needed <= self._capacity
        if not num_ahead:
            return has_room or not self.will_unlock
        return has_room and num_needed <= self.host_tokens // 2  # SGLang leaves the other half to writes.

    def count_evictions(self, num_needed: int) -> int:
        """Return the tokens that the device must evict for the host pool to hold ``num_needed`` more.

        Admitting the requests would evict at least as many.
        """
        return min(self.count_excess(num_needed), self.num_evictable)

    def count_excess(self, num_needed: int) -> int:
        """Return the tokens by which ``num_needed`` and the copy of the device's cache exceed the host pool."""
        return max(0, self.num_locked + self.num_evictable + num_needed - self._capacity)

    @property
    def _capacity(self) -> int:
        # A host pool that is smaller than the device's must not shrink the batch or the device's cache.
        return max(self.host_tokens, self.device_tokens)
