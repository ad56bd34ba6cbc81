"""Runs ``kvferry worker``, which serves the reference engine over gRPC and attaches it to the local daemon."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import signal
import threading
from pathlib import Path

import torch

from kvferry.common import logs, tracing
from kvferry.common.lifeline import die_with_parent
from kvferry.common.waiting import shield
from kvferry.config import WorkerConfig, require_reachable
from kvferry.errors import ConfigError, PeerUnavailableError
from kvferry.kvstore.arena import Arena
from kvferry.node import WorkerInfo
from kvferry.proto.codec import rpc
from kvferry.security.members import configure_member
from kvferry.workers.attachment import Attachment, DaemonBlocks, keep_attached
from kvferry.workers.file_digests import note_checkpoint, require_unchanged, start_hashing
from kvferry.workers.models import fingerprint, resolve_model, weight_files
from kvferry.workers.reference.engine import Engine, EngineLimits
from kvferry.workers.reference.kv_cache import KvCache, layout_of
from kvferry.workers.reference.loader import LoadedModel, load_model
from kvferry.workers.reference.paged_attention import ATTENTION
from kvferry.workers.reference.service import WorkerService

log = logging.getLogger(__name__)

_STOP_SECONDS = 1.0
# How long shutdown waits for the current step. A healthy engine finishes sooner.
_STEP_SECONDS = 10.0


def run(config: WorkerConfig) -> int:
    """Serve until SIGTERM or SIGINT. Raises UserError if the model or an address is unusable."""
    require_reachable("--listen", config.listen, config.advertise)
    logs.set_up(f"worker[{config.role.value}]", config.log_level, config.log_format)
    tracing.set_up("kvferry-engine")
    asyncio.run(configure_member(config.mtls_dir))
    if config.die_with_parent:
        die_with_parent()
    logging.getLogger("httpx2").setLevel(logging.WARNING)  # The Hub client logs every file at INFO.
    model_dir = resolve_model(config.model)
    note_checkpoint(model_dir)
    start_hashing(lambda: weight_files(model_dir))
    model = load_model(model_dir, _dtype(config.dtype), ATTENTION, config.threads)
    log.info("loaded %s from %s", model.name, model_dir)
    asyncio.run(_serve(config, model, model_dir))
    return 0


async def _serve(config: WorkerConfig, model: LoadedModel, model_dir: Path) -> None:
    loop = asyncio.get_running_loop()
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)
    service = WorkerService(config.role)
    server = await rpc.new_server([service.handlers()])
    target = rpc.bind(server, config.listen, config.advertise)
    await server.start()
    info = _describe(config, model, model_dir, target)
    require_unchanged()
    runner = _EngineRunner(config, model, info, service)
    session = asyncio.create_task(keep_attached(config.socket_dir, info, runner.attached, runner.detached))
    stopping = asyncio.create_task(stop.wait())
    try:
        await asyncio.wait({session, stopping}, return_when=asyncio.FIRST_COMPLETED)
        if session.done():
            session.result()  # Raises if the daemon rejected the worker.
    finally:
        # Stop the engine's writes first: the daemon reuses its blocks as soon as the worker detaches.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_STEP_SECONDS):
                await runner.detached(PeerUnavailableError("the worker is stopping", why="shutdown was requested", hint="Retry."))
        session.cancel()
        stopping.cancel()
        await asyncio.gather(session, stopping, return_exceptions=True)
        await rpc.stop(server, _STOP_SECONDS)
        await asyncio.to_thread(runner.stop)


class _EngineRunner:
    """Owns the engine thread and gives the engine a new pool each time the worker attaches to its daemon."""

    def __init__(self, config: WorkerConfig, model: LoadedModel, info: WorkerInfo, service: WorkerService) -> None:
        self._config = config
        self._model = model
        self._info = info
        self._service = service
        self._engine: Engine | None = None
        self._arena: Arena | None = None
        self._stop = threading.Event()
        self._thread: threading.Thread | None = None

    async def attached(self, attachment: Attachment) -> None:
        cache = KvCache(attachment.attached.layout, attachment.arena.array)
        blocks = DaemonBlocks(attachment, asyncio.get_running_loop())
        if self._engine is None:
            limits = EngineLimits(
                chunk_tokens=self._config.chunk_tokens,
                max_sequences=self._config.max_sequences,
                context=self._info.context,
            )
            self._engine = Engine(self._model, cache, blocks, limits, self._info.fingerprint)
            self._thread = threading.Thread(target=self._engine.run, args=(self._stop,), name="engine", daemon=True)
            self._thread.start()
        else:
            self._engine.replace(cache, blocks)
        self._arena = attachment.arena
        self._service.attach(self._engine, attachment)

    async def detached(self, error: PeerUnavailableError) -> None:
        """Fail all sequences, wait until the engine stops using the pool, and unmap the arena.

        This must finish before reattaching, because the daemon may have reassigned the blocks. Unmapping frees memory that a
        restarted daemon may need.
        """
        self._service.detach()
        if self._engine is not None:
            await shield(asyncio.wrap_future(self._engine.fail_all(error)))
        if self._arena is not None:
            self._arena.close()

    def stop(self) -> None:
        self._stop.set()
        if self._thread is not None and self._engine is not None:
            self._engine.wake()
            self._thread.join(_STOP_SECONDS)


def _describe(config: WorkerConfig, model: LoadedModel, model_dir: Path, target: str) -> WorkerInfo:
    return WorkerInfo(
        role=config.role,
        target=target,
        model=model.name,
        model_dir=str(model_dir),
        context=min(model.context, config.context or model.context),
        layout=layout_of(model, config.block_tokens),
        fingerprint=fingerprint(model_dir, model.model.dtype),
    )


def _dtype(name: str) -> torch.dtype:
    found = {"float64": torch.float64, "float32": torch.float32, "float16": torch.float16, "bfloat16": torch.bfloat16}.get(name)
    if found is None:
        raise ConfigError(f"dtype {name!r} is not supported", hint="use float64, float32, float16 or bfloat16")
    return found
