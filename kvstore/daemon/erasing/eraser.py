"""Applies bulk deletions (erases), such as of a tenant's data, to one storage tier, with retries and progress reports."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass

from kvferry.common import logs
from kvferry.common.backoff import double_delay
from kvferry.common.supervisor import restarting
from kvferry.common.waiting import wait_for_event
from kvferry.errors import KvferryError
from kvferry.kvstore.daemon.order.state import Order
from kvferry.kvstore.disk.closed_formats import UNKNOWN_WEIGHTS, Tally
from kvferry.kvstore.disk.dead_records import Cutoffs
from kvferry.kvstore.disk.stripes import DirectoryError
from kvferry.kvstore.order.floors import Floor, Scope
from kvferry.kvstore.order.messages import TierErasure

log = logging.getLogger(__name__)

_POLL_SECONDS = 0.05
_MIN_RETRY_SECONDS = 1.0
_MAX_RETRY_SECONDS = 30.0


@dataclass(eq=False)
class Eraser:
    """Carries out operators' requests to erase a tenant's or model's data in one storage tier. Event loop only.

    Args:
        sweep: Removes the data that the pending requests cover. It is retried after errors.
        describe_obstacle: Returns what is blocking a running ``sweep``, for progress reports, or "" if nothing is.
        amend: Adds what only the tier knows to a progress report.

    Attributes:
        left: The number of blocks that remained after the last ``sweep``, by (model digest, whether their tenant is known). The
            tier sets it, so that progress reports can count the blocks that could not be attributed.
        num_erased: The number of blocks that each erase has removed so far.
        pending: The erases that a running or later ``sweep`` has yet to finish.
    """

    tier: str
    order: Order
    sweep: Callable[[Cutoffs], Awaitable[None]]
    describe_obstacle: Callable[[], str] = str
    amend: Callable[[Floor, TierErasure], TierErasure] = lambda _, report: report

    def __post_init__(self) -> None:
        self.left: Counter[tuple[str, bool]] = Counter()
        self.pending: Cutoffs = {}
        self._floors = self.order.floors
        self._swept: dict[Scope, Floor] = {}
        self.num_erased: Counter[Scope] = Counter()
        # The last completed request to erase each tenant's or model's data. It is kept to recognize a new request for the same
        # data, whose count of erased blocks must start at zero.
        self._finished: dict[Scope, Floor] = {}
        self._problem = ""
        self._failed: Cutoffs = {}  # The erases that ``_problem`` is about. A later one has yet to be tried.
        self._wakeup = asyncio.Event()
        self.order.on_floor.append(self._note_floor)
        self.order.reporters.append(self.report)

    def count(self, weights: str, tenant: int | None, num_blocks: int) -> None:
        """Add ``num_blocks`` deleted blocks to the progress counter of each bulk deletion (erase) that covers them.

        ``weights`` and ``tenant`` identify the model and the tenant that the blocks belonged to.
        """
        for scope in dict.fromkeys((Scope(), Scope(tenant), Scope(None, weights), Scope(tenant, weights))):
            if self._floors.get(scope) is not None:
                self.num_erased[scope] += num_blocks

    def record(self, tally: Tally) -> None:
        """Update the reported progress of erase requests with the numbers of blocks that a disk scan has deleted and kept."""
        for (weights, tenant), num_blocks in tally.erased.items():
            self.count(weights, tenant, num_blocks)
        self.left = tally.left

    def repeat(self) -> None:
        """Apply all known erases to the tier again, for example because a reopened disk may have brought erased data back."""
        self._swept = {}
        self._wakeup.set()

    def finish(self, floor: Floor) -> None:
        """Mark one erase as done, even if the running ``sweep`` then fails for another."""
        self._swept[floor.scope] = floor
        if self._floors.get(floor.scope) == floor:
            self._finished[floor.scope] = floor

    def clear_problem(self) -> None:
        """Stop reporting the last error, because the work is advancing again."""
        self._problem = ""

    def report(self, floor: Floor) -> TierErasure:
        scope = floor.scope
        num_unattributed = 0
        stored = set()
        for (weights, has_tenant), num_blocks in self.left.items():
            lacks_weights = scope.weights and weights == UNKNOWN_WEIGHTS
            lacks_tenant = scope.tenant and not has_tenant and scope.weights in ("", weights)
            if lacks_weights or lacks_tenant:
                num_unattributed += num_blocks
            if num_blocks > 0 and (scope.weights or lacks_tenant) and weights != UNKNOWN_WEIGHTS:
                stored.add(weights)
        is_done = self._swept.get(scope) == floor
        error = self._problem if floor in self._failed else ""
        problem = "" if is_done else error or self.describe_obstacle()
        num_erased = self.num_erased[scope]
        report = TierErasure(self.tier, is_done, num_erased, num_unattributed, problem, tuple(sorted(stored)))
        return self.amend(floor, report)

    @restarting("erasing")
    async def run(self) -> None:
        """Remove data from this storage tier whenever an operator requests an erase.

        This runs until cancelled, and retries with backoff after errors.
        """
        pause = 0.0
        while True:
            self._wakeup.clear()
            pending = self._update_pending()
            try:
                await self._sweep_pending(pending)
                self._problem = ""
                pause = 0.0
            except (OSError, KvferryError) as error:
                self._problem = f"{error.directory}: {error}" if isinstance(error, DirectoryError) else str(error)
                self._failed = pending
                if not pause:
                    log.warning("erased data cannot be removed yet: %s", logs.shown(tier=self.tier, why=error))
                pause = double_delay(pause, _MIN_RETRY_SECONDS, _MAX_RETRY_SECONDS)
            except Exception:
                self._problem = "an internal error, which the sidecar's log describes"
                self._failed = pending
                raise
            await wait_for_event(self._wakeup, pause or None)

    async def _sweep_pending(self, pending: Cutoffs) -> None:
        swept = self._swept
        if pending:
            await self.sweep(pending)
            swept.update((floor.scope, floor) for floor in pending)
            self._finished.update((floor.scope, floor) for floor in pending if self._floors.get(floor.scope) == floor)
            self._update_pending()

    def _update_pending(self) -> Cutoffs:
        floors = [floor for floor in self._floors if self._swept.get(floor.scope) != floor]
        self.pending = {floor: self._floors.get_cutoff(floor.scope) for floor in floors}
        return self.pending

    def _note_floor(self) -> None:
        for scope, floor in list(self._finished.items()):
            if self._floors.get(scope) is not floor:
                del self._finished[scope]
                del self.num_erased[scope]
        self._problem = ""
        self._update_pending()
        self._wakeup.set()


async def wait_for_tier(
    order: Order, tier: str, floors: Iterable[Floor], on_wait: Callable[[int], None] = lambda _: None
) -> bool:
    """Wait until every pool has finished erasing data from the storage tier ``tier``, or has reported a problem.

    Each of ``floors`` is a request to erase data, such as a tenant's or a model's. It is not waited for once a newer request for
    the same data has replaced it. Return True if no pool has reported a problem.

    Before each pause, ``on_wait`` receives the number of blocks that the pools have left.
    """
    is_done = True
    for floor in floors:
        while order.floors.get(floor.scope) == floor:
            reports = (report(floor) for report in order.reporters)
            unfinished = [each for each in reports if each.tier == tier and not each.is_done]
            if all(each.problem for each in unfinished):
                is_done &= not unfinished
                break
            on_wait(sum(each.num_left for each in unfinished))
            await asyncio.sleep(_POLL_SECONDS)
    return is_done


async def wait_while_advancing(order: Order, tier: str, floors: Iterable[Floor], max_idle_seconds: float) -> None:
    """Do :func:`wait_for_tier`, but return once the tier has made no progress for ``max_idle_seconds``."""
    last_left = None

    def extend_wait(num_left: int) -> None:
        nonlocal last_left
        if num_left != last_left and not timeout.expired():
            last_left = num_left
            timeout.reschedule(asyncio.get_running_loop().time() + max_idle_seconds)

    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(None) as timeout:
            await wait_for_tier(order, tier, floors, extend_wait)
