"""Tracks which engines can still access a cache pool's shared memory (arena), from the file locks that they hold on it."""

from __future__ import annotations

import errno
import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count

from kvferry.kvstore import arena_locks
from kvferry.kvstore.arena import Arena

log = logging.getLogger(__name__)

_TRANSIENT_ERRORS = (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOLCK)


class Mappings:
    """Tracks which of the engines that share a pool may still have its memory mapped. Event loop only.

    A worker holds a file lock on the shared memory for as long as it can access it. The sidecar takes the first lock before it
    passes the file descriptor on, and the worker replaces that lock with one that identifies its engine.

    Until then, its engine is unknown, so the first lock counts for every engine that was waiting for a descriptor when it was
    taken.
    """

    def __init__(self) -> None:
        self._arena: Arena | None = None
        self._numbers = count(arena_locks.FIRST_UNCLAIMED)
        # Each worker holds a file lock while it can access the pool's memory. The lock is anonymous until the worker replaces it
        # with one that names its engine. This maps each anonymous lock's number to the engines that might hold it.
        self._unclaimed: dict[int, frozenset[int]] = {}
        self._waiting: set[int] = set()
        self._num_expected = 0  # Counts the workers that have attached, but have not requested the pool's memory descriptor yet.

    def expect(self, membership: int) -> None:
        """Record that a worker has joined the pool, and has yet to request the file descriptor of its shared memory.

        ``membership`` is the number that identifies the worker's engine in this pool.
        """
        self._waiting.add(membership)
        self._num_expected += 1

    def leave(self, membership: int) -> None:
        """Stop expecting an engine to map the pool's shared memory, because it has left. ``membership`` is its ID in the pool."""
        self._waiting.discard(membership)

    @contextmanager
    def open(self, arena: Arena) -> Iterator[int]:
        """Yield a file descriptor of the pool's shared memory, to pass to an engine worker that is attaching.

        The descriptor carries a file lock, from which the sidecar can tell whether the worker still has access to the memory.
        Raises OSError if this process lacks the resources to open or lock it.
        """
        number = next(self._numbers)
        try:
            fd = arena_locks.open_locked(arena.fd, number)
        except OSError as error:
            if error.errno in _TRANSIENT_ERRORS:
                raise
            log.warning("cannot lock the arena, so a frozen worker may overwrite blocks after its session has ended: %s", error)
            yield arena.fd
            return
        self._arena = arena
        self._unclaimed = {each: members for each, members in self._unclaimed.items() if self._is_locked(each)}
        self._unclaimed[number] = frozenset(self._waiting)
        self._num_expected = max(0, self._num_expected - 1)
        if not self._num_expected:
            self._waiting.clear()
        try:
            yield fd
        finally:
            os.close(fd)

    def is_mapped(self, membership: int) -> bool:
        """Return whether a worker of the engine with the number ``membership`` may still access the pool's shared memory."""
        numbers = [number for number, members in self._unclaimed.items() if membership in members]
        # A worker holds a file lock for as long as it can access the shared memory. It starts with a temporary lock, which it
        # drops only after taking the lock that identifies its engine. Check the temporary locks first, so that a worker that
        # switches during this check is not missed.
        return any(map(self._is_locked, (*numbers, membership)))

    def _is_locked(self, number: int) -> bool:
        return self._arena is not None and self._arena.fd >= 0 and arena_locks.is_locked(self._arena.fd, number)
