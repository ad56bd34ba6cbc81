"""The event loop thread and the sidecar connection that the two sides of a rank's hand-offs share."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable, Coroutine
from dataclasses import replace
from typing import Any, TypeVar

from kvferry.control import OpenRank
from kvferry.keys import Fingerprint
from kvferry.node import WorkerInfo
from kvferry.priority import go_first
from kvferry.proto.codec import rpc
from kvferry.workers.vllm.connection import SidecarConnection
from kvferry.workers.vllm.endpoint import ConnectorEndpoint
from kvferry.workers.vllm.settings import Settings

__all__ = ["Runtime"]

log = logging.getLogger(__name__)

Q = TypeVar("Q")
A = TypeVar("A")

_STOP_SECONDS = 2.0


class Runtime:
    """Runs tasks between :meth:`start` and :meth:`close`. ``lost`` is called when a sidecar session ends.

    Attributes:
        lock: Guards the doorbell and all state that the engine thread shares with the loop.
        services: The handlers that the endpoint serves. Add them before :meth:`start`.
    """

    def __init__(self, settings: Settings, worker: WorkerInfo, rank: OpenRank, lost: Callable[[], None]) -> None:
        self.loop = asyncio.new_event_loop()
        self.lock = threading.Lock()
        self.services: list[list[tuple[rpc.Rpc[Any, Any], rpc.Handler]]] = []
        self.endpoint = ConnectorEndpoint(settings, rank, self.services)
        self.connection = SidecarConnection(self.loop, self.lock, lost)
        self._settings = settings
        self._worker = worker
        self._thread = threading.Thread(target=self._run, name="kvferry", daemon=True)
        self._attaching: asyncio.Task[None] | None = None
        self._tasks: set[asyncio.Task[Any]] = set()

    def start(self) -> None:
        """Start the thread and wait up to ``attach_seconds`` for the sidecar."""
        self._thread.start()
        asyncio.run_coroutine_threadsafe(self._start(), self.loop).result()

    def close(self) -> None:
        """Detach from the sidecar, which aborts all hand-offs, and stop the thread."""
        if self._thread.is_alive():
            asyncio.run_coroutine_threadsafe(self._stop(), self.loop).result()
            self.loop.call_soon_threadsafe(self.loop.stop)
            self._thread.join(_STOP_SECONDS)
        if not self.loop.is_running():
            self.loop.close()

    def change_fingerprint(self, fingerprint: Fingerprint) -> None:
        """Attach to the sidecar again under a new fingerprint."""
        self._worker = replace(self._worker, fingerprint=fingerprint)
        seconds = self._settings.attach_seconds if self.connection.attachment else 0
        asyncio.run_coroutine_threadsafe(self._attach(seconds), self.loop).result()

    def has_sidecar(self) -> bool:
        return self.connection.attachment is not None and not self.connection.is_lost

    async def call(self, address: str, method: rpc.Rpc[Q, A], request: Q, seconds: float) -> A:
        return await self.endpoint.call(address, method, request, seconds, has_sidecar=self.has_sidecar())

    def spawn(self, work: Coroutine[Any, Any, object]) -> None:
        """Start a task from any thread."""
        self.loop.call_soon_threadsafe(lambda: self.track(asyncio.ensure_future(work)))

    def track(self, task: asyncio.Task[Any]) -> None:
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _run(self) -> None:
        go_first()
        self.loop.run_forever()

    async def _start(self) -> None:
        await self.endpoint.start()
        await self._attach(self._settings.attach_seconds)

    async def _attach(self, seconds: float) -> None:
        """Replace any attachment to the sidecar, and wait up to ``seconds`` for the new one."""
        if self._settings.socket_dir is None:
            return
        if self._attaching is not None:
            self._attaching.cancel()
            await asyncio.wait([self._attaching])
            await self.connection.detach()
        self._attaching = asyncio.ensure_future(
            self.connection.stay_attached(self._settings.socket_dir, self._worker, self.endpoint.open_pools)
        )
        self.track(self._attaching)
        attached = asyncio.ensure_future(self.connection.wait())
        done, _ = await asyncio.wait((self._attaching, attached), timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
        attached.cancel()
        if not done:
            log.error("hand-offs are disabled until a daemon serves %s; check its --socket-dir", self._settings.socket_dir)

    async def _stop(self) -> None:
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self.endpoint.close()
