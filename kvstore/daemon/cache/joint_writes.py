"""Lets several ranks each write their shard of the same KV blocks, which are cached once all shards are committed.

The sidecar allocates the blocks and keeps a reference to them. Each rank also keeps one until it is done, so the blocks are never
reused while a rank may still write to them (invariant I1). No rank waits for another.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import count

from kvferry.common.logs import shown
from kvferry.control import Acquired, ReservePart
from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.blocks.pending_writes import PendingWrites
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.daemon.pools.state import PoolState
from kvferry.types import OwnerId

log = logging.getLogger(__name__)

# How long partly written blocks wait for the other ranks' shards before they are discarded. The wait is normally short, because
# an engine's ranks write the same blocks in the same order.
_WAIT_SECONDS = 10.0


@dataclass(eq=False, slots=True)
class _Write:
    """An unfinished write in which several ranks each store their KV shard in the same blocks.

    ``missing`` has the indices of the shards that no rank has started to write.
    """

    owner: OwnerId
    store: Store
    request: ReservePart
    reserved: Acquired
    missing: set[int]
    timer: asyncio.TimerHandle = field(init=False)
    writers: set[OwnerId] = field(default_factory=set)

    def admits(self, request: ReservePart) -> bool:
        ours = self.request
        return request.part in self.missing and (request.num_parts, request.namespace) == (ours.num_parts, ours.namespace)


class JointWrites:
    """Tracks unfinished writes in which several ranks each store their KV shard in the same blocks. Event loop only.

    ``release`` frees the blocks that were reserved under a given ID.
    """

    def __init__(self, release: Callable[[OwnerId], None], *, state: PoolState, pending_writes: PendingWrites) -> None:
        self._pending_writes = pending_writes
        self._state = state
        self._release = release
        # The unfinished writes, by their block keys. Each entry is a list, because two engines may store the same blocks at once.
        self._by_keys: dict[tuple[BlockKey, ...], list[_Write]] = {}
        self._by_writer: dict[OwnerId, _Write] = {}
        self._numbers = count(1)
        self._has_warned = False

    def find(self, request: ReservePart) -> _Write | None:
        """Return the oldest unfinished write that the requesting rank can join, or None.

        Several ranks fill the same blocks, each with its own KV shard. A rank can join a write that has the requested block keys
        and still lacks its shard.
        """
        return next((each for each in self._by_keys.get(request.keys, ()) if each.admits(request) and self._is_held(each)), None)

    def reserve(self, request: ReservePart) -> Acquired:
        """Return the blocks into which a rank writes its shard, and allocate them if it is the first rank to ask.

        Raises OutOfBlocksError or ProtocolError.
        """
        if (write := self.find(request)) is None:
            write = self._open(request)
        reserved = write.reserved
        if reserved.cached_blocks == len(request.keys):
            self._end(write)
            return reserved
        write.store.ask(lambda pool, now: pool.join(request.owner, write.owner, now))
        write.missing.remove(request.part)
        write.writers.add(request.owner)
        self._by_writer[request.owner] = write
        return reserved

    def commit(self, writer: OwnerId) -> bool:
        """Record that a rank has written its shard, and cache the blocks if it was the last one.

        The rank stops holding the blocks. Return False if ``writer`` takes part in no unfinished write.
        """
        if (write := self._by_writer.pop(writer, None)) is None:
            return False
        write.writers.remove(writer)
        self._release(writer)
        if not write.missing and not write.writers:
            first = write.reserved.cached_blocks
            self._has_warned = False
            if self._is_held(write):
                write.store.seal(write.owner, write.reserved.blocks[first:], write.request.keys[first:])
            self._end(write)
        return True

    def forget(self, writer: OwnerId) -> None:
        """Abandon a write that several ranks share, if the rank ``writer`` releases the blocks before committing its shard."""
        if (write := self._by_writer.get(writer)) is not None:
            self._end(write)

    def _open(self, request: ReservePart) -> _Write:
        store = self._state.generation.store
        owner = OwnerId(f"joint-{next(self._numbers)}/writing")
        reserved = store.acquire(owner, request.keys, len(request.keys), request.namespace)
        write = _Write(owner, store, request, reserved, set(range(request.num_parts)))
        write.timer = asyncio.get_running_loop().call_later(_WAIT_SECONDS, self._expire, write)
        self._by_keys.setdefault(request.keys, []).append(write)
        self._pending_writes.begin(owner, request.keys, reserved.cached_blocks, is_computed=True)
        return write

    def _is_held(self, write: _Write) -> bool:
        """Return whether the blocks that several ranks are writing together are still allocated.

        The pool frees them when its last worker detaches.
        """
        return self._state.serves(write.store) and bool(write.store.blocks_of(write.owner))

    def _expire(self, write: _Write) -> None:
        if not self._has_warned:
            self._has_warned = True
            log.warning("discarding blocks that only some ranks wrote: %s", shown(pool=self._state.address))
        self._end(write)

    def _end(self, write: _Write) -> None:
        write.timer.cancel()
        self._pending_writes.end(write.owner)
        for writer in write.writers:
            del self._by_writer[writer]
        (others := self._by_keys[write.request.keys]).remove(write)
        if not others:
            del self._by_keys[write.request.keys]
        if self._is_held(write):
            self._release(write.owner)
