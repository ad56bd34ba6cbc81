"""Queues the calls that wait for a disk tier, decides which of them may start, and runs them as tasks."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from typing import NamedTuple, TypeVar

from kvferry.errors import KvferryError
from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.tiers.disk_blocks import DiskBlocks, IndexState

T = TypeVar("T")


class Operation(NamedTuple):
    """A queued request to the disk tier, such as a restore or an eviction.

    Attributes:
        run: The coroutine function that performs the operation.
        done: The future for its result, which is None if the disk fails or the tier stops first.
        is_exclusive: Whether other operations must wait while it runs, as they must for an eviction.
        needs: The stage that loading the disk index must reach before the operation starts.
        or_key: If set, the operation starts as soon as this block key's index entry is loaded, even before that stage.
        is_background: Whether other operations, even exclusive ones, may start without waiting for this one.
    """

    run: Callable[[DiskBlocks], Awaitable[int]]
    done: asyncio.Future[int | None]
    is_exclusive: bool
    needs: IndexState
    or_key: BlockKey | None = None
    is_background: bool = False


RunningOperations = dict[asyncio.Task[None], Operation]


class OperationQueue:
    """The disk operations that have not started yet. Use it only on the event loop.

    ``wakeup`` wakes the disk tier's main loop. It is set when an operation is queued or a task from :meth:`start_task` ends.
    """

    def __init__(self, wakeup: asyncio.Event) -> None:
        self._wakeup = wakeup
        self._queue: deque[Operation] = deque()

    async def submit(
        self,
        run: Callable[[DiskBlocks], Awaitable[int]],
        *,
        is_exclusive: bool = False,
        needs: IndexState = IndexState.OPEN,
        or_key: BlockKey | None = None,
        is_background: bool = False,
    ) -> int | None:
        """Queue a disk operation and wait for its result. One that must run alone (``is_exclusive``) goes to the front."""
        operation = Operation(run, asyncio.get_running_loop().create_future(), is_exclusive, needs, or_key, is_background)
        self._queue.insert(0 if is_exclusive else len(self._queue), operation)
        self._wakeup.set()
        return await operation.done

    def drop_all(self) -> None:
        """End all queued operations with the result None, which tells their callers that the disk is unavailable."""
        while self._queue:
            _resolve(self._queue.popleft().done, None)

    def start_while_loading(self, blocks: DiskBlocks, running: RunningOperations) -> None:
        """Start the operations for which enough of the disk's index is loaded, and add them to ``running``."""
        queued = self._queue
        self._queue = deque()
        for operation in queued:
            if operation.needs <= blocks.state or operation.or_key in blocks.index:
                self._start_operation(operation, blocks, running)
            elif not operation.done.done():
                self._queue.append(operation)

    def start_in_order(self, blocks: DiskBlocks, running: RunningOperations, background: RunningOperations) -> None:
        """Start queued disk operations in order, and add their tasks to ``running``, or to ``background`` if they block nothing.

        An exclusive operation, such as an eviction, must be alone in ``running``. Stop at the first operation that would violate
        that.
        """
        while self._queue:
            if running and any(each.is_exclusive for each in (self._queue[0], *running.values())):
                break
            operation = self._queue.popleft()
            self._start_operation(operation, blocks, background if operation.is_background else running)

    def start_task(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        """Start a task that wakes the disk tier's main loop when it ends."""
        task = asyncio.create_task(work)
        task.add_done_callback(lambda _: self._wakeup.set())
        # If several disk tasks fail, only the first error is propagated. Retrieve every task's exception here, or asyncio would
        # log the others as never retrieved.
        task.add_done_callback(lambda _: task.cancelled() or task.exception())
        return task

    def _start_operation(self, operation: Operation, blocks: DiskBlocks, tasks: RunningOperations) -> None:
        """Run an operation as a task, which is cancelled once the caller stops waiting for the result."""
        task = self.start_task(_run_operation(operation, blocks))
        operation.done.add_done_callback(lambda _: task.cancel())
        tasks[task] = operation


def reap(tasks: dict[asyncio.Task[None], T]) -> None:
    """Remove the finished tasks from ``tasks``. If one has failed, raise its error."""
    for task in [task for task in tasks if task.done()]:
        if not task.cancelled():
            task.result()
        del tasks[task]


def abandon(blocks: DiskBlocks, tasks: Mapping[asyncio.Task[None], Operation | None]) -> None:
    """Stop loading blocks from disk, and cancel the disk operations in ``tasks``. Callers that await one get None."""
    blocks.abort()
    for task, operation in tasks.items():
        task.cancel()
        if operation is not None:
            _resolve(operation.done, None)


async def _run_operation(operation: Operation, blocks: DiskBlocks) -> None:
    try:
        if not operation.done.done():
            _resolve(operation.done, await operation.run(blocks))
    except KvferryError as error:
        if not operation.done.done():
            operation.done.set_exception(error)


def _resolve(done: asyncio.Future[int | None], result: int | None) -> None:
    if not done.done():
        done.set_result(result)
