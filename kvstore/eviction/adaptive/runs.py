"""Keeps the adaptive policy's eviction order without the native core.

A *run* is blocks that were last used together. Pure (no I/O).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import compress, count, repeat
from operator import attrgetter

import numpy as np
from numpy.typing import NDArray

from kvferry.keys import BlockKey
from kvferry.kvstore.eviction.adaptive.visits import Visit
from kvferry.kvstore.holds import Block

Estimator = Callable[[NDArray[np.intp], NDArray[np.float64]], NDArray[np.float64]]

_get_key = attrgetter("key")
_get_parent = attrgetter("parent")
_MIN_RANKED = 64
# This tiny factor breaks ties between equal eviction scores. Blocks that were used later score slightly higher, so that the
# oldest are evicted first.
_TIE_BREAK = 1e-13


@dataclass(slots=True, eq=False)
class _Run:
    """Consecutive cached blocks that were last used together, and that share one eviction score.

    ``anchors`` are the keys of these blocks' parents outside the run, which must not be evicted before it.

    While a request uses the blocks, they move from ``blocks`` to ``acquired``. They can later move back in one step, which saves
    updating each block on every turn of a conversation. That shortcut is off once one of them has joined another run.
    """

    visit: Visit
    blocks: list[Block]
    anchors: Sequence[BlockKey | None]
    row: int
    acquired: Sequence[Block] = ()


class Runs:
    """The evictable blocks of a pool of ``num_blocks``, grouped into *runs* of consecutive blocks that were last used together.

    Each eviction ranks all runs at once, in NumPy.
    """

    def __init__(self, num_blocks: int) -> None:
        # Maps each block to its run, the consecutive blocks with which it was last used. The entry stays while a request uses the
        # block, so that the same run object can take it back afterwards.
        self._run_of: dict[Block, _Run] = {}
        self._num_blocks = 0
        # For each block key, the number of cached runs that continue its prefix. A block that has any cannot be evicted yet.
        self._num_anchored: Counter[BlockKey | None] = Counter()
        self._runs: list[_Run] = []
        # The run (blocks that were last used together) that was evicted from most recently. If some of its blocks remain, the
        # next eviction can take them first.
        self._cut: _Run | None = None
        # The following arrays have one element per run (consecutive blocks that were last used together), so that NumPy can rank
        # all runs at once.
        self._classes = np.zeros(num_blocks, np.intp)
        self._times = np.zeros(num_blocks)
        self._releases = np.zeros(num_blocks, np.intp)

    def __len__(self) -> int:
        return self._num_blocks

    def get_visit(self, block: Block) -> Visit:
        return self._run_of[block].visit

    def add(self, visit: Visit, blocks: list[Block]) -> None:
        self._num_blocks += len(blocks)
        row = len(self._runs)
        run = self._run_of.get(blocks[0])
        if run is not None and run.acquired and run.acquired == blocks[: len(run.acquired)]:
            new = blocks[len(run.acquired) :]
            run.visit = visit
            run.blocks = blocks
            run.anchors = (blocks[0].parent,)
            run.row = row
            run.acquired = ()
            if run is self._cut:
                self._cut = None
        else:
            new = blocks
            run = _Run(visit, blocks, (blocks[0].parent,), row)
        for earlier in filter(None, set(map(self._run_of.get, new))):
            earlier.acquired = ()
        self._runs.append(run)
        self._classes[row] = visit.class_
        self._times[row] = visit.released_at
        self._releases[row] = visit.number
        self._run_of.update(zip(new, repeat(run)))
        self._num_anchored[blocks[0].parent] += 1

    def remove(self, blocks: Iterable[Block]) -> None:
        listed = list(blocks)
        self._num_blocks -= len(listed)
        first = 0
        while first < len(listed) and (num_removed := self._remove_leading(listed, first)):
            first += num_removed
        removed = set(listed[first:])
        for run in dict.fromkeys(map(self._run_of.__getitem__, listed[first:])):
            self._shrink_run(run, [block for block in run.blocks if block not in removed])

    def evict(self, count: int, estimate_values: Estimator, *, finishes_runs: bool) -> list[Block]:
        """Evict and return the ``count`` blocks with the lowest expected hit rate.

        If ``finishes_runs`` is set and the previous call evicted only part of a run (blocks that were last used together), the
        rest of that run goes first. This is for clients' multi-block values, which are useless once a block is missing.
        """
        evicted: list[Block] = []
        if finishes_runs and self._cut is not None and self._cut.blocks:
            self._evict_in_order((self._cut,), count, evicted)
        for num_ranked in (count + _MIN_RANKED, len(self._runs)):
            self._evict_in_order(self._rank(num_ranked, estimate_values), count, evicted)
            if len(evicted) == count:
                return evicted
        # A run of blocks is normally evicted only after the runs that extend its prefix. If block keys form a cycle, no run in it
        # ever qualifies, so evict what remains in any order.
        while self._runs and len(evicted) < count:
            evicted += self._take(self._runs[-1], min(count - len(evicted), len(self._runs[-1].blocks)))
        return evicted

    def _rank(self, max_runs: int, estimate_values: Estimator) -> list[_Run]:
        """Return the ``max_runs`` runs of cached blocks that promise the fewest hits, in eviction order. Ties go oldest first."""
        rows = slice(len(self._runs))
        values = estimate_values(self._classes[rows], self._times[rows])
        values *= 1 + _TIE_BREAK * (self._releases[rows] - self._releases[0])
        chosen = values.argpartition(max_runs)[:max_runs] if max_runs < len(values) else np.arange(len(values))
        return list(map(self._runs.__getitem__, chosen[values[chosen].argsort()].tolist()))

    def _evict_in_order(self, ranked: Iterable[_Run], max_blocks: int, evicted: list[Block]) -> None:
        """Append blocks to ``evicted`` until it has ``max_blocks``, taking them from the runs of cached blocks in ``ranked``.

        The runs are taken in order, except that a block is postponed until all blocks that extend its prefix have been evicted.
        """
        waiting: dict[BlockKey | None, _Run] = {}
        for next_run in ranked:
            due = [next_run]
            while due and len(evicted) < max_blocks:
                run = due.pop()
                last = run.blocks[: -1 - (max_blocks - len(evicted)) : -1]
                has_children = map(self._num_anchored.__contains__, map(_get_key, last))
                evicted += self._take(run, next(compress(count(), has_children), len(last)))
                if run.blocks:
                    waiting[run.blocks[-1].key] = run
                else:
                    due += [waiting.pop(key) for key in run.anchors if key in waiting and key not in self._num_anchored]
            if len(evicted) == max_blocks:
                return

    def _take(self, run: _Run, num_blocks: int) -> list[Block]:
        """Remove the last ``num_blocks`` from a run of consecutive cached blocks, and return them in reverse token order."""
        taken = run.blocks[: -1 - num_blocks : -1]
        del run.blocks[len(run.blocks) - num_blocks :]
        self._num_blocks -= len(taken)
        if taken:
            self._cut = run
        if not run.blocks:
            self._drop_run(run)
        return taken

    def _remove_leading(self, blocks: list[Block], first: int) -> int:
        """Try to take several blocks, from ``blocks[first]`` on, out of the eviction order in one step. Return how many.

        The order is kept in runs of blocks that were last used together. This fast path applies only if the blocks make up the
        first half or more of one run. Otherwise it returns 0 and changes nothing.
        """
        run = self._run_of[blocks[first]]
        leading = blocks[first : first + len(run.blocks)]
        if 2 * len(leading) < len(run.blocks) or leading != run.blocks[: len(leading)]:
            return 0
        rest = self._runs[run.row] = _Run(run.visit, [], run.anchors, run.row)
        self._shrink_run(rest, run.blocks[len(leading) :])
        self._run_of.update(zip(rest.blocks, repeat(rest)))
        run.blocks = []
        run.acquired = leading
        return len(leading)

    def _shrink_run(self, run: _Run, remaining: list[Block]) -> None:
        run.blocks = remaining
        if remaining:
            self._release_anchors(run)
            run.anchors = list(set(map(_get_parent, remaining)).difference(map(_get_key, remaining)))
            self._num_anchored.update(run.anchors)
        else:
            self._drop_run(run)

    def _drop_run(self, run: _Run) -> None:
        self._release_anchors(run)
        if (last := self._runs.pop()) is not run:
            row = last.row = run.row
            self._runs[row] = last
            visit = last.visit
            self._classes[row] = visit.class_
            self._times[row] = visit.released_at
            self._releases[row] = visit.number

    def _release_anchors(self, run: _Run) -> None:
        for key in run.anchors:
            if num_others := self._num_anchored.pop(key) - 1:
                self._num_anchored[key] = num_others
