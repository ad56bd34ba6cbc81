"""Remembers the last use of recent keys, also after their eviction, and derives from it the class of released blocks. Pure."""

from __future__ import annotations

import math
from bisect import bisect
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import IntEnum
from itertools import groupby, repeat

from kvferry.common.protocol.tail_keys import is_tail
from kvferry.keys import BlockKey
from kvferry.kvstore.eviction.adaptive.hazards import ReuseModel
from kvferry.kvstore.holds import Block

__all__ = ["SHAPE", "History", "Visit"]


class _Kind(IntEnum):
    REUSED = 0
    """Blocks that were used before."""
    EXTENDED = 1
    """Most of an earlier prompt, and the new blocks that continue it: the next turn of a session."""
    BRANCH = 2
    """New blocks that continue no prompt, although they may follow a shared prefix."""
    LAST = 3
    """The last of a prompt's new blocks, which the next turn of a chat often rewrites."""
    TAIL = 4
    """The windows and states of a hybrid model."""


# After its kind, these are the features of a class.
_TURN_EDGES = (1, 2, 3, 5, 9, 17, 33, 65)
_PAUSE_EDGES = (1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0)  # seconds
_LENGTH_EDGES = (2, 8, 32, 128, 512)  # blocks
SHAPE = (len(_Kind), len(_TURN_EDGES) + 1, len(_PAUSE_EDGES) + 1, len(_LENGTH_EDGES) + 1)

# A restore releases its blocks just before its request acquires them. That is one use, not two.
_MIN_PAUSE_SECONDS = 0.025
_MAX_AVERAGED_PAUSES = 8
# The table has two generations of this many keys, or of twice the pool. A key takes about 100 bytes.
_MIN_KEYS = 1 << 16


@dataclass(slots=True, eq=False)
class Visit:
    """One use of consecutive blocks that have the same past.

    Attributes:
        release: Its number in the model.
        num_turns: How many uses led up to this one. New blocks take it from the prefix that they extend.
        pause: The moving geometric mean of the seconds between those uses.
        prompt_end: The position after the last block that was released together with these.
        acquired_at: The last time at which any of the blocks was acquired again.
        last_key: The key of its last block, or None once some of its keys belong to a later visit.
    """

    class_: int = 0
    release: int = 0
    released_at: float = 0.0
    num_blocks: int = 0
    num_turns: int = 0
    pause: float = 0.0
    prompt_end: int = 0
    last_key: BlockKey | None = None
    acquired_at: float = -math.inf


@dataclass(slots=True)
class _Part:
    """A slice of a chain. ``length`` counts only the new blocks, if it has any."""

    first: int
    end: int
    kind: _Kind
    num_turns: int
    pause: float
    length: int
    whole: Visit | None = None  # It starts with all keys of this visit, which is updated in place to save rewriting them.


class History:
    """Classifies the releases of a pool of ``num_blocks`` blocks, and reports them and their reuses to ``model``."""

    def __init__(self, num_blocks: int) -> None:
        self.model = ReuseModel(SHAPE)
        self._max_keys = max(_MIN_KEYS, 2 * num_blocks)
        self._recent: dict[BlockKey, Visit] = {}
        self._earlier: dict[BlockKey, Visit] = {}

    def record(self, chain: Sequence[Block], keys: Sequence[BlockKey], now: float, skew: float) -> Iterator[tuple[Visit, slice]]:
        """Record the release of a chain, which lists parents first, and yield a visit for each part that has the same past.

        ``now`` is ``skew`` seconds ahead of the clock that the blocks' own times come from.
        """
        if len(self._recent) > self._max_keys:
            self._recent, self._earlier = {}, self._recent
        for part in self._split(chain, keys, skew):
            class_ = _classify(_Kind.TAIL if is_tail(keys[part.first]) else part.kind, part.num_turns, part.pause, part.length)
            release, num_turns = self.model.add_release(class_, now), 0 if part.kind == _Kind.BRANCH else part.num_turns
            visit = part.whole or Visit()
            self._recent.update(zip(keys[part.first + visit.num_blocks : part.end], repeat(visit)))
            visit.class_, visit.release, visit.released_at, visit.acquired_at = class_, release, now, -math.inf
            visit.num_turns, visit.pause, visit.prompt_end = num_turns, part.pause, chain[-1].place + 1
            visit.num_blocks, visit.last_key = part.end - part.first, keys[part.end - 1]
            yield visit, slice(part.first, part.end)

    def find_class(self, key: BlockKey) -> int:
        """Return the class of a key's latest release, or 0 if that has been forgotten."""
        visit = self._recent.get(key) or self._earlier.get(key)
        return visit.class_ if visit else 0

    def _split(self, chain: Sequence[Block], keys: Sequence[BlockKey], skew: float) -> list[_Part]:
        """Divide a chain where its past changes, and count the reuses. A session's next turn joins its earlier ones."""
        parts: list[_Part] = []
        end, before = 0, None
        for past, num_keys, is_whole in self._group(keys):
            first, end = end, end + num_keys
            if past is not None:
                num_turns, pause = self._count_reuse(
                    past, 0.0 if chain[first].hits else chain[first].stored_at + skew, end - first
                )
                whole, past.last_key = past if is_whole else None, None
                if before is not None and (before.released_at, before.num_turns) == (past.released_at, past.num_turns):
                    first, whole = parts[-1].first, parts.pop().whole
                parts.append(_Part(first, end, _Kind.REUSED, num_turns, pause, end - first, whole))
            elif before is not None and before.prompt_end - (place := chain[first].place) <= (place + 2) // 4:
                parts[-1].end, parts[-1].kind, parts[-1].length = end, _Kind.EXTENDED, end - first
            else:
                num_turns, pause = (parts[-1].num_turns, parts[-1].pause) if parts else (0, 0.0)
                parts.append(_Part(first, end, _Kind.BRANCH, num_turns, pause, end - first))
            before = past
        if before is None and (last := parts[-1]).end - last.first > 1:
            last.end -= 1
            parts.append(
                _Part(end - 1, end, _Kind.LAST, last.num_turns if last.kind == _Kind.EXTENDED else 0, last.pause, last.length)
            )
        return parts

    def _group(self, keys: Sequence[BlockKey]) -> Iterator[tuple[Visit | None, int, bool]]:
        """Yield the last visit of consecutive keys, their number, and whether they are known to be all of that visit's.

        A key identifies its prefix, so the two ends of a visit suffice to recognize it.
        """
        first = 0
        while first < len(keys) and (past := self._recent.get(keys[first])):
            if (end := first + past.num_blocks) > len(keys) or keys[end - 1] != past.last_key:
                break
            yield past, end - first, True
            first = end
        pasts = list(map(self._recent.get, keys[first:]))
        if self._earlier and not all(pasts):
            pasts = [past or self._earlier.get(key) for past, key in zip(pasts, keys[first:], strict=True)]
        yield from ((past, len(list(group)), False) for past, group in groupby(pasts))

    def _count_reuse(self, past: Visit, stored_at: float, num_blocks: int) -> tuple[int, float]:
        """Report a reuse to the model, and return the blocks' new number of turns and pause."""
        pause = max(past.acquired_at, stored_at) - past.released_at
        is_new_use = pause >= _MIN_PAUSE_SECONDS
        self.model.add_reuse(past.release, num_blocks / past.num_blocks, pause if is_new_use else None)
        if not is_new_use:
            return past.num_turns, past.pause
        weight = 1 / min(past.num_turns + 1, _MAX_AVERAGED_PAUSES)
        return past.num_turns + 1, pause**weight * past.pause ** (1 - weight)


def _classify(kind: _Kind, num_turns: int, pause: float, num_blocks: int) -> int:
    class_ = int(kind)
    for edges, value in ((_TURN_EDGES, num_turns), (_PAUSE_EDGES, pause), (_LENGTH_EDGES, num_blocks)):
        class_ = class_ * (len(edges) + 1) + bisect(edges, value)
    return class_
