"""Traversal of the prefix tree that stored blocks form.

Each block records the key of its parent, the preceding block of its prefix. The parent may no longer be stored.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping

from kvferry.keys import BlockKey
from kvferry.kvstore.holds import Block


def stored_prefix(stored: Mapping[BlockKey, Block], keys: Iterable[BlockKey]) -> list[Block]:
    """Return the blocks of the longest stored prefix of ``keys``."""
    found = []
    for key in keys:
        block = stored.get(key)
        if block is None:
            break
        found.append(block)
    return found


def walk_evictable(
    stored: Mapping[BlockKey, Block],
    continued: Mapping[BlockKey, int],
    may_go: Callable[[Block], bool],
    leaves: Iterable[Block] | None = None,
) -> Iterator[Block]:
    """Yield the blocks that may be evicted, because the predicate ``may_go`` accepts them and all of their descendants.

    Prefixes are walked oldest first, each from its last block backwards. ``continued`` maps each key to its number of stored
    children. ``leaves``, if given, are the childless blocks to start from, which saves searching for them.
    """
    num_yielded: Counter[BlockKey | None] = Counter()
    for end in (block for key, block in stored.items() if key not in continued) if leaves is None else leaves:
        block: Block | None = end
        while (
            block is not None
            and block.key is not None
            and num_yielded[block.key] == continued.get(block.key, 0)
            and may_go(block)
        ):
            yield block
            num_yielded[block.parent] += 1
            block = stored.get(block.parent) if block.parent is not None else None
