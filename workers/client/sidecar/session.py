"""Keeps a client attached to one pool of its sidecar."""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from kvferry.errors import OverloadedError, PeerUnavailableError, Stage, Where
from kvferry.node import WorkerInfo
from kvferry.workers.attachment import Attachment, Session
from kvferry.workers.client.sidecar.jobs import Jobs


@dataclass(frozen=True, slots=True)
class Context:
    """The state that a client's store, hand-off and weights sessions share.

    ``wait_for_sidecar`` returns once the client's own sidecar has started, or at once if the client uses an external one.
    """

    jobs: Jobs
    socket_dir: Path
    local_rank: int
    wait_for_sidecar: Callable[[], Awaitable[None]]


class PoolSession(Session):
    """A client's connection to one memory pool of its sidecar. Use it only on the client's event loop.

    It attaches on first use and again after losing the sidecar. ``worker`` describes the client to the sidecar.
    """

    def __init__(self, context: Context, worker: WorkerInfo) -> None:
        super().__init__()
        self.context = context
        self.worker = worker
        self.attachment: Attachment | None = None
        self._is_unreachable = False
        self._users: set[asyncio.Task[Any]] = set()

    async def use(self) -> Attachment:
        """Return the client's connection to the sidecar's block pool, for the calling task to use until that task ends.

        If the connection is lost, the client reconnects only after all such tasks have ended, because a new connection may reuse
        their blocks.

        This call waits only for the initial connection. During a later outage, it raises PeerUnavailableError at once.
        """
        if self.attachment is None:
            await self._await_first()
        if self.attachment is None:
            raise self._make_unavailable("The client attaches again when the sidecar is back.")
        if (task := asyncio.current_task()) is not None and task not in self._users:
            self._users.add(task)
            task.add_done_callback(self._users.discard)
        return self.attachment

    async def close(self) -> None:
        """Detach, which releases all blocks that the client holds. No other task may be using the attachment."""
        await self.detach()
        if self.attachment is not None:
            self.attachment.arena.close()
        self.attachment = None

    @abstractmethod
    async def open_pool(self, socket_dir: Path) -> Path:
        """Have the sidecar create the pool, and return its socket directory."""

    async def on_attached(self, attachment: Attachment) -> None:
        await asyncio.to_thread(attachment.arena.touch)
        self.attachment = attachment

    async def on_lost(self, _: PeerUnavailableError) -> None:
        lost = self.attachment
        self.attachment = None
        try:
            if self._users:
                await asyncio.wait(self._users)
            await self.leave_arena()
        finally:
            if lost is not None:
                lost.arena.close()

    async def leave_arena(self) -> None:
        """Stop using the pool's shared memory after the sidecar was lost, because it may give that memory to another process.

        Subclasses override this if anything besides the client's running operations accesses the memory.
        """

    async def _await_first(self) -> None:
        self.context.jobs.follow_progress(self.context.socket_dir)
        await self.context.wait_for_sidecar()
        attaching = self.attach(self.context.socket_dir, self.worker, self._locate)
        try:
            await self.wait()
        except asyncio.CancelledError:
            if self._is_unreachable:
                # The wait was cancelled, as on a timeout, while the sidecar was unreachable. Report that cause instead of the
                # timeout.
                self._started.set()  # Remember the failure, so that later calls fail at once instead of waiting for the sidecar.
                raise self._make_unavailable("Start `kvferry daemon` with this --socket-dir.") from None
            raise
        if attaching.done():
            attaching.result()

    async def _locate(self, socket_dir: Path) -> Path:
        try:
            directory = await self.open_pool(socket_dir)
        except PeerUnavailableError:
            self._is_unreachable = True
            raise
        except OverloadedError as error:
            error.hint = "Give each client of a sidecar its own local_rank."
            raise
        self._is_unreachable = False
        return directory

    def _make_unavailable(self, hint: str) -> PeerUnavailableError:
        return PeerUnavailableError(
            f"no sidecar is serving {self.context.socket_dir}", where=Where(stage=Stage.ATTACH), hint=hint
        )
