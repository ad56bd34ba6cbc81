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

__all__ = ["Mappings"]

log = logging.getLogger(__name__)

_TRANSIENT_ERRORS = (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOLCK)


class Mappings:
    """Tracks which engines (members) of a shared pool may still have its memory mapped. Event loop only.

    Each worker gets a descriptor of the memory with a numbered file lock, and replaces that lock with one that identifies its
    engine. A worker of an earlier release does not, so its lock counts for every engine that was waiting for a descriptor when
    the lock was taken.
    """

    def __init__(self) -> None:
        self._arena: Arena | None = None
        self._numbers = count(arena_locks.FIRST_UNCLAIMED)
        # Maps each file lock on the pool's memory whose holder has not identified itself to the engines that may hold it.
        self._unclaimed: dict[int, frozenset[int]] = {}
        self._waiting: set[int] = set()
        self._num_expected = 0  # Counts the workers that have attached, but have not requested the pool's memory descriptor yet.

    def expect(self, membership: int) -> None:
        """Record that a worker has attached, and will request the descriptor of the pool's shared memory once."""
        self._waiting.add(membership)
        self._num_expected += 1

    def leave(self, membership: int) -> None:
        """Record that an engine has left the shared pool, and can no longer get blocks."""
        self._waiting.discard(membership)

    @contextmanager
    def open(self, arena: Arena) -> Iterator[int]:
        """Yield a descriptor of the pool's shared memory for the next worker, with a file lock that shows while it is in use.

        Raises OSError if this process lacks resources.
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
        # Check the anonymous file locks before the engine's own. A worker takes its engine's lock before it drops the anonymous
        # one, so this order cannot miss both.
        return any(map(self._is_locked, (*numbers, membership)))

    def _is_locked(self, number: int) -> bool:
        return self._arena is not None and self._arena.fd >= 0 and arena_locks.is_locked(self._arena.fd, number)
