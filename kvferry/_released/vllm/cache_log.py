"""Follows vLLM's prefix cache through its KV events, for routers of earlier releases, which poll for changes. Pure."""

from __future__ import annotations

import secrets
from collections import Counter, deque
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Any

import msgspec

from kvferry.common.prefixes.prefix_hashes import hash_blocks, shorten_hash
from kvferry.common.protocol.cache_changes import CacheChanges

__all__ = ["CacheLog"]


class CacheLog:
    """The blocks of one KV cache group, and the last ``max_changes`` that were stored or removed.

    ``windows`` says how far each group looks back. The log follows the first with full attention, because the others skip blocks.
    """

    def __init__(self, max_changes: int, windows: Sequence[int | None] = ()) -> None:
        self._group = windows.index(None) if None in windows else 0
        self._changed: deque[int] = deque(maxlen=max_changes)
        self._block_tokens = 0
        self._clear()

    def apply(self, events: Iterable[Any]) -> None:
        for event in events:
            kind = type(event).__name__
            if kind == "AllBlocksCleared":
                self._clear()
            elif event.medium not in ("GPU", None) or (getattr(event, "group_idx", None) or 0) != self._group:
                continue  # vLLM calls its own cache "GPU" on every device.
            elif kind == "BlockRemoved":
                self._note(names := [*map(shorten_hash, event.block_hashes)])
                for name in names:
                    self._remove(name)
            elif kind == "BlockStored" and event.block_size >= self._block_tokens:
                # An event with a smaller block size describes only part of a block.
                self._store(event)

    def read(self, after: str) -> bytes:
        """Return the encoded :class:`CacheChanges` since a cursor."""
        epoch, _, position = after.partition("-")
        num_changes = self._position - int(position) if epoch == self._epoch and position.isdecimal() else -1
        is_snapshot = not 0 <= num_changes <= len(self._changed)
        stored = self._stored
        salted = self._salted
        removed = list[int]()
        if not is_snapshot:
            names = set(islice(reversed(self._changed), num_changes))
            stored, salted = ({name: each[name] for name in names if name in each} for each in (stored, salted))
            removed = [*(names - stored.keys() - salted.keys())]
        cursor = f"{self._epoch}-{self._position}"
        changes = CacheChanges(cursor, is_snapshot, self._is_complete, self._block_tokens, stored, salted, removed)
        return msgspec.msgpack.encode(changes)

    def _clear(self) -> None:
        self._epoch = secrets.token_hex(8)
        self._position = 0
        self._is_complete = True
        self._stored: dict[int, int] = {}
        self._salted: dict[int, int] = {}
        self._num_copies = Counter[int]()  # For each block hash, this counts the cached copies besides the first.
        self._changed.clear()

    def _remove(self, name: int) -> None:
        num_copies = self._num_copies.pop(name, 0)
        if num_copies > 1:
            self._num_copies[name] = num_copies - 1
        elif not num_copies:
            self._stored.pop(name, None)
            self._salted.pop(name, None)

    def _store(self, event: Any) -> None:
        self._block_tokens = event.block_size
        parent: int | tuple[str, ...] | None
        if event.parent_block_hash is None:  # The extra keys of a first block are its adapter's name, its media and its salt.
            parent = tuple(map(str, (event.extra_keys or [None])[0] or ()))
            blocks = self._salted if len(parent) > bool(event.lora_name) else self._stored
        else:
            previous = shorten_hash(event.parent_block_hash)
            blocks = self._salted if previous in self._salted else self._stored
            parent = blocks.get(previous)
        hashes = [] if parent is None else hash_blocks(parent, event.token_ids, event.block_size)
        if len(hashes) != len(event.block_hashes):  # Sliding-window layers skip blocks.
            self._is_complete = False
            return
        self._note(names := [*map(shorten_hash, event.block_hashes)])
        self._num_copies.update(filter(blocks.__contains__, names))
        blocks.update(zip(names, hashes, strict=True))

    def _note(self, names: list[int]) -> None:
        self._changed.extend(names)
        self._position += len(names)
