"""Queues a pool's blocks for upload to object storage.

Each object holds a *run*: consecutive blocks of one prefix. The queue keeps only the key of each run's last block, which
identifies the whole run.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

from kvferry.common.protocol.extra_keys import may_have_extras
from kvferry.common.protocol.tail_keys import is_tail, may_have_tails
from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.blocks.store import Store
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
    """Queues a pool's blocks for upload to the object store, oldest first. Use it only on the event loop.

    Consecutive blocks are grouped into *runs*. A run normally has RUN_BLOCKS blocks and becomes one object. It can be shorter
    where a batch that SGLang has stored ends.

    For a hybrid model, vLLM also stores the sliding window or recurrent state at the end of a prefix, called a *tail*. The
    prefix's last run ends there, and the tail follows it as one run of any length.

    Data that clients store through the key-value API is not uploaded, because a reader would need a value's first block to find
    its objects.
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

    @property
    def num_runs(self) -> int:
        return len(self._ends)

    async def catch_up(self) -> None:
        """Update the upload queue from all blocks that the pool has stored and evicted since the last call."""
        while self._position != self._store.position:
            self._store.ask(self._apply_batch)
            if self._position != self._store.position:
                await asyncio.sleep(0)
        # Queue the uploads of a hybrid model's sliding-window and recurrent-state blocks only after the loop above has processed
        # all evictions. Otherwise, if a block was evicted and then stored again, the old eviction would cancel its new upload.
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
        """Return the keys at which the cached part of the prefix ``keys`` is split for upload to the object store.

        Each object holds several consecutive blocks, and each returned key is that of an object's last block.
        """
        if (first := self._store.peek(keys[0])) is None or keys[0] in self._values or self.is_tail(keys[0]):
            return ()
        if self._has_batches:
            return self._select_batch_ends(keys)
        return keys[RUN_BLOCKS - 1 - first.place % RUN_BLOCKS : self._store.count_prefix(keys) : RUN_BLOCKS]

    def requeue(self, ends: Iterable[BlockKey]) -> None:
        for end in ends:
            if end not in self._values:
                self._ends.put(end)

    @contextlib.contextmanager
    def watching(self, run: Run) -> Iterator[Callable[[], bool]]:
        """Detect whether any block of the upload ``run`` is evicted within this context, which would invalidate a copy of it.

        Yield a function that returns True as long as none was evicted. Await :meth:`catch_up` before calling it, so that it sees
        the latest evictions.
        """
        keys = {block.key for block in run}
        self._watched[id(keys)] = keys
        try:
            yield lambda: bool(keys)
        finally:
            del self._watched[id(keys)]

    def remove(self, end: BlockKey) -> None:
        self._ends.pop(end)
        self._tails.pop(end, None)

    def _select_batch_ends(self, keys: Sequence[BlockKey]) -> list[BlockKey]:
        """Divide the cached part of a prefix that SGLang has stored into objects for upload, and return each object's last key.

        SGLang stores a prefix with several calls, each for one batch of blocks. An object never spans two batches, and holds at
        most RUN_BLOCKS blocks.
        """
        ends: list[BlockKey] = []
        end = self._store.count_prefix(keys)
        while end > 0 and (last := self._store.peek(keys[end - 1])) is not None:
            # Find the index in ``keys`` at which this batch of blocks starts. SGLang stores a prefix in batches, and ``place`` is
            # a block's index within its batch. The result is negative if the batch starts before ``keys[0]``.
            start = end - 1 - last.place
            if keys[end - 1] not in self._store.allocator.num_children:
                ends.append(keys[end - 1])
            ends += [keys[index] for index in range(start + RUN_BLOCKS - 1, end, RUN_BLOCKS) if index >= 0]
            end = start
        return ends

    def _ends_run(self, pool: BlockPool, key: BlockKey, place: int) -> bool:
        if place % RUN_BLOCKS == RUN_BLOCKS - 1:
            return not self.is_tail(key)
        if self._has_batches:
            return key not in pool.num_children
        # Also end an object, even a short one, at a block for which a hybrid model's sliding window or recurrent state is stored.
        # The model can resume only at such a block, so the bucket needs all KV up to exactly there. This check handles KV that is
        # cached after the window or state, and add_tail() handles the opposite order.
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
                self.remove(key)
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
        """Return the consecutive blocks of the queued upload whose last block has the key ``end``.

        If any of them has been evicted from memory, remove the upload from the queue and return None.
        """
        run = self._read_tail(self._tails[end]) if end in self._tails else self._read_run(end)
        if run is None:
            self.remove(end)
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
        # The object can be uploaded only if none of its blocks has been evicted, which normally means that all ``num_blocks``
        # were found. With SGLang, that count can be too high if two of its store calls overlapped. There it is enough that the
        # walk reached a block without a parent (``key`` is None).
        is_whole = len(run) == num_blocks or (self._has_batches and key is None)
        return tuple(reversed(run)) if is_whole else None
