"""A router's copy of one kind of shared state: a bounded map of entries that expire.

Of two entries with the same key, the one with the higher version wins everywhere. So any router may repeat any entry, and what
a stopped router has written survives a directory that loses its data.
"""

from __future__ import annotations

import heapq
import math
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Generic, NamedTuple, TypeVar

import msgspec

T = TypeVar("T")


class Change(NamedTuple):
    """An entry on its way to or from the directory. It expires after ``seconds``, and has no ``data`` if it was removed."""

    topic: str
    key: str
    version: int
    seconds: float
    data: bytes


@dataclass(slots=True)
class _Entry(Generic[T]):
    version: int
    expires_at: float
    data: bytes
    value: T | None = None  # Decoded on first use.


class Topic(Generic[T]):
    """Values of the type ``kind``, which last for ``seconds``. Routers of other releases read them, so only add optional fields.

    Beyond ``max_entries``, the lowest versions are dropped, or with ``trims_by_key`` the lowest keys.

    Attributes:
        unsent: The keys whose entries the directory may lack or must drop. It is None without a shared directory.
        on_receive: Gets the key of each entry that arrives from another router, and the value that it replaces.
        num_changes: How often an entry has been written or received.
    """

    def __init__(
        self, name: str, kind: type[T], now: Callable[[], float], seconds: float, max_entries: int, *, trims_by_key: bool = False
    ) -> None:
        self.name = name
        self.unsent: set[str] | None = None
        self.on_receive: Callable[[str, T | None], None] | None = None
        self.num_changes = 0
        self._decode = msgspec.msgpack.Decoder(kind).decode
        self._now = now
        self._seconds = seconds
        self._max_entries = max_entries
        self._trims_by_key = trims_by_key
        self._entries: dict[str, _Entry[T]] = {}
        self._next_expiry = math.inf
        self._last_version = 0

    def get(self, key: str) -> T | None:
        """Return a value, unless it has expired, has been removed or cannot be decoded."""
        entry = self._entries.get(key)
        if entry is None or entry.expires_at <= self._now():
            return None
        if entry.value is None:
            try:
                entry.value = self._decode(entry.data)
            except (msgspec.DecodeError, UnicodeDecodeError):
                return None
        return entry.value

    def read(self) -> dict[str, T]:
        """Return all values by key."""
        self.trim()
        return {key: value for key in self._entries if (value := self.get(key)) is not None}

    def get_seconds_left(self, key: str) -> float:
        entry = self._entries.get(key)
        return max(0.0, entry.expires_at - self._now()) if entry else 0.0

    def put(self, key: str, value: T, *, seconds: float | None = None, version: int | None = None) -> None:
        """Set a value. By default it replaces all that this router has seen; with a ``version``, only lower versions."""
        self._write(key, msgspec.msgpack.encode(value), self._seconds if seconds is None else seconds, version)

    def remove(self, key: str) -> None:
        """Remove a value. An empty entry stays for as long as another router could repeat the old one."""
        if self.get(key) is not None:
            self._write(key, b"", self.get_seconds_left(key), None)

    def rewrite(self, key: str, value: T | None) -> None:
        """Change or remove an entry's value, but keep its expiry, and let any later version by its author win."""
        data = b"" if value is None else msgspec.msgpack.encode(value)
        self._write(key, data, self.get_seconds_left(key), self._entries[key].version + 1)

    def receive(self, change: Change) -> None:
        """Apply an entry from the directory, which decides between equal versions."""
        key = change.key
        known = self._entries.get(key)
        if known and known.version > change.version:
            self._note_unsent(key)
        elif known is None or (known.version, known.data) != (change.version, change.data):
            replaced = self.get(key) if self.on_receive else None
            self._store(key, change.version, change.seconds, change.data)
            if self.on_receive:
                self.on_receive(key, replaced)

    def describe(self, key: str) -> Change:
        """Return what to send for an unsent key. An entry that has been dropped has no time left."""
        if entry := self._entries.get(key):
            return Change(self.name, key, entry.version, self.get_seconds_left(key), entry.data)
        return Change(self.name, key, self._last_version, 0.0, b"")

    def describe_all(self) -> list[Change]:
        return [self.describe(key) for key in self._entries]

    def repeat_all(self) -> None:
        self.unsent = set(self._entries)

    def trim(self) -> None:
        """Drop the entries that have expired, and those beyond the limit."""
        now = self._now()
        if now >= self._next_expiry:
            for key in [key for key, entry in self._entries.items() if entry.expires_at <= now]:
                del self._entries[key]
                if self.unsent:  # Sending the expired key would delete an entry that another router has renewed.
                    self.unsent.discard(key)
            self._next_expiry = min((entry.expires_at for entry in self._entries.values()), default=math.inf)
        if (num_excess := len(self._entries) - self._max_entries) > 0:
            for key in heapq.nsmallest(num_excess, self._entries, key=self._rank):
                del self._entries[key]
                self._note_unsent(key)
        if self.unsent and len(self.unsent) > 3 * self._max_entries:  # The directory is down, and its entries expire anyway.
            self.unsent.intersection_update(self._entries)

    def _rank(self, key: str) -> tuple[int, str]:
        return 0 if self._trims_by_key else self._entries[key].version, key

    def _write(self, key: str, data: bytes, seconds: float, version: int | None) -> None:
        if version is None:  # The clock only orders writes that have not seen each other.
            version = max(self._last_version + 1, time.time_ns() // 1000)
        elif self.get_seconds_left(key) and self._entries[key].version >= version:
            return
        self._store(key, version, seconds, data)
        self._note_unsent(key)

    def _store(self, key: str, version: int, seconds: float, data: bytes) -> None:
        expires_at = self._now() + seconds
        self._entries[key] = _Entry(version, expires_at, data)
        self.num_changes += 1
        self._next_expiry = min(self._next_expiry, expires_at)
        self._last_version = max(self._last_version, version)

    def _note_unsent(self, key: str) -> None:
        if self.unsent is not None:
            self.unsent.add(key)
