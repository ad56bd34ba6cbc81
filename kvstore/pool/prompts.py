"""Lists, pins and evicts cached prefixes for the ``kvferry blocks`` command.

An operator identifies a prefix by its last block key in hex (``digits``), which may be abbreviated like a Git commit hash.
Looking up a complete key in a ``BlockPool`` is O(prefix length). Resolving an abbreviated key scans all stored blocks.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping, Sequence

from kvferry.common.protocol.tail_keys import is_tail
from kvferry.errors import ConfigError, InvalidRequestError
from kvferry.keys import NO_NAMESPACE, BlockKey
from kvferry.kvstore.disk.records import Record
from kvferry.kvstore.holds import Block
from kvferry.kvstore.pool import BlockPool
from kvferry.stored import StoredPrompt
from kvferry.types import BlockState, Pin

Entry = Block | Record
"""A block in memory, or the record of a block that is only on disk."""


def ages(pool: BlockPool, keys: Sequence[BlockKey], now: float) -> tuple[float | None, ...]:
    """Return the seconds since each key was stored, or None for a missing key. O(keys)."""
    stored = pool.stored()
    return tuple(now - stored[key].stored_at if key in stored else None for key in keys)


def pin_prompt(pool: BlockPool, digits: str, pin: Pin | None) -> int:
    """Protect a cached prefix from eviction (pin it), or unpin it if ``pin`` is None.

    ``digits`` are the leading hex digits of the key of the prefix's last block. Unpinning leaves blocks pinned if another pinned
    prefix shares them.

    Returns:
        The number of blocks pinned or unpinned. Unpinning a prefix of a longer pinned prefix changes no block, but still returns
            its length.

    Raises:
        InvalidRequestError: Several keys start with ``digits``.
        OutOfBlocksError: Too many blocks would have hard pins, which forbid eviction instead of delaying it.
    """
    key = named(pool.stored(), digits)
    if key is None:
        return 0
    if pin:
        return pool.pin((key,), pin)
    was_pinned = key in pool.pinned
    num_unpinned = pool.unpin_prefix(key)
    return len(keys_up_to(pool, key)) if was_pinned and pool.stored()[key].pin else num_unpinned


def list_extensions(pool: BlockPool, key: BlockKey) -> list[BlockKey]:
    """Return the keys of the blocks in memory that extend the prefix ending at ``key`` by one block of tokens.

    Blocks with a hybrid model's sliding window or recurrent state are left out.
    """
    return [child for block in list(pool.tree.get_children(key)) if (child := block.key) and not is_tail(child)]


def evictable(stored: Mapping[BlockKey, Entry], digits: str, count_branches: Callable[[BlockKey], int]) -> BlockKey | None:
    """Return the first key of the part of a cached prefix that no other prefix shares, so that it can be evicted.

    Args:
        digits: The leading hex digits of the prefix's last block key. If no key matches, the result is None.
        count_branches: Returns a block's number of children in the prefix tree.

    Raises:
        InvalidRequestError: Several keys match.
        ConfigError: The prefix, or one that extends it, was pinned with ``kvferry blocks pin --hard``.
    """
    if (key := named(stored, digits)) is None:
        return None
    if isinstance(end := stored[key], Block) and end.pin is Pin.HARD:
        why = "the prefix is pinned with --hard, or is part of a longer one that is"
        raise ConfigError("no blocks were evicted", why=why, hint="Run `kvferry blocks unpin` first.")
    passed = {key}  # Track the visited keys, because an engine may have supplied keys that form a cycle.
    while (parent := stored[key].parent) and parent in stored and parent not in passed and count_branches(parent) <= 1:
        passed.add(key := parent)
    return key


def keys_up_to(pool: BlockPool, last: BlockKey) -> tuple[BlockKey, ...]:
    """Return all keys of the prefix that ends at ``last``, or none unless it is fully stored. O(prefix length)."""
    links = list(pool.tree.list_links((last,)))
    is_whole = links and links[0][1] is None
    return tuple(key for key, _ in links) if is_whole else ()


def rank_by_recency(end: Entry) -> tuple[int, float]:
    """Return a sort key that puts recently used prefixes first."""
    if isinstance(end, Record):
        return 2, -end.turn
    return int(end.state is BlockState.FREE), -end.used_at


def describe_prefix(key: BlockKey, end: Entry, num_blocks: int, now: float, num_branches: int = 0) -> StoredPrompt:
    """Return the entry that ``kvferry blocks`` lists for the prefix whose last block is ``end``. O(1)."""
    if isinstance(end, Record):
        return StoredPrompt(key, num_blocks, NO_NAMESPACE, None, None, on_disk=True, branches=num_branches)
    idle = max(0.0, now - end.used_at) if end.state is BlockState.FREE else None
    return StoredPrompt(key, num_blocks, end.namespace, idle, end.pin, hits=end.hits, branches=num_branches)


def parse_key(digits: str) -> BlockKey | None:
    """Parse a complete block key of 32 hex digits, or return None if ``digits`` is anything else, such as an abbreviation."""
    return BlockKey(bytes.fromhex(digits)) if re.fullmatch("[0-9a-f]{32}", digits) else None


def named(stored: Collection[BlockKey], digits: str) -> BlockKey | None:
    """Return the key whose hex form starts with ``digits``, or None. Raises InvalidRequestError if several match."""
    if full := parse_key(digits):
        return full if full in stored else None
    found = [key for key in stored if digits and key.hex().startswith(digits)]
    if len(found) > 1:
        raise InvalidRequestError(
            f"{len(found)} stored blocks have keys that start with {digits!r}", hint="Give more digits of the key.", field="key"
        )
    return found[0] if found else None
