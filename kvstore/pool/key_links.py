"""Maps a block's key to its keys on the engine's other ranks, and to the engine's own block hash. Pure (no I/O).

This lets an operator name a prefix on all ranks of an instance with just the first rank's key.

Each rank hashes the same tokens to different keys, and sidecars never see the tokens. But all ranks look up a prompt under the
same request ID, so the n-th key of each rank's lookup belongs to the same block.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from kvferry.common.protocol.client_salts import is_client_salt
from kvferry.keys import KEY_BYTES, NAMED_SALT, BlockKey
from kvferry.kvstore.pool.key_map import create_key_map

_MAX_PENDING = 256
_MAX_CLIENT_SALTS = 16
# Each rank has its own key for the same block, and a table links those keys. Only above this size does the table drop its oldest
# entries for blocks that are not stored. That gives a block, whose entry is added at lookup, time to be computed and stored.
_MIN_LINKS = 1 << 16
# How many of the engine's own block hashes are remembered. They only serve to locate blocks in the GPU cache, so recent ones
# suffice. This many cover 8 million tokens, in 21 MB.
_MAX_ENGINE_HASHES = 1 << 19
_ENGINE_HASH_BYTES = 8


@dataclass(slots=True)
class RankGroup:
    """Matches up the block keys of one engine's ranks on this host, because each rank hashes the same tokens differently.

    ``members`` has each rank's table of matched keys. ``pending`` collects a request's keys, by rank, until all ranks have
    reported theirs.
    """

    tp_size: int = 1
    members: dict[int, KeyLinks] = field(default_factory=dict)
    pending: OrderedDict[str, dict[int, Sequence[BlockKey]]] = field(default_factory=OrderedDict)


class KeyLinks:
    """Maps a block's key on an engine's first rank to its keys on the other ranks, and to the engine's own block hash.

    Ranks hash the same tokens to different keys. This map lets an operator address a block on all ranks with one key. Every
    rank's pool has a KeyLinks object, but only the first rank's keeps the mappings.

    Attributes:
        is_stored: Returns whether the pool stores a key's block. If it does not, the key's mappings are eventually dropped.
        salt: The latest salt, such as a weight version, that the engine has hashed into its block keys, or "".
    """

    def __init__(self, is_stored: Callable[[BlockKey], bool] = lambda _: False) -> None:
        self.is_stored = is_stored
        self.salt = ""
        self._client_salts: tuple[str, ...] = ()
        self._next_salt = ""  # The salt of an SGLang instance's current weights, until it stores a block.
        self._group = RankGroup()
        self._rank = 0
        self._rank_keys = create_key_map()
        self._engine_hashes = create_key_map(_ENGINE_HASH_BYTES)

    @property
    def client_salts(self) -> tuple[str, ...]:
        """The salts that clients have used or announced, newest first."""
        return (self._next_salt, *self._client_salts) if self._next_salt else self._client_salts

    def note_salt(self, salt: str) -> None:
        """Remember the salt that a client hashes into its block keys, so that operators can look up its prompts by token IDs."""
        if salt.startswith(NAMED_SALT):
            self._next_salt = salt
        elif salt not in self._client_salts and is_client_salt(salt):
            self._client_salts = (salt, *self._client_salts)[:_MAX_CLIENT_SALTS]

    def note_write_salt(self, salt: str) -> None:
        """Remember the salt of the latest write, which replaces one that an engine has only announced."""
        self.note_salt(salt)
        self.salt = salt
        self._next_salt = ""

    def join(self, group: RankGroup, local_rank: int, tp_size: int) -> None:
        self._group = group
        self._rank = local_rank
        group.members[local_rank] = self
        group.tp_size = tp_size

    def record(self, request: str, keys: Sequence[BlockKey], engine_hashes: Sequence[bytes] = ()) -> None:
        """Record this rank's block keys for a prompt, to match them with the other ranks' keys for the same tokens.

        ``request`` is an ID that all ranks use for this prompt. Once all have recorded their keys, these are matched by position.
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
        """Given a block's ``key`` on an engine's first rank, return its keys on the other ranks, or () if they are unknown.

        Each tensor-parallel rank hashes the same tokens to a different key.
        """
        row = self._rank_keys.get(key) or b""
        return tuple(BlockKey(row[at : at + KEY_BYTES]) for at in range(0, len(row), KEY_BYTES))

    def find_engine_hashes(self, keys: Sequence[BlockKey]) -> tuple[bytes, ...]:
        """Translate kvferry's block ``keys`` to the inference engine's own block hashes, omitting those that are unknown."""
        return tuple(filter(None, map(self._engine_hashes.get, keys)))

    def _link_ranks(self, keys: Sequence[BlockKey], rows: Sequence[bytes]) -> None:
        """Map each of the first rank's block ``keys`` to the keys that the engine's other ranks use for the same block.

        ``rows[i]`` has the other ranks' keys for ``keys[i]``. To bound the map's size, this also drops some old entries whose
        blocks have left the pool.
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
