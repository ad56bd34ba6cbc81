"""The upload queue that earlier releases exported. Sidecars use ``PendingRuns``, which keeps no entry for each block."""

from __future__ import annotations

from collections.abc import Collection

from kvferry.keys import BlockKey
from kvferry.kvstore.disk.backlog import Backlog
from kvferry.kvstore.objects.runs import RUN_BLOCKS, Run
from kvferry.kvstore.pool.journal import Changes, Removed, Stored


class RunBacklog:
    """FIFO queue of complete runs that a pool has cached and that have not been uploaded yet."""

    def __init__(self) -> None:
        self._ends = Backlog()
        self._stored: dict[BlockKey, tuple[int, Stored]] = {}  # Each block's index within its prefix, and its journal event.

    @property
    def position(self) -> int:
        """Journal position of the first change that has not been applied."""
        return self._ends.position

    def follow(self, changes: Changes) -> None:
        """Apply the pool's changes since :attr:`position`."""
        if changes.is_snapshot:
            self._stored.clear()
        for event in changes.events:
            if isinstance(event, Removed):
                self._stored.pop(event.key, None)
            elif event.parent is None:
                self._stored[event.key] = (0, event)
            elif (before := self._stored.get(event.parent)) is not None:
                self._stored[event.key] = (before[0] + 1, event)
        self._ends.follow(changes, lambda key: (self._stored[key][0] + 1) % RUN_BLOCKS != 0 if key in self._stored else True)

    def next(self, most: int, skip: Collection[BlockKey] = ()) -> tuple[Run, ...]:
        """Return up to ``most`` of the oldest runs, leaving them queued. Omit those whose last key is in ``skip``."""
        while True:
            ends = [end for end in self._ends.next(most + len(skip)) if end.key not in skip][: max(0, most)]
            runs = tuple(run for end in ends if (run := self._run(end)) is not None)
            if len(runs) == len(ends):  # Otherwise incomplete runs were dequeued, and later ones take their place.
                return runs

    def unchanged(self, run: Run) -> bool:
        """Return whether all blocks of the run have stayed cached since :meth:`next` returned it."""
        return all(block.key in self._stored and self._stored[block.key][1] is block for block in run)

    def done(self, run: Run) -> None:
        """Remove an uploaded run from the queue."""
        self._ends.done(run[-1])

    def _run(self, end: Stored) -> Run | None:
        """Return the run that ends at ``end``. If one of its blocks was evicted, dequeue the run and return None."""
        run = [self._stored[end.key][1]]  # The queue returns a copy of the event, but unchanged() compares identities.
        while len(run) < RUN_BLOCKS:
            parent = run[-1].parent
            if parent is None or parent not in self._stored:
                self._ends.done(end)
                return None
            run.append(self._stored[parent][1])
        return tuple(reversed(run))
