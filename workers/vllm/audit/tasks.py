"""Tracks audit tasks in the scheduler: keeps their KV blocks allocated, and gathers the ranks' results. Pure (no I/O)."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import count

from kvferry.workers.audit.keeper import WEIGHTS_CHANGED
from kvferry.workers.vllm.compat.types import BlockPool, KVCacheBlock
from kvferry.workers.vllm.identity.weights import WeightIdentity
from kvferry.workers.vllm.messages.audit import RankSketch, SketchTask, Span
from kvferry.workers.vllm.messages.store import Adapter


@dataclass(slots=True, eq=False)
class Results:
    """The ranks' results of an audit, which checks a request's KV. They cover one attempt to compute the request.

    Attributes:
        identity: Identifies the engine's weights at the request's prefix cache lookup. The audit is cancelled if they have
            changed by the end of the prefill.
        weights: Identifies each rank's weights and LoRA adapter at the end of the prefill.
        pending: The IDs of the audit tasks that the ranks have not finished.
    """

    identity: WeightIdentity
    records: deque[str] = field(default_factory=deque)
    has_records: bool = False
    weights: dict[int, str] = field(default_factory=dict)
    skipped: set[str] = field(default_factory=set)
    obstacle: str = ""
    pending: set[int] = field(default_factory=set)


@dataclass(slots=True)
class _Pending:
    results: Results
    blocks: list[KVCacheBlock]
    num_ranks: int  # The number of ranks that have not finished this audit task yet.


class Tasks:
    """Tracks the KV reads (tasks) that the ranks perform for audits, and keeps vLLM from reusing those blocks meanwhile.

    A cancelled task's blocks are released without waiting for the ranks. That is safe, because the ranks only read the blocks and
    their results are ignored.
    """

    def __init__(self, pool: BlockPool, num_ranks: int) -> None:
        self._pool = pool
        self._num_ranks = num_ranks
        self._numbers = count(1)
        self._pending: dict[int, _Pending] = {}
        self._unsent: list[SketchTask] = []

    @property
    def is_busy(self) -> bool:
        return bool(self._pending or self._unsent)

    def start(
        self,
        results: Results,
        spans: Sequence[Span],
        seed: int | None = None,
        adapter: Adapter | None = None,
        *,
        is_urgent: bool = False,
    ) -> None:
        if not spans or results.obstacle:
            return
        blocks: list[KVCacheBlock] = []
        # Make equal tuples of block IDs one object, so that pickle serializes them only once in the message to the ranks.
        held: dict[tuple[int, ...], tuple[int, ...]] = {}
        shared = [span if span.is_volatile else replace(span, blocks=held.setdefault(span.blocks, span.blocks)) for span in spans]
        for ids in () if is_urgent else held:
            blocks += map(self._pool.blocks.__getitem__, ids)
        self._pool.touch(blocks)
        number = next(self._numbers)
        results.pending.add(number)
        self._pending[number] = _Pending(results, blocks, self._num_ranks)
        self._unsent.append(SketchTask(number, tuple(shared), seed, adapter, is_urgent))

    def take_unsent(self) -> tuple[SketchTask, ...]:
        tasks = tuple(self._unsent)
        self._unsent.clear()
        return tasks

    def apply(self, report: RankSketch, identity: WeightIdentity) -> None:
        """Add one rank's KV hashes to the results of their audit, a check that the engine's KV is correct.

        ``identity`` identifies the engine's current weights. The audit is cancelled if they turn out to have changed.
        """
        if (task := self._pending.get(report.number)) is None:
            return
        results = task.results
        results.records += report.records
        results.has_records |= bool(report.records)
        results.skipped.update(report.skipped)
        task.num_ranks -= report.is_done
        if not task.num_ranks:
            self._end(report.number)
        if report.weights:
            results.weights[report.rank] = report.weights
            if identity.salt is None or identity != results.identity:
                self.cancel(results, WEIGHTS_CHANGED)
        if report.obstacle:
            self.cancel(results, report.obstacle)

    def cancel(self, results: Results, obstacle: str) -> None:
        results.obstacle = results.obstacle or obstacle
        results.records.clear()
        for number in sorted(results.pending):
            self._end(number)
            self._unsent.append(SketchTask(number))

    def cancel_all(self, obstacle: str) -> None:
        for task in list(self._pending.values()):
            self.cancel(task.results, obstacle)

    def _end(self, number: int) -> None:
        task = self._pending.pop(number)
        task.results.pending.remove(number)
        # Free the last blocks first. vLLM evicts blocks in the order in which they were freed, and should keep a prompt's start
        # longest.
        self._pool.free_blocks(reversed(task.blocks))
