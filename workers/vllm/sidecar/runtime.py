"""Runs the thread on which a rank keeps its sidecar connection and drives its hand-offs.

The sidecar can appear or disappear at any time, but the KV cache can move into or out of its shared memory only between steps. A
disconnected sidecar may still write to that memory, so its hand-offs are reported as ended only once the cache has moved out.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable, Iterable
from dataclasses import replace

from kvferry.common.priority import go_first
from kvferry.common.protocol.features import OptionalFeature
from kvferry.control import RESHARDING_OFFSET, OpenRank
from kvferry.errors import KvferryError, PeerUnavailableError
from kvferry.keys import Fingerprint
from kvferry.node import WorkerInfo
from kvferry.proto.codec import api, rpc
from kvferry.security.members import use_given_credentials
from kvferry.transfer.exchange.messages import Decline, Fill, Renew
from kvferry.workers.attachment import Attachment, EngineSession
from kvferry.workers.features import report_off, report_on
from kvferry.workers.handoff.direct.paths import DirectPaths
from kvferry.workers.handoff.engine import HandoffEngine
from kvferry.workers.handoff.link import Link
from kvferry.workers.handoff.memory import Memory
from kvferry.workers.handoff.sender import new_key
from kvferry.workers.session.tasks import Tasks
from kvferry.workers.vllm.messages.params import Source
from kvferry.workers.vllm.settings import Settings
from kvferry.workers.vllm.sidecar.endpoint import ConnectorEndpoint

log = logging.getLogger(__name__)


# The timeout of a load that starts before its prefill has finished, and so includes the prefill's time. The router normally ends
# the request sooner.
CONCURRENT_SECONDS = 300.0
_STOP_SECONDS = 2.0


class SidecarConnection(EngineSession):
    """A rank's connection to its sidecar, shared by vLLM's engine thread and the event loop.

    Each reconnection starts a new session. ``attachment`` is the session whose shared memory holds the KV cache, or None while
    the cache is in the rank's private memory.

    Args:
        engine: Runs the rank's KV hand-offs.
        connect: Called with each new session. It returns the message channel between ``engine`` and the sidecar.
    """

    def __init__(self, engine: HandoffEngine, connect: Callable[[Attachment], Link]) -> None:
        super().__init__()
        self.attachment: Attachment | None = None
        self._engine = engine
        self._connect = connect
        self._lock = threading.Lock()
        self._live: tuple[Attachment, Link] | None = None
        # The sidecar session whose shared memory the engine thread last chose to hold the KV cache. That memory must stay mapped
        # even if the session ends, because the thread may still be copying the cache into it.
        self._offered: tuple[Attachment, Link] | None = None

    # --- the engine's thread ------------------------------------------------------------------------------------------

    def select_session(self) -> Attachment | None:
        """Return the sidecar session whose shared memory should hold the KV cache during the next engine step.

        Return None if no sidecar is connected, in which case the cache belongs in this process's own memory.
        """
        with self._lock:
            self._offered = self._live
            return self._offered[0] if self._offered else None

    def use(self, attachment: Attachment | None) -> None:
        """Record that the KV cache now lives in the shared memory of the sidecar session ``attachment``.

        None means private memory. The previous session's shared memory is unmapped.
        """
        with self._lock:
            before = self.attachment
            self.attachment = attachment
        self._engine.use(self._offered[1] if attachment and self._offered else None)
        if before is not None:
            before.arena.close()

    @property
    def is_lost(self) -> bool:
        """Whether the sidecar has disconnected, connected or restarted since the rank last chose the memory for its KV cache.

        If so, the rank must relocate the cache (or, on a GPU, its staging pool) before the next step: into the current sidecar's
        shared memory, or into private memory if there is no sidecar.
        """
        with self._lock:
            return (self._live[0] if self._live else None) is not self.attachment

    # --- the event loop -----------------------------------------------------------------------------------------------

    async def detach(self) -> None:
        await super().detach()
        await self.on_lost(None)

    def on_refused(self, error: KvferryError) -> None:
        log.error("hand-offs are disabled because the sidecar refused this engine: %s", error)
        report_off(OptionalFeature.HANDOFFS, f"the sidecar refused this engine: {error}")

    async def on_attached(self, attachment: Attachment) -> None:
        link = self._connect(attachment)
        with self._lock:
            self._live = attachment, link
        report_on(OptionalFeature.HANDOFFS)

    async def on_lost(self, error: PeerUnavailableError | None) -> None:
        """Drop the lost sidecar session. The engine then moves its KV cache to private memory and prefills prompts itself."""
        if error is not None:
            report_off(OptionalFeature.HANDOFFS, "the engine has lost its sidecar")
        if (lost := self._live) is not None:
            with self._engine.batch:
                lost[1].close()
        with self._lock:
            self._live = None
            is_unused = lost is not None and lost[0] is not self.attachment and lost is not self._offered
        if lost is not None and is_unused:
            lost[0].arena.close()


class Runtime:
    """Runs a rank's event loop, sidecar connection and hand-off engine, between :meth:`start` and :meth:`close`.

    ``get_load`` serves the GetLoad RPC.
    """

    def __init__(
        self,
        settings: Settings,
        worker: WorkerInfo,
        rank: OpenRank,
        memory: Memory,
        get_load: rpc.Handler,
        direct: DirectPaths | None = None,
    ) -> None:
        self.loop = asyncio.new_event_loop()
        self.tasks = Tasks(self.loop)
        self.engine = HandoffEngine(memory, worker.layout, self.tasks, direct=direct)
        self.endpoint = ConnectorEndpoint(rank, [[(api.GET_LOAD, get_load)]])
        self.connection = SidecarConnection(self.engine, self._connect)
        self.load_seconds = settings.load_seconds
        self._settings = settings
        self._worker = worker
        self._thread = threading.Thread(target=self._run, name="kvferry", daemon=True)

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
        """Attach to the sidecar again with a new fingerprint, the model properties that must match for KV to be reused."""
        self._worker = replace(self._worker, fingerprint=fingerprint)
        seconds = self._settings.attach_seconds if self.connection.attachment else 0
        asyncio.run_coroutine_threadsafe(self._attach(seconds), self.loop).result()

    def has_sidecar(self) -> bool:
        return self.connection.attachment is not None and not self.connection.is_lost

    def notify(self, action: type[Decline | Renew], source: Source, ranks: Iterable[int]) -> None:
        """Tell some ``ranks`` of a prefill instance to free or keep a prompt's KV, without waiting.

        Any thread may call this. If the message is lost, a rank frees the KV when its ``keep_seconds`` have passed.
        """
        if self.has_sidecar():
            self.engine.run(self._post_notices, action, source, ranks)
        elif action is Decline:
            # Without a sidecar, this rank makes the call with which routers free KV.
            for address in {source.addresses[rank] for rank in ranks}:
                self.tasks.submit(self.endpoint.call(address, api.DECLINE, source.name, self.load_seconds))

    def _post_notices(self, action: type[Decline | Renew], source: Source, ranks: Iterable[int]) -> None:
        dp_rank = (source.dp_rank or 0) % RESHARDING_OFFSET
        # A prefill rank's second staging pool has a data-parallel rank of its own.
        dp_ranks = (dp_rank, RESHARDING_OFFSET + dp_rank) if source.resharding else (dp_rank,)
        for rank in ranks:
            for each in dp_ranks:
                request = action(source.name, rank=rank, dp_rank=each, seconds=self.load_seconds)
                self.engine.post(Fill(new_key(), ((source.addresses[rank], request),)))

    def _connect(self, attachment: Attachment) -> Link:
        assert self.endpoint.pool_dir is not None  # noqa: S101 - the rank registers before it attaches
        return self.engine.connect(attachment, self.endpoint.pool_dir, is_shared=True)

    def _run(self) -> None:
        go_first()
        self.loop.run_forever()

    async def _start(self) -> None:
        sidecar = self._settings.sidecar or {}
        await use_given_credentials(self._settings.mtls_dir, str(sidecar.get("directory", "")))
        await self._attach(self._settings.attach_seconds)

    async def _attach(self, seconds: float) -> None:
        """Replace any attachment to the sidecar, and wait up to ``seconds`` for the new one."""
        if self._settings.socket_dir is None:
            return
        await self.connection.detach()
        _ = self.connection.attach(self._settings.socket_dir, self._worker, self.endpoint.open_pools)
        if not await self.connection.wait(seconds):
            log.error("hand-offs are disabled until a sidecar serves %s; check its --socket-dir", self._settings.socket_dir)
            report_off(OptionalFeature.HANDOFFS, "no sidecar serves the connector's socket_dir")

    async def _stop(self) -> None:
        await self.tasks.close()
        await self.connection.detach()
        await self.endpoint.close()
