"""An ordered map of block keys, for state that grows with a pool. Pure (no I/O).

A dictionary takes over 100 bytes per key, and stops the process for 0.1 s per million keys whenever it is rebuilt. The map in
kvferry's C++ extension takes 32 bytes plus the value, grows a little with each insertion, and is invisible to the garbage
collector.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator, Sequence
from itertools import islice

from kvferry.keys import BlockKey
from kvferry.kvstore import native_pool


class KeyMap:
    """Maps keys to bytes, oldest first. This is the pure-Python fallback; use :func:`create_key_map`."""

    def __init__(self) -> None:
        self._values: OrderedDict[BlockKey, bytes] = OrderedDict()

    def __len__(self) -> int:
        return len(self._values)

    def __contains__(self, key: BlockKey) -> bool:
        return key in self._values

    def __iter__(self) -> Iterator[BlockKey]:
        """Iterate over a copy of all keys."""
        return iter(list(self._values))

    def get(self, key: BlockKey) -> bytes | None:
        return self._values.get(key)

    def put(self, key: BlockKey, value: bytes = b"") -> None:
        """Set a key's value. A new key becomes the newest entry, and an existing one keeps its place in the insertion order."""
        self._values[key] = value

    def append_all(self, keys: Sequence[BlockKey], values: Sequence[bytes]) -> None:
        """Set each of ``keys`` to its value and make it the newest entry. Surplus keys or values are ignored."""
        for key, value in zip(keys, values, strict=False):
            self._values[key] = value
            self._values.move_to_end(key)

    def pop(self, key: BlockKey) -> bytes | None:
        """Remove a key and return its value, or None if it is missing."""
        return self._values.pop(key, None)

    def list_oldest(self, max_keys: int) -> list[BlockKey]:
        return list(islice(self._values, max_keys))

    def list_newest(self, max_keys: int) -> list[BlockKey]:
        """Return the last keys, newest first."""
        return list(islice(reversed(self._values), max_keys))

    def trim(self, max_keys: int) -> None:
        """Remove the oldest keys until at most ``max_keys`` are left."""
        while len(self._values) > max_keys:
            self._values.popitem(last=False)


def create_key_map(value_bytes: int = 0) -> KeyMap:
    """Return an empty ordered map from block keys to bytes. Values may have any size, but ``value_bytes`` is the most compact."""
    return native_pool.KeyMap(value_bytes) if native_pool.IS_AVAILABLE else KeyMap()
