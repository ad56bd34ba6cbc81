"""Queues the calls that wait for a disk tier, decides which of them may start, and runs them as tasks."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from typing import NamedTuple

from kvferry.common.waiting import ignore_outcome
from kvferry.errors import KvferryError
from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.tiers.disk_blocks import DiskBlocks, IndexState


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


class OperationQueue:
    """The disk operations that wait or run, and the tasks that write. Use it only on the event loop.

    ``wakeup`` wakes the disk tier's main loop. It is set when an operation is queued or a task ends.
    """

    def __init__(self, wakeup: asyncio.Event) -> None:
        self._wakeup = wakeup
        self._queue: deque[Operation] = deque()
        self._tasks: dict[asyncio.Task[None], Operation | None] = {}  # A writer has no operation.

    @property
    def running(self) -> list[Operation]:
        """The operations that have started, except those in the background."""
        return [operation for operation in self._tasks.values() if operation is not None and not operation.is_background]

    @property
    def num_writers(self) -> int:
        return sum(operation is None for operation in self._tasks.values())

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

    def start_while_loading(self, blocks: DiskBlocks) -> None:
        """Start the operations for which enough of the disk's index is loaded."""
        queued = self._queue
        self._queue = deque()
        for operation in queued:
            if operation.needs <= blocks.state or operation.or_key in blocks.index:
                self.start(_run_operation(operation, blocks), operation)
            elif not operation.done.done():
                self._queue.append(operation)

    def start_in_order(self, blocks: DiskBlocks) -> None:
        """Start queued operations in order. Stop where an exclusive one, such as an eviction, would not be running alone."""
        while self._queue:
            if (running := self.running) and any(each.is_exclusive for each in (self._queue[0], *running)):
                break
            operation = self._queue.popleft()
            self.start(_run_operation(operation, blocks), operation)

    def start(self, work: Coroutine[None, None, None], operation: Operation | None = None) -> None:
        """Start a writer, or the task of an ``operation``, which is cancelled once its caller stops waiting for the result."""
        task = asyncio.create_task(work)
        task.add_done_callback(lambda _: self._wakeup.set())
        task.add_done_callback(ignore_outcome)  # If several tasks fail, only the first error is raised.
        if operation is not None:
            operation.done.add_done_callback(lambda _: task.cancel())
        self._tasks[task] = operation

    def reap(self) -> None:
        """Forget the finished tasks. If one has failed, raise its error."""
        for task in [task for task in self._tasks if task.done()]:
            if not task.cancelled():
                task.result()
            del self._tasks[task]

    def abandon(self, blocks: DiskBlocks) -> None:
        """Stop loading blocks from disk, and cancel all tasks. Callers that await a running operation get None."""
        blocks.abort()
        for task, operation in self._tasks.items():
            task.cancel()
            if operation is not None:
                _resolve(operation.done, None)
        self._tasks.clear()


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
