"""Pings vLLM's engine cores for :mod:`~kvferry.workers.liveness`."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any

from kvferry.workers.liveness import LivenessMiddleware
from kvferry.workers.resume.asgi import App
from kvferry.workers.resume.servers import ServerGroup


def add_liveness(app: App, client: Any, servers: ServerGroup) -> App:
    """Wrap the API server's application so that it notices a hung engine core.

    The timeout is vLLM's own limit for a step, which vLLM applies only to worker processes.
    """
    from vllm import envs

    ping = partial(call_cores, client.engine_core, "is_scheduler_paused")
    return LivenessMiddleware(app, servers, ping, envs.VLLM_EXECUTE_MODEL_TIMEOUT_SECONDS)


async def call_cores(cores: Any, method: str, *args: object) -> list[Any]:
    """Call ``method`` on each engine core of the ``AsyncMPClient``, and return the results of the calls that succeed."""
    results = await asyncio.gather(*(_call_core(cores, method, engine, args) for engine in cores.core_engines))
    return [each for each in results if each is not None and not isinstance(each, BaseException)]


async def call_every_core(cores: Any, method: str, *args: object) -> list[Any]:
    """Like :func:`call_cores`, but raise the first error once all calls have ended."""
    results = await asyncio.gather(*(_call_core(cores, method, engine, args) for engine in cores.core_engines))
    for each in results:
        if isinstance(each, BaseException):
            raise each
    return [each for each in results if each is not None]


async def _call_core(cores: Any, method: str, engine: bytes, args: tuple[object, ...]) -> Any:
    call = asyncio.gather(cores._call_utility_async(method, *args, engine=engine), return_exceptions=True)
    # Stop waiting for an engine that has been scaled down, because it will never respond.
    while not call.done() and engine in cores.core_engines:
        await asyncio.wait([call], timeout=1)
    return call.result()[0] if call.done() else None
