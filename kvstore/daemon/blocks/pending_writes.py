"""Tracks the blocks that are reserved for a write but not sealed yet, so that peers find them without delay.

A conversation's next turn can reach a peer while the last response's KV is still being copied into the store. So once the KV of
a write has been computed, its keys go to the directory, and a peer that asks for them waits briefly for the copy.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from kvferry.common.waiting import move_on_after, wait_until
from kvferry.keys import BlockKey
from kvferry.types import OwnerId

# A write takes a few engine steps. A reader gives its peer 0.5 s to respond, and then avoids it for a while.
_MAX_WAIT_SECONDS = 0.25


@dataclass(frozen=True, slots=True, eq=False)
class Write:
    """The reservation of ``keys``, of which the first ``num_cached`` were stored already."""

    keys: Sequence[BlockKey]
    num_cached: int


class PendingWrites:
    """The unfinished writes of one pool, by their owners. Event loop only.

    Args:
        count_prefix: Returns how many leading keys are in the pool's memory.

    Attributes:
        changed: Is set when there is news for the directory.
        overdue: Is set when a request has ended before its prompt was reported. Its next turn could not find this pool.
    """

    def __init__(self, count_prefix: Callable[[Sequence[BlockKey]], int]) -> None:
        self.changed = asyncio.Event()
        self.overdue = asyncio.Event()
        self._count_prefix = count_prefix
        # Prompts that may still be in the engine's queue or prefill. That can take seconds, so peers do not wait for them.
        self._computing: dict[OwnerId, Write] = {}
        self._copying: dict[OwnerId, Write] = {}
        self._unreported: set[OwnerId] = set()  # The owners of those prompts that have sealed blocks since the last report.
        self._progress = asyncio.Event()

    def begin(self, owner: OwnerId, keys: Sequence[BlockKey], num_cached: int, *, is_computed: bool) -> None:
        """Record a reservation. ``is_computed`` says that the KV exists, and only has to be copied."""
        if num_cached < len(keys):
            writes = self._copying if is_computed else self._computing
            writes[owner] = Write(keys, num_cached)
            if is_computed:
                self.changed.set()

    def note_computed(self, owner: OwnerId) -> None:
        """Record that the request ``owner`` has ended, so that the KV of its prompt only has to be copied."""
        if (write := self._computing.pop(owner, None)) is not None:
            self._copying[owner] = write
            self.changed.set()
            self.overdue.set()

    def note_sealed(self, owner: OwnerId | None = None) -> None:
        """Record that a worker or client has added blocks to the cache."""
        if owner is not None and owner in self._computing:
            self._unreported.add(owner)
        self._notify()

    def begin_report(self) -> None:
        self.changed.clear()
        self.overdue.clear()
        self._unreported.clear()

    def end(self, owner: OwnerId) -> None:
        """Forget the write of an owner that releases its blocks, whether or not it has sealed them."""
        self._computing.pop(owner, None)
        if owner in self._unreported:
            self.overdue.set()
        if self._copying.pop(owner, None) is not None:
            self._notify()

    def worker_left(self) -> None:
        self._computing.clear()
        self._copying.clear()
        self._notify()

    def list_copying(self) -> list[Write]:
        """Return the writes whose KV has been computed, oldest first."""
        return list(self._copying.values())

    def is_coming(self, keys: Sequence[BlockKey]) -> bool:
        """Return whether the first of ``keys`` that is not in memory is being copied there."""
        if not self._copying:
            return False
        num_stored = self._count_prefix(keys)
        if num_stored == len(keys):
            return False
        return any(keys[num_stored] in write.keys[write.num_cached :] for write in self._copying.values())

    async def wait_for(self, keys: Sequence[BlockKey]) -> None:
        """Wait briefly while the stored prefix of ``keys`` is about to grow."""
        if self.is_coming(keys):
            async with move_on_after(_MAX_WAIT_SECONDS):
                await wait_until(lambda: not self.is_coming(keys), self._progress)

    def _notify(self) -> None:
        self.changed.set()
        self._progress.set()
