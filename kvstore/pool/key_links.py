"""Links a block's key to its other identifiers: its keys on the engine's other ranks, and the engine's own hash. Pure.

Ranks hash the same tokens to different keys, and sidecars never see tokens. But all ranks look up a prompt under one request ID,
so their key chains can be matched by position. An operator can then address a whole instance with the first rank's key.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

from kvferry.keys import KEY_BYTES, BlockKey

__all__ = ["KeyLinks", "RankGroup"]

_MAX_PENDING = 256
# Smaller tables are not pruned. This leaves time for a block that was just looked up to be computed and stored.
_MIN_LINKS = 1 << 16


@dataclass(slots=True)
class RankGroup:
    """The store pools of one engine on this host by local rank, and the key chains that only some of them have reported."""

    tp_size: int = 1
    members: dict[int, KeyLinks] = field(default_factory=dict)
    pending: OrderedDict[str, dict[int, Sequence[BlockKey]]] = field(default_factory=OrderedDict)


class KeyLinks:
    """The links of one pool. Only the first rank keeps any.

    Attributes:
        is_stored: Returns whether the pool has a key. Links of other keys are dropped over time.
        salt: The extra key that the engine last hashed into its block keys, or "".
    """

    def __init__(self, is_stored: Callable[[BlockKey], bool] = lambda _: False) -> None:
        self.is_stored = is_stored
        self.salt = ""
        self._group, self._rank = RankGroup(), 0
        self._rank_keys: OrderedDict[BlockKey, bytes] = OrderedDict()
        self._engine_hashes: OrderedDict[BlockKey, bytes] = OrderedDict()

    def join(self, group: RankGroup, local_rank: int, tp_size: int) -> None:
        self._group, self._rank = group, local_rank
        group.members[local_rank], group.tp_size = self, tp_size

    def record(self, request: str, keys: Sequence[BlockKey], engine_hashes: Sequence[bytes] = ()) -> None:
        """Record this rank's keys for a request or copy that has the same ID on every rank."""
        group = self._group
        if engine_hashes and not self._rank:
            num_linked = self._count_linked(keys, engine_hashes)
            self._insert(self._engine_hashes, keys[num_linked:], engine_hashes[num_linked:])
        if (num_ranks := min(group.tp_size, len(group.members))) < 2:
            return
        chains = group.pending.setdefault(request, {})
        chains[self._rank] = keys
        if all(rank in chains for rank in range(num_ranks)):
            del group.pending[request]
            first, rows = group.members[0], zip(*(chains[rank] for rank in range(1, num_ranks)), strict=False)
            first._insert(first._rank_keys, chains[0], map(b"".join, rows))
        elif len(group.pending) > _MAX_PENDING:
            group.pending.popitem(last=False)

    def find_rank_keys(self, key: BlockKey) -> tuple[BlockKey, ...]:
        """Return the block's keys on the second and later ranks, or none if they are unknown."""
        row = self._rank_keys.get(key, b"")
        return tuple(BlockKey(row[at : at + KEY_BYTES]) for at in range(0, len(row), KEY_BYTES))

    def find_engine_hashes(self, keys: Sequence[BlockKey]) -> tuple[bytes, ...]:
        """Return the engine's hashes of those blocks for which they are known."""
        return tuple(filter(None, map(self._engine_hashes.get, keys)))

    def _count_linked(self, keys: Sequence[BlockKey], hashes: Sequence[bytes]) -> int:
        """Return how many leading blocks are stored and have these hashes already. Each hash covers the blocks before it."""

        def is_new(index: int) -> bool:
            return self._engine_hashes.get(keys[index]) != hashes[index] or not self.is_stored(keys[index])

        num_blocks = min(len(keys), len(hashes))
        # Another engine, with other hashes, may have used the start of the prompt since.
        return 0 if not num_blocks or is_new(0) else bisect_left(range(num_blocks), True, key=is_new)

    def _insert(self, table: OrderedDict[BlockKey, bytes], keys: Sequence[BlockKey], values: Iterable[bytes]) -> None:
        """Add links, and check two old ones for each new one, which bounds the table to twice the stored blocks."""
        size_before = len(table)
        for key, value in zip(keys, values, strict=False):
            table[key] = value
            table.move_to_end(key)
        for _ in range(min(2 * (len(table) - size_before), len(table) - _MIN_LINKS)):
            key, value = table.popitem(last=False)
            if self.is_stored(key):
                table[key] = value
