"""The queue of a pool's runs (the consecutive blocks of one object) that await upload. It keeps only their last keys."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence

from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.pools.store import Store
from kvferry.kvstore.objects.runs import RUN_BLOCKS, Run
from kvferry.kvstore.pool import BlockPool
from kvferry.kvstore.pool.journal import Removed, Stored
from kvferry.kvstore.pool.key_map import create_key_map
from kvferry.types import BlockId

_MAX_EVENTS = 2048  # Applying this many journal events blocks the event loop for a few milliseconds.


class PendingRuns:
    """Queues the complete runs of blocks in ``store`` for upload, oldest first.

    It leaves out values, whose objects could not be found without their first blocks.

    Event loop only.
    """

    def __init__(self, store: Store, is_head: Callable[[BlockId], bool]) -> None:
        self._store = store
        self._is_head = is_head
        self._position = -1
        self._ends = create_key_map()
        self._values = create_key_map()
        # The keys of each run that is being copied for upload. The set is emptied if one of its blocks is evicted.
        self._watched: dict[BlockKey, set[BlockKey]] = {}

    async def catch_up(self) -> None:
        """Update the upload queue from all blocks that the pool has stored and evicted since the last call."""
        while self._position != self._store.position:
            self._store.ask(self._apply_batch)
            if self._position != self._store.position:
                await asyncio.sleep(0)

    def list_oldest(self, max_runs: int, skip: Collection[BlockKey] = ()) -> list[Run]:
        """Return runs and leave them queued. Omit those whose last key is in ``skip``, and drop those that have lost a block."""
        while max_runs > 0:
            ends = [end for end in self._ends.list_oldest(max_runs + len(skip)) if end not in skip][:max_runs]
            runs = list(filter(None, map(self._find_run, ends)))
            if len(runs) == len(ends):
                return runs
        return []

    def select_ends(self, keys: Sequence[BlockKey]) -> Sequence[BlockKey]:
        """Return the last keys of the runs in the cached part of a prefix."""
        if (first := self._store.peek(keys[0])) is None or keys[0] in self._values:
            return ()
        return keys[RUN_BLOCKS - 1 - first.place % RUN_BLOCKS : self._store.count_prefix(keys) : RUN_BLOCKS]

    def requeue(self, ends: Iterable[BlockKey]) -> None:
        for end in ends:
            if (block := self._store.peek(end)) is not None and _ends_run(block.place) and end not in self._values:
                self._ends.put(end)

    def remove(self, run: Run) -> None:
        self._ends.pop(run[-1].key)

    @contextlib.contextmanager
    def watching(self, run: Run) -> Iterator[Callable[[], bool]]:
        """Yield a function that tells, after :meth:`catch_up`, whether the run's blocks have stayed cached in this context."""
        keys = self._watched[run[-1].key] = {block.key for block in run}
        try:
            yield lambda: bool(keys)
        finally:
            del self._watched[run[-1].key]

    def _apply_batch(self, pool: BlockPool, _: float) -> None:
        changes = pool.read_changes(self._position, _MAX_EVENTS)
        self._position = changes.position
        if changes.is_snapshot:
            self._ends = create_key_map()
            self._values = create_key_map()
        stored = pool.stored()
        removed = set[BlockKey]()
        for event in changes.events:
            key = event.key
            if isinstance(event, Removed):
                removed.add(key)
                self._ends.pop(key)
                self._values.pop(key)
            elif (block := stored.get(key)) is None:
                continue
            elif self._is_head(block.id) if event.parent is None else event.parent in self._values:
                self._values.put(key)
            elif _ends_run(block.place):
                self._ends.put(key)
        for keys in self._watched.values():
            if changes.is_snapshot or not keys.isdisjoint(removed):
                keys.clear()

    def _find_run(self, end: BlockKey) -> Run | None:
        run: list[Stored] = []
        key: BlockKey | None = end
        while len(run) < RUN_BLOCKS:
            if key is None or (block := self._store.peek(key)) is None:
                self._ends.pop(end)
                return None
            run.append(Stored(key, block.parent))
            key = block.parent
        return tuple(reversed(run))


def _ends_run(place: int) -> bool:
    return place % RUN_BLOCKS == RUN_BLOCKS - 1
