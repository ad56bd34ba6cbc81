"""Starts a prefill and a decode vLLM on emulated devices."""

import asyncio
import contextlib

from tests.support.daemons import processes
from tests.vllm.support.engines import POOL_BYTES, Engine, Pair


@contextlib.asynccontextmanager
async def device_pair(python, model, folder, block_tokens, *sidecar_flags, **options):
    async with processes(folder, *sidecar_flags, pool_bytes=POOL_BYTES) as daemons:
        engines = [
            Engine(python, model, daemon, "kv_both", block_tokens, as_on_gpu=True, socket_dir=str(daemon.socket_dir), **options)
            for daemon in (daemons.source, daemons.target)
        ]
        try:
            await asyncio.gather(*(engine.start() for engine in engines))
            yield Pair(*engines, daemons.source, daemons.target, daemons.directory, as_on_gpu=True)
        finally:
            await asyncio.gather(*(engine.kill() for engine in engines))
