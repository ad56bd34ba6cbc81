"""Lets a client's read outlast the timeout of its RPC, which would end the client's session.

The RPC fails as overloaded in time, while the read goes on. The client then repeats its request, which waits for the same read.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any, TypeVar, cast

from kvferry.common.protocol.restores import RESTORE_SECONDS
from kvferry.common.waiting import ignore_outcome
from kvferry.errors import CancelledByCallerError, OverloadedError
from kvferry.types import OwnerId

T = TypeVar("T")

_CALL_SECONDS = RESTORE_SECONDS + 0.5
# A read is aborted if its client has not repeated the request within this time.
_ABANDON_SECONDS = 5.0


@dataclass(slots=True)
class _Read:
    """A read in its own task. Setting ``may_respond`` wakes the call that waits for it."""

    task: asyncio.Task[Any]
    may_respond: asyncio.Event
    abandon_timer: asyncio.TimerHandle | None = None

    def stop_timer(self) -> None:
        if self.abandon_timer is not None:
            self.abandon_timer.cancel()


class LongReads:
    """The reads whose results a client has yet to receive. ``release`` releases an owner's blocks. Event loop only."""

    def __init__(self, release: Callable[[OwnerId], None]) -> None:
        self._release = release
        self._reads: dict[OwnerId, _Read] = {}

    def __contains__(self, owner: OwnerId) -> bool:
        return owner in self._reads

    async def serve(self, owner: OwnerId, work: Callable[[], Coroutine[None, None, T]], seconds: float | None = None) -> T:
        """Start ``work`` unless ``owner`` has a read already, and return the result.

        Raises OverloadedError if that takes longer than ``seconds``, and CancelledByCallerError if the read is cancelled.
        """
        if owner not in self._reads:
            may_respond = asyncio.Event()
            self._reads[owner] = _Read(asyncio.create_task(_run(work, may_respond)), may_respond)
        read = self._reads[owner]
        read.stop_timer()
        if not read.task.done():
            read.may_respond.clear()
        timer = asyncio.get_running_loop().call_later(seconds or _CALL_SECONDS, read.may_respond.set)
        try:
            await read.may_respond.wait()
        except asyncio.CancelledError:
            self._abandon(owner, read)
            raise
        finally:
            timer.cancel()
        if not read.task.done():
            read.abandon_timer = asyncio.get_running_loop().call_later(_ABANDON_SECONDS, self._abandon, owner, read)
            raise OverloadedError("the read is still in progress", hint="Retry.")
        if self._reads.get(owner) is not read:
            raise CancelledByCallerError(f"{owner} was cancelled")
        del self._reads[owner]
        return cast("T", read.task.result())

    def cancel(self, owner: OwnerId) -> None:
        """Abort the read of an owner whose blocks are being released, unless that read is releasing them itself."""
        read = self._reads.get(owner)
        if read is not None and read.task is not asyncio.current_task():
            del self._reads[owner]
            read.stop_timer()
            read.task.cancel()
            read.task.add_done_callback(ignore_outcome)
            read.task.add_done_callback(lambda _: read.may_respond.set())  # It may not have started.

    def _abandon(self, owner: OwnerId, read: _Read) -> None:
        if self._reads.get(owner) is read:
            self.cancel(owner)
            self._release(owner)


async def _run(work: Callable[[], Coroutine[None, None, T]], may_respond: asyncio.Event) -> T:
    """Do ``work``, and wake its caller one iteration of the event loop sooner than a task's callback would."""
    try:
        return await work()
    finally:
        may_respond.set()
