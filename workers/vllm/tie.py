"""The tie of an engine to its daemon, in whose memory its KV lies, as the engine's thread and the event loop see it.

A daemon comes and goes as it likes, and the engine's KV moves between two steps. Until it has left the memory of a daemon that is
lost, that one may still write there.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from kvferry.errors import KvferryError, PeerUnavailableError, Stage, Where
from kvferry.node import WorkerInfo
from kvferry.types import OwnerId
from kvferry.workers.attachment import Attachment, keep_attached

__all__ = ["Tie"]

log = logging.getLogger(__name__)


class Tie:
    """``lock`` is held where one attachment gives way to another, and by whoever must not see that happen; ``lost`` is called
    when a daemon is gone.

    attachment: the one in whose memory the engine's KV lies; None: it is in the engine's own.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, lock: threading.Lock, lost: Callable[[], None]) -> None:
        self.attachment: Attachment | None = None
        self._loop = loop
        self._lock = lock
        self._lost = lost
        self._daemon: Attachment | None = None  # to the one that is there now
        self._offered: Attachment | None = None  # the last one that the engine was told of, and may be moving to
        self._there = asyncio.Event()
        self._moved = asyncio.Event()  # the engine's KV, out of the memory where it lies

    # --- the engine's thread ------------------------------------------------------------------------------------------

    def daemon(self) -> Attachment | None:
        """In whose memory the engine's KV is to lie from the next step on; None: in its own, as no daemon is there."""
        with self._lock:
            self._offered = self._daemon
            return self._offered

    def use(self, attachment: Attachment | None) -> None:
        """The engine's KV lies there now, each block where it was."""
        with self._lock:
            before, self.attachment = self.attachment, attachment
            moved, self._moved = self._moved, asyncio.Event()
        self._loop.call_soon_threadsafe(moved.set)
        if before is not None:
            before.arena.close()

    @property
    def is_lost(self) -> bool:
        """Whether the engine's KV is about to move."""
        with self._lock:
            return self._daemon is not self.attachment

    # --- the event loop -----------------------------------------------------------------------------------------------

    async def keep(self, socket_dir: Path, worker: WorkerInfo) -> None:
        """Attach to the daemon there again and again, until cancelled or refused."""
        try:
            await keep_attached(socket_dir, worker, self._on_attached, self._on_lost)
        except KvferryError as error:
            log.error("hand-offs are disabled because the daemon refused this engine: %s", error)

    async def detach(self) -> None:
        """Forget the current attachment after :meth:`keep` was cancelled; :meth:`wait` then waits for the next one."""
        self._there.clear()
        await self._on_lost(None)

    async def wait(self) -> None:
        """Return when there has been a daemon."""
        await self._there.wait()

    def current(self) -> Attachment:
        """Raises PeerUnavailableError while the engine's KV is in no daemon's memory."""
        if self.attachment is None:
            raise PeerUnavailableError("the engine has no daemon attached", where=Where(stage=Stage.HANDOFF))
        return self.attachment

    async def release(self, owner: OwnerId) -> None:
        """Have the daemon end a hand-off. Where it does not, whoever waits for its end sees to it."""
        with suppress(KvferryError):
            await self.current().release(owner)

    async def untouched(self, attachment: Attachment, owner: OwnerId) -> None:
        """After a hand-off has failed: wait until the daemon cannot touch its blocks any more.

        One that does not answer may be stopped, and would go on when it wakes. The engine's KV has to leave its memory first.
        """
        try:
            await attachment.release(owner)
        except KvferryError:
            await attachment.channel.close()  # whatever it was, the attachment ends, and the KV moves
            with self._lock:
                moved = self._moved if attachment is self.attachment else None
            if moved is not None:
                await moved.wait()

    async def _on_attached(self, attachment: Attachment) -> None:
        with self._lock:
            self._daemon = attachment
        self._there.set()

    async def _on_lost(self, _: PeerUnavailableError | None) -> None:
        """The engine goes on in memory of its own, and computes every prompt itself."""
        with self._lock:
            lost, self._daemon = self._daemon, None
            unused = lost is not None and lost is not self.attachment and lost is not self._offered
        self._lost()
        if lost is not None and unused:
            lost.arena.close()
