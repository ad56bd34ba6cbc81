"""The worker's client for its sidecar: attaches, maps the pool and makes calls.

The worker attaches again whenever the connection is lost. A restarted sidecar has a new pool, so the worker loses all blocks that
it held.
"""

from __future__ import annotations

import asyncio
import logging
import os
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeVar

import grpc.aio

from kvferry.common.supervisor import restarting
from kvferry.common.waiting import wait_for_event
from kvferry.config import DEFAULT_SOCKET_DIR
from kvferry.control import Attached
from kvferry.errors import (
    CancelledByCallerError,
    ConfigError,
    DeadlineExceededError,
    KvferryError,
    MemoryUnavailableError,
    OverloadedError,
    PeerUnavailableError,
    Stage,
    Where,
)
from kvferry.kvstore import arena_locks
from kvferry.kvstore.arena import Arena, attach_arena
from kvferry.kvstore.progress import extend_wait
from kvferry.kvstore.socket_paths import explain_denied, resolve_socket_dir
from kvferry.node import WorkerInfo
from kvferry.proto.codec import api, rpc
from kvferry.proto.codec.framed import FramedChannel, has_tag
from kvferry.types import OwnerId
from kvferry.workers.session.tasks import settle

__all__ = ["Attachment", "Session", "SidecarChannel", "attach_memory", "keep_attached", "request_pool"]

log = logging.getLogger(__name__)

R = TypeVar("R")

# The timeout for short RPCs to the sidecar, such as releasing blocks. It exceeds the gRPC keepalive timeout, which normally
# detects a stalled sidecar first.
_CALL_SECONDS = 8.0
_RETRY_SECONDS = 0.2
# The RPC that opens a pool has practically no timeout, because it also allocates the pool's memory. The caller decides how long
# to wait, and the gRPC keepalive detects a frozen sidecar.
_OPEN_SECONDS = 86400.0
_MEMORY_RETRY_SECONDS = 2.0
# How long to retry attaching to a pool that another worker is attached to. A restarted worker may connect before the sidecar
# notices that its predecessor is gone.
_STILL_TAKEN_SECONDS = 5.0
_Locate = Callable[[Path], Awaitable[Path]]


@dataclass(frozen=True, slots=True)
class SidecarChannel:
    """Makes RPCs to the sidecar. Use it only on the event loop.

    A call uses the *framed* socket, a Unix socket protocol that is faster than gRPC, if that supports the method, and otherwise
    gRPC. Failed calls raise KvferryError, with ``_peer`` as the sidecar's name.
    """

    _grpc: grpc.aio.Channel
    _framed: FramedChannel | None
    _peer: str

    async def call(self, method: rpc.Rpc[Any, R], request: object, seconds: float) -> R:
        if framed := self._get_framed(method):
            return await framed.call(method, request, seconds, self._peer)
        return await rpc.call(self._grpc, method, request, seconds, self._peer)

    def keeps_order(self, method: rpc.Rpc[Any, Any]) -> bool:
        """Return whether the sidecar starts calls of ``method`` in the order sent, even cancelled ones.

        That holds on kvferry's own Unix socket protocol, but not on gRPC.
        """
        return self._get_framed(method) is not None

    def post(self, method: rpc.Rpc[Any, Any], request: object) -> None:
        """Send an RPC to the sidecar without waiting for its result.

        This works only over the sidecar's fast Unix socket protocol, so it raises ValueError for a ``method`` that only gRPC
        supports.
        """
        if (framed := self._get_framed(method)) is None:
            raise ValueError(f"{method.method} needs the framed socket")
        framed.post(method, request)

    async def close(self) -> None:
        """End the session, and with it all calls."""
        if self._framed is not None:
            self._framed.transport.abort()
        await self._grpc.close()

    def _get_framed(self, method: rpc.Rpc[Any, Any]) -> FramedChannel | None:
        return self._framed if has_tag(method) else None


@dataclass(frozen=True, slots=True)
class Attachment:
    """One session with the sidecar: its Attach response, its mapped shared memory (``arena``) and the connections to it.

    Make RPCs through ``calls``, which chooses between the gRPC ``channel`` and the faster Unix socket ``framed``. Closing
    ``channel`` ends the session.
    """

    attached: Attached
    arena: Arena
    channel: grpc.aio.Channel
    framed: FramedChannel | None = None
    on_timeout: Callable[[], None] | None = None
    """Called when an RPC times out, just before the session is closed and the sidecar may reuse the worker's blocks."""
    calls: SidecarChannel = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "calls", SidecarChannel(self.channel, self.framed, self.daemon))

    @property
    def daemon(self) -> str:
        return f"sidecar {self.attached.address}"

    async def release(self, owner: OwnerId) -> None:
        await self.ask(api.RELEASE, owner)

    async def ask(self, method: rpc.Rpc[Any, R], request: object, seconds: float | None = None) -> R:
        """Make a short call to the sidecar. A timeout ends the session, because the sidecar's state is then unknown."""
        seconds = seconds or _CALL_SECONDS
        try:
            return await self.calls.call(method, request, seconds)
        except DeadlineExceededError as error:
            if self.on_timeout is not None:
                self.on_timeout()
            await self.channel.close()
            raise PeerUnavailableError(
                f"{method.method} timed out after {seconds:g} s", where=error.where, why=error.why, hint="Retry."
            ) from error


def attach_memory(socket_dir: Path, attached: Attached, timeout: float) -> Arena:
    """Map the sidecar's shared KV memory (the arena).

    Blocks for up to ``timeout`` seconds. Raises KvferryError if it cannot be obtained or mapped.
    """
    arena = attach_arena(socket_dir / "memory.sock", attached.arena_bytes, attached.attachment, timeout)
    if attached.membership:
        arena_locks.claim(arena.fd, attached.membership)
    return arena


async def request_pool(socket_dir: Path, method: rpc.Rpc[Any, R], request: object) -> R:
    """Make one RPC, usually OpenRank or OpenPool, to the sidecar at ``socket_dir``, without being attached to it."""
    if socket_dir == DEFAULT_SOCKET_DIR:
        _require_own(socket_dir)
    async with rpc.connect(f"unix:{socket_dir / 'control.sock'}") as channel:
        try:
            return await rpc.call(channel, method, request, _OPEN_SECONDS, f"sidecar at {socket_dir}")
        except CancelledByCallerError as error:
            # This error means that the sidecar cancelled the call. A local cancellation raises asyncio.CancelledError instead.
            raise PeerUnavailableError(error.what, where=error.where, why="the sidecar is stopping") from error


class Session(ABC):
    """Keeps a worker attached to its sidecar in the background, and attaches again after the connection is lost.

    Subclasses start and stop using the sidecar's shared memory in :meth:`on_attached` and :meth:`on_lost`.
    """

    # Whether RPCs to a store pool use kvferry's faster Unix socket protocol instead of gRPC.
    _wants_framed = False

    def __init__(self) -> None:
        self._attaching: asyncio.Task[None] | None = None
        self._socket_dir = DEFAULT_SOCKET_DIR
        self._started = asyncio.Event()  # The event is set when the sidecar first accepts or refuses the attachment.

    def attach(self, socket_dir: Path, worker: WorkerInfo, locate: _Locate | None = None) -> asyncio.Task[None]:
        """Start the background task that keeps ``worker`` attached to the sidecar, unless it is running, and return the task."""
        if self._attaching is None or self._attaching.done():
            self._socket_dir = socket_dir
            started = self._started = asyncio.Event()
            self._attaching = asyncio.create_task(self.stay_attached(socket_dir, worker, locate))
            self._attaching.add_done_callback(lambda _: started.set())
        return self._attaching

    async def stay_attached(self, socket_dir: Path, worker: WorkerInfo, locate: _Locate | None = None) -> None:
        """Keep ``worker`` attached to the sidecar at ``socket_dir``, until cancelled or permanently refused.

        ``locate``, if given, is called before each attempt, and returns the socket directory of the pool to attach to.
        """

        async def on_attached(attachment: Attachment) -> None:
            await self.on_attached(attachment)
            self._started.set()

        try:
            await keep_attached(socket_dir, worker, on_attached, self.on_lost, locate, wants_framed=self._wants_framed)
        except KvferryError as error:
            self.on_refused(error)

    async def wait(self, seconds: float | None = None) -> bool:
        """Wait until the sidecar has first accepted or refused this worker.

        Return False if the sidecar makes no progress for ``seconds``. Allocating its pools counts as progress.
        """
        remaining = seconds
        while not await wait_for_event(self._started, remaining):
            if not (remaining := extend_wait(self._socket_dir, seconds or 0.0)):
                return False
            log.info("still waiting for the sidecar at %s, which is allocating its pools", self._socket_dir)
        return True

    async def detach(self) -> None:
        """Disconnect from the sidecar, which frees the worker's blocks and aborts its transfers. ``on_lost`` is not called."""
        if self._attaching is not None:
            self._attaching.cancel()
            await settle([self._attaching])

    @abstractmethod
    async def on_attached(self, attachment: Attachment) -> None: ...

    @abstractmethod
    async def on_lost(self, error: PeerUnavailableError, /) -> None:
        """Stop accessing the sidecar's shared memory, because the connection was lost.

        Reconnecting waits until this returns, because the next session may reuse the same blocks.
        """

    def on_refused(self, error: KvferryError) -> None:
        """Handle the sidecar's permanent refusal to attach this worker. By default, raise it from the background task."""
        raise error


class EngineSession(Session):
    """A session of an engine's rank. No caller waits for its errors or attaches it again, so it restarts by itself."""

    @restarting("the connection to the sidecar")
    async def stay_attached(self, socket_dir: Path, worker: WorkerInfo, locate: _Locate | None = None) -> None:
        await super().stay_attached(socket_dir, worker, locate)


def _require_own(directory: Path) -> None:
    """Reject a directory under /tmp that another user created. That user's sidecar would see the whole KV cache."""
    try:
        owner = directory.lstat().st_uid
    except OSError as error:
        raise PeerUnavailableError(f"cannot use {directory}", why=str(error)) from error
    if owner != os.getuid():
        raise ConfigError(f"{directory} belongs to user {owner}", hint="Set socket_dir, and the sidecar's --socket-dir.")


async def keep_attached(
    socket_dir: Path,
    worker: WorkerInfo,
    attached: Callable[[Attachment], Awaitable[None]],
    detached: Callable[[PeerUnavailableError], Awaitable[None]],
    locate: Callable[[Path], Awaitable[Path]] | None = None,
    *,
    wants_framed: bool = False,
) -> None:
    """Stay attached to the sidecar at ``socket_dir`` until cancelled, reconnecting as needed.

    Args:
        attached: Called with each new session.
        detached: Called when a session has ended and its channel is closed. Reconnection waits until it returns.
        locate: Called with ``socket_dir`` before each attempt. Returns the directory of the pool to attach to.
        wants_framed: Make RPCs to a store pool over kvferry's faster Unix socket protocol instead of gRPC.

    Raises:
        KvferryError: The sidecar rejected the worker permanently, for example because its pool is too small.
    """
    socket_dir = resolve_socket_dir(socket_dir)
    taken_since: float | None = None
    reported: str | None = None
    loop = asyncio.get_running_loop()
    has_attached = False
    while True:
        try:
            pool_dir = await locate(socket_dir) if locate else socket_dir
            await _attach_once(pool_dir, worker, attached, detached, wants_framed=wants_framed)
        except OverloadedError:
            taken_since = taken_since if taken_since is not None else loop.time()
            if loop.time() - taken_since > _STILL_TAKEN_SECONDS:
                raise
        except MemoryUnavailableError as error:
            # Retry a lack of memory after a sidecar restart, because the old sidecar's memory is freed only once every rank has
            # unpinned it.
            if not has_attached or error.where.stage is not Stage.START:
                raise
            if reported != error.what:
                log.warning("the restarted sidecar lacks memory, retrying: %s", error)
            reported = error.what
            await asyncio.sleep(_MEMORY_RETRY_SECONDS)
        except (CancelledByCallerError, PeerUnavailableError) as error:
            # A sidecar that is stopping cancels its calls, so a cancelled call is retried like an unreachable sidecar.
            taken_since = None
            log.debug("the sidecar is unavailable: %s", error)
            if (denied := explain_denied(socket_dir)) and denied != reported:
                log.error("cannot attach to the sidecar: %s", denied)
            reported = denied
        else:
            taken_since = None
            reported = None
            has_attached = True
        await asyncio.sleep(_RETRY_SECONDS)


async def _take_over(arena: Arena, peer: str) -> None:
    """Wait until no engine process that was attached earlier can still write to the sidecar's shared memory, ``arena``.

    An engine that lost its session while frozen may still write when it wakes. Each engine process therefore holds a file lock on
    the memory while it maps it. This waits until no other process holds one, and raises PeerUnavailableError if that takes too
    long.
    """
    with ExitStack() as on_failure:
        on_failure.callback(arena.close)
        for _ in range(round(_CALL_SECONDS / _RETRY_SECONDS)):
            if arena_locks.take_over(arena.fd):
                on_failure.pop_all()
                return
            await asyncio.sleep(_RETRY_SECONDS)
    why = "an earlier engine lost its session, but its process still maps the pool"
    error = PeerUnavailableError(
        "cannot use the sidecar yet", where=Where(peer=peer), why=why, hint="Resume or kill that process."
    )
    log.warning("%s", error)
    raise error


async def _attach_once(
    socket_dir: Path,
    worker: WorkerInfo,
    attached: Callable[[Attachment], Awaitable[None]],
    detached: Callable[[PeerUnavailableError], Awaitable[None]],
    *,
    wants_framed: bool,
) -> None:
    peer = f"sidecar at {socket_dir}"
    channel = rpc.connect(f"unix:{socket_dir / 'control.sock'}")
    responses = rpc.stream(channel, api.ATTACH, worker, None, peer)
    framed: FramedChannel | None = None
    try:
        first = await anext(responses)
        framed = await FramedChannel.try_connect(socket_dir) if wants_framed else None
        try:
            arena = await asyncio.to_thread(attach_memory, socket_dir, first, _CALL_SECONDS)
        except MemoryUnavailableError as error:
            # Retry, because a local shortage of descriptors or address space may be temporary.
            log.warning("cannot map the sidecar's memory, retrying: %s", error)
            raise PeerUnavailableError(error.what, where=error.where, why=error.why) from error
        if worker.gives_blocks:
            await _take_over(arena, peer)
        await attached(Attachment(first, arena, channel, framed=framed))
        log.info("attached to %s: %d blocks of %d tokens", first.address, first.layout.blocks, first.layout.block_tokens)
        why = "the sidecar closed the stream"
        try:
            async for _ in responses:
                pass
        except KvferryError as error:  # Any error on the Attach stream means that the sidecar session is lost.
            why = error.why or str(error)
        lost = PeerUnavailableError(
            "the worker lost its sidecar", where=Where(stage=Stage.ATTACH, peer=str(first.address)), why=why, hint="Retry."
        )
        log.warning("%s", lost)
        await SidecarChannel(channel, framed, peer).close()
        await detached(lost)
    except StopAsyncIteration:
        raise PeerUnavailableError("the sidecar closed the Attach stream without a response", where=Where(peer=peer)) from None
    finally:
        await responses.aclose()
        await SidecarChannel(channel, framed, peer).close()
