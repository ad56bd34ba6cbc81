"""A dictionary of bounded size, for state that is keyed by what callers or peers choose. Pure."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import TypeVar

K = TypeVar("K")
V = TypeVar("V")


class BoundedDict(OrderedDict[K, V]):
    """Keeps the ``max_entries`` entries that were written or touched last, oldest first. A plain read does not renew one."""

    def __init__(self, max_entries: int) -> None:
        super().__init__()
        self._max_entries = max_entries

    def __setitem__(self, key: K, value: V) -> None:
        super().__setitem__(key, value)
        self.move_to_end(key)
        if len(self) > self._max_entries:
            self.popitem(last=False)

    def touch(self, key: K, create: Callable[[], V]) -> V:
        """Return the value of ``key``, which ``create`` makes if it is missing, and renew its entry."""
        if key in self:
            self.move_to_end(key)
        else:
            self[key] = create()
        return self[key]
