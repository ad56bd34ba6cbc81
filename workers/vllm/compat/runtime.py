"""Finds the objects around a connector that vLLM does not pass to it, and observes calls on them.

vLLM's API reports no change of weights or adapters, so the connector wraps the methods that make them. Each patch applies to one
object, not to its class. A handler gets the original method, followed by the call's arguments.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import pkgutil
import sys
from collections.abc import Callable
from traceback import walk_stack
from typing import Any, NamedTuple

from kvferry.workers.engine_check import intercept
from kvferry.workers.features.declarations import FeatureUnavailableError
from kvferry.workers.vllm.compat.siblings import find_handoff_child
from kvferry.workers.vllm.compat.types import BlockPool

_RELOAD_RPCS = ("reload_weights", "kvferry_fetch_weights", "kvferry_load_checkpoint")
_WEIGHT_RPCS = (*_RELOAD_RPCS, "finish_weight_update", "kvferry_set_weight_version")
_LIVENESS_SECONDS = 0.5

Handler = Callable[..., Any]


class ProcessGroups(NamedTuple):
    """A rank's ``GroupCoordinator`` for tensor, pipeline and prefill context parallelism."""

    tp: Any
    pp: Any
    pcp: Any


def get_process_groups() -> ProcessGroups:
    from vllm.distributed.parallel_state import get_pcp_group, get_pp_group, get_tp_group

    return ProcessGroups(get_tp_group(), get_pp_group(), get_pcp_group())


def gather_from_ranks(value: object) -> list[Any]:
    """Return the values of all ranks of this engine, in the order of the ranks. Each of them must call this."""
    from torch.distributed import all_gather_object

    values = [value]
    groups = get_process_groups()
    for group in (groups.tp, groups.pcp, groups.pp):
        if group.world_size > 1:
            gathered: list[Any] = [None] * group.world_size
            all_gather_object(gathered, values, group=group.cpu_group)
            values = [each for part in gathered for each in part]
    return values


def get_host_address() -> str:
    """Return the IP address by which vLLM knows this host."""
    from vllm.utils.network_utils import get_ip

    # Prefer Ray's address. On a host with several networks, get_ip() may return one that other Ray nodes cannot reach.
    if not os.environ.get("VLLM_HOST_IP") and (ray := sys.modules.get("ray")) and ray.is_initialized():
        return str(ray.util.get_node_ip_address())
    return str(get_ip())


def is_default_quantization(model: Any) -> bool:
    """Return whether a ``ModelConfig`` uses the default ``quantization_config`` of its quantization method."""
    from vllm.config.quantization import resolve_quantization_config

    return bool(model.quantization_config == resolve_quantization_config(model.quantization, None))


def find_on_stack(class_name: str) -> Any:
    """Search the call stack for the nearest caller whose ``self`` is a ``class_name``. Return that object, or None."""
    callers = (frame.f_locals.get("self") for frame, _ in walk_stack(inspect.currentframe()))
    return next((caller for caller in callers if any(base.__name__ == class_name for base in type(caller).__mro__)), None)


def require_on_stack(class_name: str) -> Any:
    """Return the result of :func:`find_on_stack`. If there is none, raise the error that turns the starting feature off."""
    if (caller := find_on_stack(class_name)) is None:
        raise FeatureUnavailableError(f"the connector was not created by vLLM's {class_name}")
    return caller


def find_parent_config() -> Any:
    """Return the ``KVTransferConfig`` of the MultiConnector that is constructing the caller, or None.

    MultiConnector passes its children only their own configuration.
    """
    return None if (parent := find_on_stack("MultiConnector")) is None else parent._kv_transfer_config


def find_handoff_sibling(parent: Any) -> str | None:
    """Return the name of another connector in the MultiConnector that hands off KV from prefill to decode, or None."""
    return find_handoff_child(parent.kv_connector_extra_config) if parent else None


def reserve_for_loads(count_blocks: Callable[[], int]) -> None:
    """Make the scheduler that is being created keep ``count_blocks()`` more blocks free when it admits a load.

    vLLM reserves the blocks that requests with loaded KV need to start running, but miscounts the blocks that have left a sliding
    window. If such waiting requests filled the cache, the engine would deadlock, because only running requests can be preempted.
    """

    def count_reserved(original: Callable[..., int], /, *args: Any, **kwargs: Any) -> int:
        return original(*args, **kwargs) + count_blocks()

    intercept(require_on_stack("Scheduler"), "_inflight_prefill_reserved_blocks", count_reserved)


def watch_fenced_steps() -> Callable[[], bool]:
    """Return a function that tells whether a KV load may write newly allocated blocks while an earlier step still runs.

    The function returns True if a step is in flight and vLLM defers freeing that step's blocks until it ends. The step then
    cannot be using any newly allocated block.

    Call this while vLLM creates its scheduler.
    """
    scheduler = require_on_stack("Scheduler")
    if not scheduler.defer_block_free or getattr(scheduler, "defer_async_loads", False):
        return lambda: False
    return lambda: bool(scheduler.sched_step_seq > scheduler.processed_step_seq)


def watch_weights(worker: Any, *, load: Handler, run_unobserved: Handler, **handlers: Handler) -> None:
    """Wrap the methods of a worker and its model that change or unmap weights. Missing worker methods are skipped.

    Each of ``handlers`` wraps the worker method of the same name, and ``load`` wraps the model's ``load_weights``.
    ``run_unobserved`` wraps the worker methods that may write to parameters without calling ``load_weights``.
    """
    for method, handler in (dict.fromkeys(_list_unobserved(worker.vllm_config), run_unobserved) | handlers).items():
        if hasattr(worker, method):
            intercept(worker, method, handler)
    intercept(worker.get_model(), "load_weights", load)


def watch_unmapping(worker: Any, prepare: Callable[[], None]) -> None:
    """Call ``prepare`` before a worker unmaps its KV cache. vLLM 0.32 does not call ``unregister_kv_caches`` then."""

    def sleep(original: Handler, /, *args: Any, **kwargs: Any) -> Any:
        prepare()
        return original(*args, **kwargs)

    def discard(original: Handler, /, tags: tuple[str, ...]) -> Any:
        if "kv_cache" in tags:
            prepare()
        return original(tags)

    for method, handler in (("sleep", sleep), ("discard", discard)):
        if hasattr(worker, method):
            intercept(worker, method, handler)


def fail_calls_on_exit(client: Any) -> None:
    """Make the API server's pending calls to its engine core raise once that has exited. ``client`` is the ``AsyncMPClient``.

    vLLM never completes those calls, and the server cannot exit while an HTTP handler waits for one. That would be common,
    because routers poll routes that make such calls.
    """

    async def call(original: Handler, /, *args: Any, **kwargs: Any) -> Any:
        task = asyncio.ensure_future(original(*args, **kwargs))
        try:
            while True:
                await asyncio.wait([task], timeout=_LIVENESS_SECONDS)
                if task.done():
                    return task.result()
                client.ensure_alive()
        finally:
            task.cancel()

    intercept(client, "_call_utility_async", call)


def has_load_plan(worker: Any) -> bool:
    """Return whether vLLM's weight transfer backend runs with ``use_load_plan``.

    Weight updates then write directly to the model's parameters, so kvferry cannot identify the new weights.
    """
    return getattr(getattr(worker, "weight_transfer_engine", None), "_plan", None) is not None


def watch_weight_rpcs(on_update: Callable[[], None]) -> None:
    """Patch the ``EngineCore`` under construction to call ``on_update`` whenever the model's weights may change.

    Resuming after a pause or sleep counts, because a trainer may have written the weights through shared memory. Loading a LoRA
    adapter counts too, because it may replace one with the same name and path whose KV is still in the prefix cache.
    """
    core = require_on_stack("EngineCore")
    methods = {*_WEIGHT_RPCS, *_list_unobserved(core.vllm_config)}

    def call(original: Handler, /, method: object, *args: Any, **kwargs: Any) -> Any:
        if not isinstance(method, str) or method in methods:
            on_update()
        return original(method, *args, **kwargs)

    def notify(original: Handler, /, *args: Any, **kwargs: Any) -> Any:
        on_update()
        return original(*args, **kwargs)

    intercept(core, "collective_rpc", call)
    intercept(core, "resume_scheduler", notify)
    intercept(core, "add_lora", notify)


def reset_encoder_cache_after_reloads() -> None:
    """Patch the ``EngineCore`` under construction to reset its encoder cache after the workers have reloaded their weights.

    vLLM's workers drop their embeddings in ``reload_weights``, but its scheduler still lists them. The next step that needs one
    would crash the engine with "Encoder cache miss".
    """
    core = require_on_stack("EngineCore")

    def call(original: Handler, /, method: object, *args: Any, **kwargs: Any) -> Any:
        results = original(method, *args, **kwargs)
        if method in _RELOAD_RPCS:
            core.reset_encoder_cache()
        return results

    intercept(core, "collective_rpc", call)


def watch_adapter_loads(manager: Any, handler: Handler) -> None:
    """Make vLLM's ``WorkerLoRAManager`` load each LoRA adapter through ``handler``.

    The handler receives the original loading method and its arguments.
    """
    intercept(manager, "_load_adapter", handler)


def watch_prefix_cache_resets(pool: BlockPool, handler: Handler) -> None:
    """Intercept every reset of vLLM's prefix cache.

    vLLM calls the connector's own ``reset_cache`` only if the operator also requests an external reset.
    """
    intercept(pool, "reset_prefix_cache", handler)


def _list_unobserved(engine: Any) -> tuple[str, ...]:
    """Return the names of the vLLM worker methods that may change model weights without calling ``load_weights``.

    ``engine`` is the ``VllmConfig``.
    """
    extension = engine.parallel_config.worker_extension_cls
    members = inspect.getmembers(pkgutil.resolve_name(extension), inspect.isfunction) if extension else []
    return ("apply_model", "reset_weights", *(name for name, _ in members if not name.startswith("_")))
