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

    A file lock on the shared memory signals that a worker can still access it. The sidecar gives each worker a descriptor that
    holds an anonymous lock, and the worker replaces that lock with one that identifies its engine. A worker of an earlier release
    keeps the anonymous lock, which is attributed to every engine that was waiting for a descriptor when it was taken.
    """

    def __init__(self) -> None:
        self._arena: Arena | None = None
        self._numbers = count(arena_locks.FIRST_UNCLAIMED)
        # A worker holds a numbered file lock for as long as it can access the pool's memory. For each lock that does not identify
        # the worker's engine, this has the engines to which the worker may belong.
        self._unclaimed: dict[int, frozenset[int]] = {}
        self._waiting: set[int] = set()
        self._num_expected = 0  # Counts the workers that have attached, but have not requested the pool's memory descriptor yet.

    def expect(self, membership: int) -> None:
        """Record that a worker has attached, and will request the descriptor of the pool's shared memory once."""
        self._waiting.add(membership)
        self._num_expected += 1

    def leave(self, membership: int) -> None:
        """Record that the engine with the number ``membership`` has left, so that it is no longer expected to map the pool."""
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
        # A file lock signals that a worker can still access the memory. Each worker starts with an anonymous lock, takes its
        # engine's lock, and then drops the first. Checking the locks in that same order cannot miss a worker that is just
        # switching.
        return any(map(self._is_locked, (*numbers, membership)))

    def _is_locked(self, number: int) -> bool:
        return self._arena is not None and self._arena.fd >= 0 and arena_locks.is_locked(self._arena.fd, number)
