"""Links a block's key to its other identifiers: its keys on the engine's other ranks, and the engine's own hash. Pure (no I/O).

Ranks hash the same tokens to different keys, and sidecars never see tokens. But all ranks look up a prompt under one request ID,
so their key chains can be matched by position. An operator can then address a whole instance with the first rank's key.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from kvferry.keys import KEY_BYTES, BlockKey
from kvferry.kvstore.pool.key_map import create_key_map

__all__ = ["KeyLinks", "RankGroup"]

_MAX_PENDING = 256
# The table that maps a block's key to its keys on the other ranks is pruned only above this many entries. An entry is added when
# a block is looked up, which may be before it is computed, and pruning drops the oldest entries whose blocks are not stored. The
# minimum size keeps a new entry from being dropped before its block is stored.
_MIN_LINKS = 1 << 16
# How many of the engine's own block hashes are remembered. They only serve to locate blocks in the GPU cache, so recent ones
# suffice. This many cover 8 million tokens, in 21 MB.
_MAX_ENGINE_HASHES = 1 << 19
_ENGINE_HASH_BYTES = 8


@dataclass(slots=True)
class RankGroup:
    """The state that one engine's ranks on this host share, to match up their different keys for the same blocks.

    ``members`` has each local rank's key table. ``pending`` has each request's block keys by rank, until all ranks have reported
    them.
    """

    tp_size: int = 1
    members: dict[int, KeyLinks] = field(default_factory=dict)
    pending: OrderedDict[str, dict[int, Sequence[BlockKey]]] = field(default_factory=OrderedDict)


class KeyLinks:
    """Maps a block's key on an engine's first rank to its keys on the other ranks, and to the engine's own hash of it.

    Every rank's pool has an instance, but only that of the first rank keeps the mappings.

    Attributes:
        is_stored: Returns whether the pool stores a key's block. Mappings of keys that it does not store are dropped over time.
        salt: The extra key that the engine last hashed into its block keys, or "".
    """

    def __init__(self, is_stored: Callable[[BlockKey], bool] = lambda _: False) -> None:
        self.is_stored = is_stored
        self.salt = ""
        self._group = RankGroup()
        self._rank = 0
        self._rank_keys = create_key_map()
        self._engine_hashes = create_key_map(_ENGINE_HASH_BYTES)

    def join(self, group: RankGroup, local_rank: int, tp_size: int) -> None:
        self._group = group
        self._rank = local_rank
        group.members[local_rank] = self
        group.tp_size = tp_size

    def record(self, request: str, keys: Sequence[BlockKey], engine_hashes: Sequence[bytes] = ()) -> None:
        """Record this rank's block keys for ``request``, the ID that a request or copy has on every rank.

        Once all ranks have done so, their keys are matched by position.
        """
        group = self._group
        if engine_hashes and not self._rank:
            self._engine_hashes.append_all(keys, engine_hashes)
            self._engine_hashes.trim(_MAX_ENGINE_HASHES)
        if (num_ranks := min(group.tp_size, len(group.members))) < 2:
            return
        chains = group.pending.setdefault(request, {})
        chains[self._rank] = keys
        if all(rank in chains for rank in range(num_ranks)):
            del group.pending[request]
            first = group.members[0]
            rows = zip(*(chains[rank] for rank in range(1, num_ranks)), strict=False)
            first._link_ranks(chains[0], list(map(b"".join, rows)))
        elif len(group.pending) > _MAX_PENDING:
            group.pending.popitem(last=False)

    def find_rank_keys(self, key: BlockKey) -> tuple[BlockKey, ...]:
        """Return the block's keys on the second and later ranks, or none if they are unknown."""
        row = self._rank_keys.get(key) or b""
        return tuple(BlockKey(row[at : at + KEY_BYTES]) for at in range(0, len(row), KEY_BYTES))

    def find_engine_hashes(self, keys: Sequence[BlockKey]) -> tuple[bytes, ...]:
        """Translate kvferry's block ``keys`` to the inference engine's own block hashes, omitting those that are unknown."""
        return tuple(filter(None, map(self._engine_hashes.get, keys)))

    def _link_ranks(self, keys: Sequence[BlockKey], rows: Sequence[bytes]) -> None:
        """Record which keys the engine's other ranks use for the same blocks as the first rank's ``keys``.

        ``rows[i]`` has the other ranks' keys for ``keys[i]``. To bound the table, each new entry triggers a check of up to two
        old ones, which are dropped if their blocks are not in the pool.
        """
        if rows and not self._rank_keys:
            self._rank_keys = create_key_map(len(rows[0]))
        table = self._rank_keys
        size_before = len(table)
        table.append_all(keys, rows)
        num_checked = min(2 * (len(table) - size_before), len(table) - _MIN_LINKS)
        for key in table.list_oldest(max(0, num_checked)):
            row = table.pop(key)
            if row and self.is_stored(key):
                table.put(key, row)
