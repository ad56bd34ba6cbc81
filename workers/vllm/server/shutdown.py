"""Keeps vLLM up after SIGTERM, while routers need it or its store is being handed over, and its engine is alive."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from kvferry.common.supervisor import report_failure
from kvferry.workers.engine_check import intercept
from kvferry.workers.resume.departure import Departure
from kvferry.workers.session.hand_over import hand_over_stores
from kvferry.workers.shutdown_gate import POLL_SECONDS, ShutdownGate
from kvferry.workers.vllm.compat.resume import abort_all
from kvferry.workers.vllm.compat.shutdown import ends_requests_at_shutdown, guard_api_server, has_handoffs

log = logging.getLogger(__name__)


def delay_shutdown(client: Any, departure: Departure, num_servers: int) -> asyncio.Task[None]:
    """Keep vLLM running after SIGTERM until this API server has drained its requests, or the engine has failed.

    ``client`` is the server's ``AsyncLLM``. Return the background task that waits for this and then lets the shutdown proceed.
    """
    loop = asyncio.get_running_loop()
    gate = guard_api_server(num_servers)

    def shut_down(original: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        # kvferry makes the engine's processes defer SIGTERM until ``gate.open()`` is called, normally after requests have
        # drained. A shutdown by SIGINT skips the drain, so call it here, before vLLM tries to stop those processes with SIGTERM.
        gate.open()
        original(*args, **kwargs)
        if not ends_requests_at_shutdown(client):
            # Ignore the RuntimeError that is raised if the API server's event loop has already closed.
            with suppress(RuntimeError):
                loop.call_soon_threadsafe(abort_all, client.output_processor)

    intercept(client, "shutdown", shut_down)
    return asyncio.create_task(_hold(gate, client, departure))


async def _hold(gate: ShutdownGate, client: Any, departure: Departure) -> None:
    leaving = asyncio.create_task(_leave(gate, client, departure))
    try:
        while not (leaving.done() or client.errored):
            await asyncio.wait([leaving], timeout=POLL_SECONDS)
        if leaving.done() and isinstance(error := leaving.exception(), Exception):
            report_failure("the moves at shutdown", error)  # A restart could keep the engine from stopping.
    finally:
        leaving.cancel()
        gate.release()


async def _leave(gate: ShutdownGate, client: Any, departure: Departure) -> None:
    # Poll the shared shutdown state, because the SIGTERM may go to another process of the instance.
    while not gate.is_leaving:  # noqa: ASYNC110
        await asyncio.sleep(POLL_SECONDS)
    log.info("stopping once routers' requests have moved or finished (%d here); signal again to stop now", departure.num_requests)
    await hand_over_stores(gate.list_sidecars(), departure.wait(partial(has_handoffs, client)))
