"""Traversal of the prefix tree that stored blocks form.

Each block records the key of its parent, the preceding block of its prefix. The parent may no longer be stored.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Protocol, TypeVar

from kvferry.keys import BlockKey
from kvferry.kvstore.holds import Block


class _Link(Protocol):
    """A stored block, in memory or on disk. ``parent`` is the key of the preceding block in its prefix, if any."""

    @property
    def parent(self) -> BlockKey | None: ...


L = TypeVar("L", bound=_Link)


def stored_prefix(stored: Mapping[BlockKey, Block], keys: Iterable[BlockKey]) -> list[Block]:
    """Return the blocks of the longest stored prefix of ``keys``."""
    found = []
    for key in keys:
        block = stored.get(key)
        if block is None:
            break
        found.append(block)
    return found


def find_with_ancestors(stored: Mapping[BlockKey, L], keys: Iterable[BlockKey], *, whole: bool = False) -> dict[BlockKey, L]:
    """Return the stored blocks among ``keys`` and their ancestors, parents before children. O(blocks found).

    If ``whole`` is set, omit blocks that have a missing ancestor, because no lookup can reach them.
    """
    found: dict[BlockKey, L] = {}
    broken: set[BlockKey] = set()
    for last in keys:
        chain: list[tuple[BlockKey, L]] = []
        key: BlockKey | None = last
        while key is not None and key not in found and key not in broken and (block := stored.get(key)) is not None:
            if len(chain) == len(stored):
                break  # Stop walking up the parents, because an engine has supplied keys that form a cycle.
            chain.append((key, block))
            key = block.parent
        if not whole or key is None or key in found:
            found.update(reversed(chain))
        else:
            broken.update(key for key, _ in chain)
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


def prompt(stored: Mapping[BlockKey, Block], last: Block) -> tuple[BlockKey, ...]:
    """Return the keys from the first block of the prefix to ``last``, or an empty tuple if one of them is not stored."""
    keys: list[BlockKey] = []
    entry: Block | None = last
    while entry is not None and entry.key is not None and len(keys) < len(stored):
        keys.append(entry.key)
        if entry.parent is None:
            return tuple(reversed(keys))
        entry = stored.get(entry.parent)
    return ()
