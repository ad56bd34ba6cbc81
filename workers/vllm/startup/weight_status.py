"""Connects :mod:`~kvferry.workers.vllm.identity.status` to vLLM's engine cores and API servers."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from itertools import chain
from typing import Any

from kvferry.common.protocol.weight_status import parse_weight_status
from kvferry.workers.engine_check import intercept
from kvferry.workers.resume.asgi import App
from kvferry.workers.vllm.compat.liveness import call_cores, call_every_core
from kvferry.workers.vllm.compat.runtime import find_on_stack, require_on_stack
from kvferry.workers.vllm.compat.server import has_development_routes
from kvferry.workers.vllm.compat.types import Request
from kvferry.workers.vllm.compat.weight_status import refuse_request
from kvferry.workers.vllm.identity.control import ControlMiddleware
from kvferry.workers.vllm.identity.status import CoreStatus, RankStatus, WeightStatusMiddleware
from kvferry.workers.vllm.identity.weights import EngineWeights, unknown
from kvferry.workers.vllm.server.response_names import NameCollector
from kvferry.workers.wanted_weights import RequiredWeightsMiddleware

log = logging.getLogger(__name__)

# The name of the RPC method that kvferry adds to vLLM's engine core and workers, to query which weights are loaded.
_METHOD = "kvferry_get_weight_status"
_IS_ASLEEP = "kvferry_is_asleep"  # vLLM's is_sleeping is also true during a pause.


def serve_weight_status(weights: EngineWeights, *, accepts_any_version: bool) -> None:
    """Let API servers read the weight status of the engine core that is being created, and guard it after a failed update."""
    core = require_on_stack("EngineCore")
    # Call the class's method, because the patches of the object would take this call for a possible update.
    read_ranks = partial(type(core).collective_rpc, core, _read_rank)
    status = CoreStatus(weights, read_ranks, accepts_any_version=accepts_any_version)
    intercept(core, "collective_rpc", status.run_rpc)
    setattr(core, _METHOD, status.read)
    setattr(core, _IS_ASLEEP, lambda: core.model_executor.is_sleeping)
    # A core without its own process has raised the update's error to the same program that sends its requests.
    if find_on_stack("EngineCoreProc") is not None:
        intercept(core, "add_request", partial(_admit_request, core, status))


def collect_names(_: object) -> NameCollector:
    """Start to collect each request's weights, from the status that :func:`serve_weight_status` has added to the engine core."""
    return NameCollector(getattr(require_on_stack("EngineCore"), _METHOD))


def _read_rank(worker: Any) -> RankStatus:
    """Run in each rank. It must not raise, because vLLM could then mistake the other ranks' responses for later ones."""
    read = getattr(worker, _METHOD, None)
    status: RankStatus = read() if read else RankStatus(unknown("a rank does not follow its weights"), "")
    return status


def _admit_request(
    core: Any, status: CoreStatus, add: Callable[..., None], /, request: Request, *args: Any, **kwargs: Any
) -> None:
    """Fail a new request whose step would crash the engine. A paused engine queues it, as the update may yet be repeated."""
    failure = status.find_failure()
    if not failure or core.is_scheduler_paused():
        add(request, *args, **kwargs)
        return
    log.warning("refusing a request, because %s", failure)
    refuse_request(core, request, failure)


def add_weight_status(app: App, client: Any) -> App:
    """Wrap vLLM's ASGI ``app`` so that ``/health`` also reports the state of the weights, and routers can update them.

    Return ``app`` unchanged if vLLM's engine ``client`` has no way to query the engine cores.
    """
    cores: Any = getattr(client, "engine_core", None)
    if not (hasattr(cores, "core_engines") and hasattr(cores, "_call_utility_async")):
        return app
    app = ControlMiddleware(app, _Engines(client), is_open=has_development_routes())
    status = WeightStatusMiddleware(app, partial(call_cores, cores, _METHOD))
    return RequiredWeightsMiddleware(status, status.has_weights)


class _Engines:
    """The engines of an ``AsyncLLM``. Its own ``collective_rpc`` returns only the first one's results."""

    def __init__(self, client: Any) -> None:
        self._client = client

    async def is_asleep(self) -> bool:
        return any(await call_every_core(self._client.engine_core, _IS_ASLEEP))

    async def is_paused(self) -> bool:
        return bool(await self._client.is_paused())

    async def is_broken(self) -> bool:
        statuses = await call_every_core(self._client.engine_core, _METHOD)
        return any(parse_weight_status(each).failure for each in statuses)

    async def pause(self, mode: str) -> None:
        await self._client.pause_generation(mode=mode, clear_cache=True)

    async def resume(self) -> None:
        await self._client.resume_generation()

    async def call_ranks(self, method: str, **arguments: object) -> list[Any]:
        engines = await call_every_core(self._client.engine_core, "collective_rpc", method, None, (), arguments)
        return list(chain.from_iterable(engines))
