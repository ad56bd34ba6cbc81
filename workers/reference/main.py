"""The ``kvferry worker`` process: loads the model, registers its cache with the sidecar, and serves until it is stopped."""

from __future__ import annotations

import asyncio
import logging
import signal
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path

from aiohttp import web

from kvferry.common import logs, tokenizer, tracing
from kvferry.common.host_addresses import warn_if_local_name
from kvferry.common.lifeline import die_with_parent
from kvferry.common.listen_errors import explain_listen_failure
from kvferry.common.listeners import open_listener
from kvferry.common.protocol.generation import REFERENCE
from kvferry.config import WorkerConfig, require_reachable
from kvferry.errors import ConfigError, MemoryUnavailableError
from kvferry.security import get_credentials
from kvferry.security.members import configure_member
from kvferry.workers import client
from kvferry.workers.device.slots import MIN_SLOTS
from kvferry.workers.file_digests import note_checkpoint, require_unchanged, start_hashing
from kvferry.workers.models import fingerprint, resolve_model, weight_files
from kvferry.workers.reference.engine import Engine
from kvferry.workers.reference.instance import Instance
from kvferry.workers.reference.model import Model
from kvferry.workers.reference.scheduler import PAGE_TOKENS, Scheduler
from kvferry.workers.reference.server import Server, create_tls_context
from kvferry.workers.reference.store import FOREVER_SECONDS, PrefixStore

log = logging.getLogger(__name__)

# The router continues the requests that are still open on another instance. To aiohttp, 0 means no limit.
_STOP_SECONDS = 0.1
# Only the end of its connection ends a request that waits, so TCP must notice within a minute that a router's host is gone.
_KEEPALIVE_SECONDS = 5
_STORE_SIZE_HINT = "In `kvferry up`, and on a sidecar without --store-bytes, --pool-bytes sizes the store."


def load_torch_model(config: WorkerConfig, model_dir: Path) -> Model:
    import torch

    from kvferry.workers.reference.loader import load_model
    from kvferry.workers.reference.paged_attention import ATTENTION
    from kvferry.workers.reference.runner import TorchModel

    note_checkpoint(model_dir)
    start_hashing(lambda: weight_files(model_dir))
    loaded = load_model(model_dir, getattr(torch, config.dtype), ATTENTION, config.threads)
    model = TorchModel(loaded, fingerprint(model_dir, loaded.model.dtype))
    require_unchanged()
    return model


def run(config: WorkerConfig, load: Callable[[WorkerConfig, Path], Model] = load_torch_model) -> int:
    """Serve until SIGTERM or SIGINT. Raises UserError if the model or an address is unusable."""
    require_reachable("--listen", config.listen, config.advertise)
    logs.set_up(f"worker[{config.role.value}]", config.log_level, config.log_format)
    tracing.set_up("kvferry-engine")
    asyncio.run(configure_member(config.mtls_dir))
    if config.die_with_parent:
        die_with_parent()
    logging.getLogger("httpx2").setLevel(logging.WARNING)  # The Hub client logs every file at INFO.
    model_dir = resolve_model(config.model)
    model = load(config, model_dir)
    log.info("loaded %s from %s", model.name, model_dir)
    with suppress(asyncio.CancelledError):
        asyncio.run(_serve_until_signal(config, model, model_dir))
    return 0


async def _serve_until_signal(config: WorkerConfig, model: Model, model_dir: Path) -> None:
    if task := asyncio.current_task():
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, task.cancel)
    async with serve(config, model, model_dir):
        await asyncio.Future()


@asynccontextmanager
async def serve(config: WorkerConfig, model: Model, model_dir: Path) -> AsyncIterator[Instance]:
    """Wait for the sidecar, and serve requests until the context ends. Raises KvferryError."""
    text = tokenizer.load(model_dir)
    credentials = get_credentials()
    async with AsyncExitStack() as stack:
        listener = stack.enter_context(_listen(config.listen))
        url = f"{'https' if credentials else 'http'}://{_choose_address(config, listener)}"

        store = PrefixStore(model, config.block_tokens, config.socket_dir)
        stack.push_async_callback(store.shut_down)
        log.info("waiting for a sidecar with --socket-dir %s", config.socket_dir)
        num_blocks = await _size_cache(store)
        context = min(model.context, config.context or model.context, num_blocks * PAGE_TOKENS)
        scheduler = Scheduler(num_blocks, config.max_sequences, config.chunk_tokens)
        engine = Engine(model, scheduler)

        description = client.Engine(
            REFERENCE,
            config.role,
            model.name,
            str(model_dir),
            context,
            count_requests=lambda: scheduler.num_admitted + len(scheduler.waiting),
            kv_settings=(f"--dtype={config.dtype}",),
            url=url,
        )
        # The router ends a request that waits too long, by closing its connections.
        connection = await stack.enter_async_context(client.AsyncClient(model.spec, config.socket_dir, timeout=FOREVER_SECONDS))
        staging_bytes = max(MIN_SLOTS, num_blocks // 4) * model.spec.layout.block_bytes
        cache = await connection.register(engine.kv, staging_bytes=staging_bytes, engine=description)

        steps = asyncio.create_task(engine.run())
        stack.callback(steps.cancel)
        instance = Instance(engine, cache, store)
        server = Server(instance, text, context)
        application = server.create_application(has_tls=credentials is not None)
        runner = web.AppRunner(application, access_log=None, handler_cancellation=True, shutdown_timeout=_STOP_SECONDS)
        await runner.setup()
        stack.push_async_callback(runner.cleanup)
        await web.SockSite(runner, listener, ssl_context=create_tls_context(credentials) if credentials else None).start()
        stack.push_async_callback(server.leave)
        log.info("serving on %s: %s", url, logs.shown(cache_tokens=num_blocks * PAGE_TOKENS, context=context))
        yield instance


async def _size_cache(store: PrefixStore) -> int:
    """Open the store, and return the number of blocks with which the engine's own cache is as large."""
    try:
        num_blocks = await store.open() // PAGE_TOKENS
    except MemoryUnavailableError as error:
        error.hint = f"{error.hint} {_STORE_SIZE_HINT}"
        raise
    if num_blocks < MIN_SLOTS:
        raise ConfigError(f"the sidecar's store holds fewer than {MIN_SLOTS * PAGE_TOKENS} tokens", hint=_STORE_SIZE_HINT)
    return num_blocks


def _listen(address: str) -> socket.socket:
    host, _, port = address.rpartition(":")
    warn_if_local_name(host, "--listen")
    try:
        listener = open_listener(host.strip("[]"), int(port))
    except OSError as error:
        raise explain_listen_failure(address, "--listen", str(error)) from error
    for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL):
        listener.setsockopt(socket.IPPROTO_TCP, option, _KEEPALIVE_SECONDS)
    return listener


def _choose_address(config: WorkerConfig, listener: socket.socket) -> str:
    """Return the HOST:PORT at which routers reach the listener."""
    host, _, port = (config.advertise or config.listen).rpartition(":")
    return f"{host}:{int(port) or listener.getsockname()[1]}"
