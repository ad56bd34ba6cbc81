"""Chooses the few keys of a prefix that its holder reports to the directory, and that a reader looks up. Pure (no I/O).

A key stands for its whole prefix, so one in 16 is enough to find the holder, which can then say how far the match goes. These
*anchors* are chosen by their bytes, so holder and reader agree even if they count blocks from different starts. A holder also
reports the key at which a lookup can start, the first key of each branch, and the last key of each prefix, so that short
prefixes are found too.

Releases must agree on :func:`is_anchor`; see docs/design/formats.md.

A match without a reported key is missed if more than four nodes share the blocks before it, or if there are none before it. A
report does not name the tier, because only the holder knows whether its disk is fast enough for a reader.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

import numpy as np

from kvferry.common.protocol.extra_keys import get_page_id, is_extra, mark_extra
from kvferry.common.protocol.tail_keys import is_tail, mark_tail
from kvferry.keys import BlockKey
from kvferry.kvstore.disk.rows import Mask, Rows
from kvferry.kvstore.disk.search import KeyPattern

# An entry takes about 60 bytes in Redis, and a match ends this many blocks after its last anchor on average.
SPACING = 16
# A reader looks up this many keys after those that it has, to find where short prefixes end. After that, anchors suffice.
_NUM_DENSE_KEYS = 256
_MARKED = (KeyPattern.marked_by(mark_tail), KeyPattern.marked_by(mark_extra))


def is_anchor(key: BlockKey) -> bool:
    # The first byte is random in every kind of key. The last ones select a partition in Redis.
    return key[0] % SPACING == 0


def is_start(key: BlockKey, parent: BlockKey | None) -> bool:
    """Return whether a lookup can start at a block although it need not be an anchor.

    That is the first block of a prefix or a value, of a hybrid model's tail, or of a page in one of SGLang's extra pools.
    """
    if parent is None:
        return True
    if is_tail(key):
        return not is_tail(parent)
    return is_extra(key) and get_page_id(key) != get_page_id(parent)


def select_candidates(rows: Rows) -> Mask:
    """Return which keys are anchors, or may be starts even if they have a parent. Each row begins with a key's two words."""
    is_candidate: Mask = rows[:, 0] % SPACING == 0
    every_row = np.arange(len(rows))
    for pattern in _MARKED:
        is_candidate |= pattern.match(rows, every_row)
    return is_candidate


def find_last_anchor(keys: Sequence[BlockKey], end: int, start: int = 0) -> int | None:
    """Return the index of the last anchor in ``keys[start:end]``, if there is one."""
    for index in range(end - 1, start - 1, -1):
        if is_anchor(keys[index]):
            return index
    return None


def choose_lookup(keys: Sequence[BlockKey], num_stored: int) -> list[int]:
    """Return the indices of the keys with which a reader that has ``keys[:num_stored]`` finds the holders of more.

    The first is a key that the reader has, because a holder may have too few further blocks to report any of them.
    """
    indices = [find_last_anchor(keys, num_stored) or 0] if num_stored else []
    dense_end = min(len(keys), num_stored + _NUM_DENSE_KEYS)
    indices += range(num_stored, dense_end)
    indices += [index for index in range(dense_end, len(keys) - 1) if is_anchor(keys[index])]
    if dense_end < len(keys):
        indices.append(len(keys) - 1)
    return indices


def add_anchors(keys: Sequence[BlockKey], lengths: Sequence[int]) -> Sequence[int]:
    """Return the ascending prefix ``lengths``, and between each two the longest prefix that ends with an anchor."""
    if len(lengths) > len(keys):
        return lengths
    merged = [lengths[0]]
    for shorter, length in pairwise(lengths):
        anchor = find_last_anchor(keys, length, shorter)
        if anchor is not None and anchor + 1 < length:
            merged.append(anchor + 1)
        merged.append(length)
    return merged
