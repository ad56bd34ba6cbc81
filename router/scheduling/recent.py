"""A map that forgets the hashes that were not written recently. Pure."""

from __future__ import annotations

from typing import Generic, TypeVar

V = TypeVar("V")


class RecentHashes(Generic[V]):
    """Approximates an LRU map with two generations, and keeps between half and all of ``max_entries``.

    Read ``current`` before ``previous``, write only to ``current``, and call :meth:`trim` after each batch of writes. An
    ``OrderedDict`` needs three times the memory, because it links its entries and doubles its table when they are replaced.
    """

    def __init__(self, max_entries: int) -> None:
        self._max_entries = max_entries
        self.current: dict[int, V] = {}
        self.previous: dict[int, V] = {}
        self.generation = 0

    def get(self, key: int) -> V | None:
        return self.previous.get(key) if (value := self.current.get(key)) is None else value

    def trim(self) -> None:
        """Start a new generation if the current one is full, and forget the previous one."""
        if 2 * len(self.current) >= self._max_entries:
            self.previous = self.current
            self.current = {}
            self.generation += 1
