"""The queue of a pool's runs (the consecutive blocks of one object) that await upload. It keeps only their last keys."""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

from kvferry.common.protocol.extra_keys import may_have_extras
from kvferry.common.protocol.tail_keys import is_tail, may_have_tails
from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.pools.store import Store
from kvferry.kvstore.objects.runs import RUN_BLOCKS, Run
from kvferry.kvstore.pool import BlockPool
from kvferry.kvstore.pool.journal import Removed, Stored
from kvferry.kvstore.pool.key_map import create_key_map
from kvferry.types import BlockId

_MAX_EVENTS = 2048  # Processing this many of the pool's store and evict events blocks the event loop for a few milliseconds.
# The most sliding windows and recurrent states (tails) that wait to enter the upload queue. The oldest are dropped beyond that,
# but they pile up only while the bucket is failing.
_MAX_NEW_TAILS = 1024


class _Tail(NamedTuple):
    boundary: BlockKey
    keys: Sequence[BlockKey]


class PendingRuns:
    """Queues the blocks of ``store`` for upload, oldest first, in *runs* of consecutive blocks. Event loop only.

    A run normally has RUN_BLOCKS blocks and becomes one object. A shorter run is queued at the end of a batch of blocks that
    SGLang has stored, and at the end of a prefix for which vLLM has stored a *tail*: a hybrid model's sliding window or recurrent
    state. The tail itself is queued as one run of any length, whose parent is the prefix's last block.

    Values that clients store under their own keys are left out, because their objects could not be found without their first
    blocks.
    """

    def __init__(self, store: Store, is_head: Callable[[BlockId], bool]) -> None:
        self._store = store
        self._is_head = is_head
        self._has_batches = may_have_extras(store.fingerprint)
        self._has_tails = may_have_tails(store.fingerprint)
        self._new_tails: deque[_Tail] = deque(maxlen=_MAX_NEW_TAILS)
        # The sliding windows and recurrent states (tails) that await upload, by their last key.
        self._tails: dict[BlockKey, _Tail] = {}
        self._position = -1
        self._ends = create_key_map()
        self._values = create_key_map()
        # One set of block keys for each object that is being copied for upload. A set is emptied if one of its blocks is evicted,
        # which tells the uploader to discard the copy.
        self._watched: dict[int, set[BlockKey]] = {}

    async def catch_up(self) -> None:
        """Update the upload queue from all blocks that the pool has stored and evicted since the last call."""
        while self._position != self._store.position:
            self._store.ask(self._apply_batch)
            if self._position != self._store.position:
                await asyncio.sleep(0)
        # Queue new sliding windows and recurrent states only after the loop above has applied all of the pool's pending events.
        # Those may include an eviction of the same keys from before they were stored again, which would wrongly cancel the new
        # upload.
        while self._new_tails:
            tail = self._new_tails.popleft()
            self._tails[tail.keys[-1]] = tail
            self.requeue((tail.boundary, tail.keys[-1]))

    def add_tail(self, boundary: BlockKey, keys: Sequence[BlockKey]) -> None:
        """Queue a hybrid model's complete sliding window or recurrent state for upload.

        The last blocks of the prefix that it belongs to, which ends at the key ``boundary``, are queued too.
        """
        if self.is_tail(keys[-1]):
            self._new_tails.append(_Tail(boundary, keys))

    def is_tail(self, key: BlockKey) -> bool:
        return self._has_tails and is_tail(key)

    def list_oldest(self, max_runs: int, skip: Collection[BlockKey] = ()) -> list[Run]:
        """Return the blocks of up to ``max_runs`` of the oldest pending uploads, and leave those uploads queued.

        Uploads whose last block key is in ``skip`` are omitted. An upload is removed from the queue if one of its blocks has been
        evicted.
        """
        while max_runs > 0:
            ends = [end for end in self._ends.list_oldest(max_runs + len(skip)) if end not in skip][:max_runs]
            runs = list(filter(None, map(self._find_run, ends)))
            if len(runs) == len(ends):
                return runs
        return []

    def select_ends(self, keys: Sequence[BlockKey]) -> Sequence[BlockKey]:
        """Return the last block key of each object that the cached part of the prefix ``keys`` is uploaded as."""
        if (first := self._store.peek(keys[0])) is None or keys[0] in self._values or self.is_tail(keys[0]):
            return ()
        if self._has_batches:
            return self._select_batch_ends(keys)
        return keys[RUN_BLOCKS - 1 - first.place % RUN_BLOCKS : self._store.count_prefix(keys) : RUN_BLOCKS]

    def requeue(self, ends: Iterable[BlockKey]) -> None:
        for end in ends:
            if end not in self._values:
                self._ends.put(end)

    def remove(self, run: Run) -> None:
        self._drop(run[-1].key)

    @contextlib.contextmanager
    def watching(self, run: Run) -> Iterator[Callable[[], bool]]:
        """Yield a function that tells whether all blocks of ``run`` have stayed cached since this context began.

        Await :meth:`catch_up` before calling it, so that it sees the latest evictions.
        """
        keys = {block.key for block in run}
        self._watched[id(keys)] = keys
        try:
            yield lambda: bool(keys)
        finally:
            del self._watched[id(keys)]

    def _drop(self, end: BlockKey) -> None:
        self._ends.pop(end)
        self._tails.pop(end, None)

    def _select_batch_ends(self, keys: Sequence[BlockKey]) -> list[BlockKey]:
        """Divide the cached part of a prefix that SGLang has stored into objects for upload, and return each object's last key.

        SGLang stores a prefix in several batches of blocks. A new object begins at the start of each batch, and after every
        RUN_BLOCKS blocks within it. A block's attribute ``place`` is its index in its batch.
        """
        ends: list[BlockKey] = []
        end = self._store.count_prefix(keys)
        while end > 0 and (last := self._store.peek(keys[end - 1])) is not None:
            # The index in ``keys`` of the first block of this SGLang batch. It is negative if ``keys`` begin within the batch.
            start = end - 1 - last.place
            if self._is_leaf(keys[end - 1]):
                ends.append(keys[end - 1])
            ends += [keys[index] for index in range(start + RUN_BLOCKS - 1, end, RUN_BLOCKS) if index >= 0]
            end = start
        return ends

    def _is_leaf(self, key: BlockKey) -> bool:
        return self._store.ask(lambda pool, _: key not in pool.num_children)

    def _ends_run(self, pool: BlockPool, key: BlockKey, place: int) -> bool:
        if place % RUN_BLOCKS == RUN_BLOCKS - 1:
            return not self.is_tail(key)
        if self._has_batches:
            return key not in pool.num_children
        # Normally only full groups of RUN_BLOCKS blocks are uploaded. But a hybrid model can resume only at a block for which its
        # sliding window or recurrent state is stored, and needs all blocks up to there, so a shorter group that ends at such a
        # block is uploaded too. add_tail() queues that group if it is already cached. This check covers blocks that are cached
        # later than the window or state.
        return self._has_tails and key in pool.tree.tails

    def _apply_batch(self, pool: BlockPool, _: float) -> None:
        changes = pool.read_changes(self._position, _MAX_EVENTS)
        self._position = changes.position
        if changes.is_snapshot:
            self._ends = create_key_map()
            self._values = create_key_map()
            self._new_tails.extend(self._tails.values())
            self._tails.clear()
        stored = pool.stored()
        removed = set[BlockKey]()
        for event in changes.events:
            key = event.key
            if isinstance(event, Removed):
                removed.add(key)
                self._drop(key)
                self._values.pop(key)
            elif (block := stored.get(key)) is None:
                continue
            elif self._is_head(block.id) if event.parent is None else event.parent in self._values:
                self._values.put(key)
            elif self._ends_run(pool, key, block.place):
                self._ends.put(key)
        for keys in self._watched.values():
            if changes.is_snapshot or not keys.isdisjoint(removed):
                keys.clear()

    def _find_run(self, end: BlockKey) -> Run | None:
        """Return the blocks of the queued upload that ends at the key ``end``. If one was evicted, dequeue it and return None."""
        run = self._read_tail(self._tails[end]) if end in self._tails else self._read_run(end)
        if run is None:
            self._drop(end)
        return run

    def _read_tail(self, tail: _Tail) -> Run | None:
        if None in self._store.find(tail.keys):
            return None
        return tuple(map(Stored, tail.keys, (tail.boundary, *tail.keys)))

    def _read_run(self, end: BlockKey) -> Run | None:
        if (last := self._store.peek(end)) is None:
            return None
        num_blocks = last.place % RUN_BLOCKS + 1
        if num_blocks < RUN_BLOCKS and not (self._has_batches or self._has_tails):
            return None
        run: list[Stored] = []
        key: BlockKey | None = end
        while len(run) < num_blocks and key is not None and (block := self._store.peek(key)) is not None:
            run.append(Stored(key, block.parent))
            key = block.parent
        # The loop collected the upload's blocks by following parent links back from the last one. It expected ``num_blocks`` of
        # them, judging by the last block's index in the batch in which SGLang stored it. But if that batch overlapped an earlier
        # one, the links lead into the earlier batch, and can end sooner. So with SGLang, also accept fewer blocks if the loop
        # stopped at a block without a parent, and not at an evicted block.
        is_whole = len(run) == num_blocks or (self._has_batches and key is None)
        return tuple(reversed(run)) if is_whole else None
