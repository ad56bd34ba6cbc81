"""Keeps a client attached to one pool of its sidecar, and holds blocks in it."""

from __future__ import annotations

import asyncio
import secrets
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self, TypeVar

from kvferry.control import Acquire, Acquired, Lease, Seal
from kvferry.errors import KvferryError, OutOfBlocksError, OverloadedError, PeerUnavailableError, Stage, Where
from kvferry.keys import NO_NAMESPACE, BlockKey, Namespace
from kvferry.node import WorkerInfo
from kvferry.proto.codec import api, rpc
from kvferry.types import BlockId, RequestId, prefill_owner
from kvferry.workers.attachment import Attachment, keep_attached
from kvferry.workers.client.jobs import Jobs, settle

__all__ = ["Context", "Hold", "PoolSession"]

T = TypeVar("T")

_RETRY_SECONDS = 0.02
_PULL_SECONDS = 20.0  # Longer than the sidecar allows for a read from a named source.


@dataclass(frozen=True, slots=True)
class Context:
    """What the parts of a client share. ``wait_for_sidecar`` returns once an embedded sidecar has started."""

    jobs: Jobs
    socket_dir: Path
    local_rank: int
    wait_for_sidecar: Callable[[], Awaitable[None]]


class PoolSession(ABC):
    """Attaches as ``worker`` on first use, and again whenever the sidecar returns. Event loop only."""

    def __init__(self, context: Context, worker: WorkerInfo) -> None:
        self.context = context
        self.worker = worker
        self.attachment: Attachment | None = None
        self._attaching: asyncio.Task[None] | None = None
        self._is_unreachable = False
        self._started = asyncio.Event()  # set by the first attachment or a refusal
        self._users: set[asyncio.Task[Any]] = set()

    async def use(self) -> Attachment:
        """Return the attachment. The next one waits for the calling task to end, because it may reuse the same blocks.

        Only the first attachment is awaited. While a lost sidecar is away, this raises PeerUnavailableError at once.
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
        """Detach, which releases all holds. No other task may be using the attachment."""
        if self._attaching is not None:
            self._attaching.cancel()
            await settle([self._attaching])
        if self.attachment is not None:
            self.attachment.arena.close()
        self.attachment = None

    @abstractmethod
    async def open_pool(self, socket_dir: Path) -> Path:
        """Have the sidecar create the pool, and return its socket directory."""

    async def on_attached(self, attachment: Attachment) -> None:
        await asyncio.to_thread(attachment.arena.touch)
        self.attachment = attachment
        self._started.set()

    async def on_lost(self, _: PeerUnavailableError) -> None:
        lost, self.attachment = self.attachment, None
        try:
            if self._users:
                await asyncio.wait(self._users)
        finally:
            if lost is not None:
                lost.arena.close()

    async def _await_first(self) -> None:
        await self.context.wait_for_sidecar()
        if self._attaching is None or self._attaching.done():
            started = self._started = asyncio.Event()
            self._attaching = asyncio.create_task(
                keep_attached(self.context.socket_dir, self.worker, self.on_attached, self.on_lost, self._locate)
            )
            self._attaching.add_done_callback(lambda _: started.set())
        attaching = self._attaching
        try:
            await self._started.wait()
        except asyncio.CancelledError:
            if self._is_unreachable:  # This explains more than the caller's timeout would.
                self._started.set()  # Later calls fail at once.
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


class Hold:
    """The blocks of ``keys`` in a pool. Leaving the context releases them in the background, even after a cancelled call."""

    def __init__(
        self, jobs: Jobs, attachment: Attachment, keys: tuple[BlockKey, ...], namespace: Namespace = NO_NAMESPACE
    ) -> None:
        self.keys = keys
        self._jobs = jobs
        self._attachment = attachment
        self._namespace = namespace
        self._owner = prefill_owner(RequestId(f"client-{secrets.token_hex(8)}"))
        self._call: asyncio.Task[Any] | None = None  # the latest call, unless nothing is held

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        if self._call is not None:
            _ = self._jobs.spawn(self._release_after(self._call))

    async def lease(self, source: str = "") -> tuple[BlockId, ...]:
        """Hold the longest available prefix for reading."""
        request = Lease(self._owner, self.keys, self._namespace, source)
        blocks = await (self._ask(api.LEASE, request, _PULL_SECONDS) if source else self._ask(api.LEASE, request))
        if not blocks:
            self._call = None
        return blocks

    async def reserve(self) -> Acquired:
        """Hold one block per key for writing."""
        return await self._ask(api.RESERVE, Acquire(self._owner, self.keys, len(self.keys), self._namespace))

    async def seal(self, reserved: Acquired, *, release: bool) -> None:
        """Make the newly written blocks visible, all at once."""
        new = slice(reserved.cached_blocks, None)
        await self._ask(api.COMMIT if release else api.SEAL, Seal(self._owner, reserved.blocks[new], self.keys[new]))
        if release:
            self._call = None

    async def release(self) -> None:
        """Release the blocks now. Success proves that they were still held."""
        await self._ask(api.RELEASE, self._owner)
        self._call = None

    async def _ask(self, method: rpc.Rpc[Any, T], request: object, *seconds: float) -> T:
        """Call the sidecar, and retry while other operations occupy the pool or the source."""
        while True:
            call = self._call = self._jobs.spawn(self._attachment.ask(method, request, *seconds))
            try:
                return await asyncio.shield(call)
            except (OutOfBlocksError, OverloadedError):
                await asyncio.sleep(_RETRY_SECONDS)

    async def _release_after(self, call: asyncio.Task[Any]) -> None:
        with suppress(KvferryError):
            await call
        await self._attachment.release(self._owner)
