"""Connects :mod:`~kvferry.workers.vllm.identity.status` to vLLM's engine cores and API servers."""

from __future__ import annotations

from functools import partial
from typing import Any

from kvferry.workers.engine_check import intercept
from kvferry.workers.resume.asgi import App
from kvferry.workers.vllm.compat.liveness import call_cores
from kvferry.workers.vllm.compat.runtime import find_on_stack
from kvferry.workers.vllm.identity.status import CoreStatus, WeightStatusMiddleware
from kvferry.workers.vllm.identity.weights import EngineWeights

# The name of the RPC method that kvferry adds to vLLM's engine core and workers, to query which weights are loaded.
_METHOD = "kvferry_get_weight_status"


def serve_weight_status(weights: EngineWeights, *, accepts_any_version: bool) -> None:
    """Let API servers read the weight status of the engine core that is being created."""
    core = find_on_stack("EngineCore")
    if hasattr(core, "collective_rpc"):
        status = CoreStatus(weights, partial(core.collective_rpc, _METHOD), accepts_any_version=accepts_any_version)
        intercept(core, "collective_rpc", status.run_rpc)
        setattr(core, _METHOD, status.read)


def add_weight_status(app: App, client: Any) -> App:
    """Wrap vLLM's ASGI ``app`` so that ``/health`` also reports the state of the model weights to routers.

    Return ``app`` unchanged if vLLM's engine ``client`` has no way to query the engine cores.
    """
    cores: Any = getattr(client, "engine_core", None)
    if not (hasattr(cores, "core_engines") and hasattr(cores, "_call_utility_async")):
        return app
    return WeightStatusMiddleware(app, partial(call_cores, cores, _METHOD))
