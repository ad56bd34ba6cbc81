"""Remembers the last use of recent block keys, even evicted ones, and classifies blocks by that history to predict reuse.

Pure (no I/O).
"""

from __future__ import annotations

from bisect import bisect
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from enum import IntEnum
from itertools import groupby
from typing import NamedTuple

from kvferry.common.protocol.tail_keys import is_tail
from kvferry.keys import BlockKey
from kvferry.kvstore.eviction.adaptive.guard import LruGuard
from kvferry.kvstore.eviction.adaptive.hazards import ReuseModel
from kvferry.kvstore.eviction.adaptive.visits import MAX_TURNS, Visit, VisitLog


class _Kind(IntEnum):
    REUSED = 0
    """Blocks that an earlier request has used too, unless the current request is the next turn of that conversation."""
    EXTENDED = 1
    """A conversation's next turn: blocks that repeat most or all of an earlier prompt, and the new blocks after them."""
    BRANCH = 2
    """New blocks that are not the next turn of a known conversation. They may follow a shared prefix, such as a system prompt."""
    LAST = 3
    """The last of a prompt's new blocks, which the next turn of a chat often rewrites."""
    TAIL = 4
    """Blocks that hold a hybrid model's sliding-window KV or recurrent state."""


# To predict reuse, blocks are classified by their conversation's number of turns, the pause between its turns, and the number of
# blocks. These are the bin edges of the three features.
_TURN_EDGES = (1, 2, 3, 5, 9, 17, 33, 65)
# These bin edges classify blocks by the pause between their conversation's turns, in seconds.
_PAUSE_EDGES = (1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0)
# To predict reuse, consecutive blocks that a request uses are classified by their number. These are the bin edges.
_LENGTH_EDGES = (2, 8, 32, 128, 512)
SHAPE = (len(_Kind), len(_TURN_EDGES) + 1, len(_PAUSE_EDGES) + 1, len(_LENGTH_EDGES) + 1)

# Two uses of a block within this time count as one. Otherwise, restoring a block from a lower tier and then handing it to the
# waiting request would look like a reuse.
_MIN_PAUSE_SECONDS = 0.025
_MAX_AVERAGED_PAUSES = 8
# The last use is remembered for this many block keys, plus 2.5 per block of the pool. That includes evicted blocks, whose keys
# take 8 bytes each in the C++ extension.
_MIN_KEYS = 1 << 17
_MIN_VISITS = 1 << 16
_BLOCKS_PER_VISIT = 8
# Pools of at least this many blocks split each refit of the model that predicts reuse into steps, so that no single eviction
# waits for all of it. Evictions use the old predictions until the last step, which in so large a pool affects only a small share
# of the blocks.
_MIN_GRADUAL_BLOCKS = 1 << 17
# Besides KV, clients can store byte strings (values) that span several blocks. Once the eviction policy detects such values, it
# evicts each value's blocks together for at least this many further cache accesses.
_MIN_VALUE_VISITS = 4096
# Besides KV, clients can store byte strings that span several blocks and are best evicted whole. A read of one starts with its
# first block alone, whereas a KV lookup asks for a whole prefix. The policy assumes that it caches such strings once _MIN_SIGNS
# first-block reads have missed, at most _MAX_SIGN_GAP cache accesses apart.
_MIN_SIGNS = 4
_MAX_SIGN_GAP = 64


class Group(NamedTuple):
    """Consecutive blocks that a request has just released, and that were also used together the previous time.

    Attributes:
        visit: The sequence number of that previous use, or 0 if none is known.
        key: The first block's key.
        place: The first block's index in the prompt's blocks.
        stored_at: When the first block was cached.
        acquired_at: When a request last took the first block from the cache, or 0 if none has since it was cached.
    """

    starts_chain: bool
    visit: int
    num_blocks: int
    key: BlockKey
    place: int
    stored_at: float
    acquired_at: float


@dataclass(slots=True)
class _Part:
    """Consecutive blocks of a prefix that have the same access history, and so get the same prediction of reuse.

    ``length`` is the size in blocks that the predictor sees. If the latest request appended new blocks to cached ones, it counts
    only the new blocks.
    """

    num_blocks: int
    kind: _Kind
    num_turns: int
    pause: float
    length: int
    is_tail: bool


class History:
    """Remembers how a pool's blocks were used, and groups blocks with similar past use into classes to predict their reuse.

    It reports each use to ``model``, which makes the predictions, and to ``guard``, which compares the policy's hits with LRU's.

    A pool may also store *values*, which are clients' multi-block byte strings. All blocks of a value get one class, because it
    is useless unless whole. A value is tracked by its first block's key: only that key stays the same when the value is stored
    again, and a lookup that misses asks for no other.

    Attributes:
        find_visits: Returns the sequence number of each key's latest use, or 0. The policy sets this to the native core's
            function.
    """

    def __init__(self, num_blocks: int) -> None:
        self.model = ReuseModel(SHAPE)
        self.model.is_gradual = num_blocks >= _MIN_GRADUAL_BLOCKS
        self.guard = LruGuard(num_blocks)
        self.max_keys = _MIN_KEYS + 5 * num_blocks // 2
        self.find_visits: Callable[[Sequence[BlockKey]], list[int]] = lambda keys: [0] * len(keys)
        self._visits = VisitLog(max(_MIN_VISITS, num_blocks // _BLOCKS_PER_VISIT))
        self._values_until = 0
        self._latest_sign = 0
        self._num_signs = 0

    @property
    def has_values(self) -> bool:
        return self._visits.latest < self._values_until

    @property
    def should_follow_lru(self) -> bool:
        """Whether to evict in LRU order, because evicting by predicted reuse is too risky.

        That is so in three cases. LRU would have had clearly more hits. Or clients do not store blocks again after a miss, so a
        wrong eviction loses all later hits. Or cached blocks are older than the recorded access history.
        """
        return self.guard.is_behind or self.guard.are_evictions_final or self.guard.count_visits() > self._visits.capacity

    def expect_values(self) -> None:
        self._values_until = self._visits.latest + max(_MIN_VALUE_VISITS, 2 * self.guard.count_visits())

    def classify(self, chain: Sequence[Group], now: float, skew: float, num_alike: int = 1) -> list[Visit]:
        """Record that a request has released a prefix, and classify its blocks so that their reuse can be predicted.

        Consecutive blocks with the same history of earlier uses are classified together. Return one :class:`Visit`, the record of
        this use, for each such range.

        Args:
            chain: The prefix's blocks in token order.
            now: The time on the eviction policy's clock.
            skew: The seconds by which that clock is ahead of the pool's clock, which timestamps the blocks.
            num_alike: The number of values for which ``chain`` stands. It then has one group, and they share one visit.
        """
        prompt_end = chain[-1].place + chain[-1].num_blocks
        visits = []
        for part in self._split(chain, skew, num_alike):
            class_ = _classify(_Kind.TAIL if part.is_tail else part.kind, part.num_turns, part.pause, part.length)
            release = self.model.sample_release(class_, now, self.guard.count_visits())
            num_turns = 0 if part.kind == _Kind.BRANCH else part.num_turns
            visit = Visit(class_, release, now, part.num_blocks * num_alike, num_turns, part.pause, prompt_end)
            self._visits.append(visit)
            self.guard.add_visit(visit.number, visit.num_blocks)
            visits.append(visit)
        return visits

    def count_miss(self, keys: Sequence[BlockKey], num_found: int, now: float) -> None:
        """Count a lookup's misses on evicted blocks as reuses.

        Otherwise, kinds of blocks that are evicted early would seem never to be wanted, and the policy could not learn to keep
        them.
        """
        for number, num_keys in _count_repeats(self.find_visits(keys[num_found:])):
            if (past := self._visits.get(number)) is None:
                continue
            num_missed = past.chain_blocks if len(keys) == 1 and self._is_value(past) else num_keys
            if past.chain_blocks < past.num_blocks:  # The misses of the visit's values add up.
                num_missed = min(past.num_missed + num_missed, past.num_blocks)
            if num_missed > past.num_missed:
                self._report(past, num_missed - past.num_missed, now - past.released_at, is_hit=False)
                self.guard.count_missed(num_missed - past.num_missed)
                past.num_missed = num_missed
                self._visits.update(past)

    def find_class(self, key: BlockKey) -> int:
        """Return a block's class, the number of the group of similarly used blocks from which its reuse is predicted.

        The class was assigned at the block's latest use. Return 0 if that use is no longer remembered.
        """
        return self._visits.get_class(self.find_visits((key,))[0])

    def _split(self, chain: Sequence[Group], skew: float, num_alike: int) -> list[_Part]:
        """Split a finished request's blocks into ranges with the same history of use, each of which gets one eviction priority.

        A conversation's new turn stays in one range with its earlier turns. This also records each reuse of a block in the
        statistics from which future reuse is predicted.
        """
        parts: list[_Part] = []
        before = None
        for group in chain:
            past = self._visits.get(group.visit)
            size = group.num_blocks
            if past is None and before is not None and before.prompt_end - group.place <= (group.place + 2) // 4:
                parts[-1].num_blocks += size
                parts[-1].kind = _Kind.EXTENDED
                parts[-1].length = size
            elif past is None:
                num_turns = parts[-1].num_turns if parts else 0
                pause = parts[-1].pause if parts else 0.0
                parts.append(_Part(size, _Kind.BRANCH, num_turns, pause, size, is_tail(group.key)))
            else:
                is_hit = group.acquired_at >= past.released_at
                is_head = size == 1 and not group.place and not is_hit and self._is_value(past)
                num_reused = past.chain_blocks if is_head else size
                num_turns, pause = self._count_reuse(past, group, num_reused * num_alike, skew, is_hit=is_hit)
                if is_head:
                    size = sum(each.num_blocks for each in chain)
                    return [_Part(size, _Kind.REUSED, num_turns, pause, size, is_tail=False)]
                if before is not None and (before.released_at, before.num_turns) == (past.released_at, past.num_turns):
                    size += parts.pop().num_blocks
                elif group.place == 1 and parts and self.has_values and past.chain_blocks > size:
                    # A byte string that a client has stored can span several blocks, which should share one eviction priority.
                    # Its first block was read separately from these remaining ones, so merge the two ranges.
                    size += parts.pop().num_blocks
                parts.append(_Part(size, _Kind.REUSED, num_turns, pause, size, is_tail(group.key)))
            before = past
        last = parts[-1]
        if before is None and last.num_blocks > 1 and not last.is_tail and num_alike == 1 and not self.has_values:
            last.num_blocks -= 1
            num_turns = last.num_turns if last.kind == _Kind.EXTENDED else 0
            parts.append(_Part(1, _Kind.LAST, num_turns, last.pause, last.length, is_tail=False))
        return parts

    def _is_value(self, past: Visit) -> bool:
        """Record a lookup of only a prefix's first block, and guess whether the pool stores byte strings instead of KV.

        Clients' byte strings (values) are best evicted whole. A client reads one by first requesting its first block alone, so
        several such lookups in close succession suggest values. ``past`` is the block's previous use.
        """
        if past.prompt_end > 1 and past.num_blocks >= past.prompt_end - 1:
            self._num_signs = self._num_signs + 1 if self._visits.latest - self._latest_sign <= _MAX_SIGN_GAP else 1
            self._latest_sign = self._visits.latest
            if self._num_signs >= _MIN_SIGNS:
                self.expect_values()
        return self.has_values

    def _count_reuse(self, past: Visit, group: Group, num_blocks: int, skew: float, *, is_hit: bool) -> tuple[int, float]:
        """Train the reuse predictor: ``num_blocks`` blocks of the earlier request ``past`` have been used again.

        A cache miss also counts as a reuse, so blocks that were counted at a miss are not counted again when they are stored.

        Returns the conversation's updated number of turns, and its mean pause between turns in seconds.
        """
        pause = (group.acquired_at if is_hit else group.stored_at + skew) - past.released_at
        num_counted = 0 if is_hit else min(num_blocks, past.num_missed)
        if not is_hit:
            self.guard.count_replaced(num_blocks)
        if num_counted:
            past.num_missed -= num_counted
            self._visits.update(past)
        if num_counted < num_blocks:
            self._report(past, num_blocks - num_counted, pause, is_hit=is_hit)
        self.guard.supersede(past.number, num_blocks)
        if pause < _MIN_PAUSE_SECONDS:
            return past.num_turns, past.pause
        weight = 1 / min(past.num_turns + 1, _MAX_AVERAGED_PAUSES)
        return min(past.num_turns + 1, MAX_TURNS), pause**weight * past.pause ** (1 - weight)

    def _report(self, past: Visit, num_blocks: int, pause: float, *, is_hit: bool) -> None:
        is_new_use = pause >= _MIN_PAUSE_SECONDS or not is_hit
        if past.release >= 0:
            self.model.add_reuse(past.release, min(1.0, num_blocks / past.num_blocks), pause if is_new_use else None)
        if is_new_use:
            self.guard.count_reuse(past.number, num_blocks, is_hit=is_hit)


def _count_repeats(numbers: Iterable[int]) -> list[tuple[int, int]]:
    """Run-length encode ``numbers``, the sequence number of each block's last use, as (number, count) pairs.

    Blocks whose last use is unknown (0) join the run that follows them, if there is one.
    """
    repeats: list[tuple[int, int]] = []
    for number, run in groupby(numbers):
        num_keys = len(list(run))
        while repeats and repeats[-1][0] in (0, number):
            num_keys += repeats.pop()[1]
        repeats.append((number, num_keys))
    return repeats


def _classify(kind: _Kind, num_turns: int, pause: float, num_blocks: int) -> int:
    class_ = int(kind)
    for edges, value in ((_TURN_EDGES, num_turns), (_PAUSE_EDGES, pause), (_LENGTH_EDGES, num_blocks)):
        class_ = class_ * (len(edges) + 1) + bisect(edges, value)
    return class_
