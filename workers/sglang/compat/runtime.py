"""A scheduler process's settings, and notifications of its weight updates and requests."""

from __future__ import annotations

import inspect
import os
from collections.abc import Callable, Sequence
from functools import cache, partial
from traceback import walk_stack
from typing import Any, TypeVar

import torch
from sglang.srt.configs.model_config import ModelConfig
from sglang.srt.managers.scheduler import Scheduler
from sglang.srt.model_executor.model_runner_components.weight_updater import WeightUpdater
from sglang.srt.runtime_context import get_model, get_parallel, get_server_args, get_serving

from kvferry.common.protocol.formats import NO_DRAFTER
from kvferry.config import DEFAULT_SOCKET_DIR
from kvferry.workers.engine_check import intercept
from kvferry.workers.sglang.checks import require_core
from kvferry.workers.sglang.checks.places import Place
from kvferry.workers.sglang.compat.media import identify_processor
from kvferry.workers.sglang.compat.subscriptions import Subscriber, subscribe

__all__ = [
    "gather_stages",
    "get_host_address",
    "get_local_rank",
    "get_model",
    "get_parallel",
    "get_serving",
    "get_socket_dir",
    "observe_requests",
    "observe_weight_updates",
    "protect_routed_experts",
    "read_draft_settings",
    "read_model_dtype",
]

T = TypeVar("T")


def read_model_dtype() -> Any:
    return ModelConfig.from_server_args(get_server_args()).dtype


def list_kv_settings(*, has_draft_kv: bool) -> tuple[str, ...]:
    """Return the flags that change the KV's format but that the fingerprint does not name, each as ``FLAG=VALUE``."""
    args = get_server_args()
    drafter = f"{getattr(args, 'speculative_algorithm', None)} drafter" if has_draft_kv else NO_DRAFTER
    settings = [f"--speculative-algorithm={drafter}"]
    for name in ("kv_cache_dtype", "speculative_draft_kv_cache_dtype", "mamba_ssm_dtype", "disable_hybrid_swa_memory"):
        value = getattr(args, name, None) or "the default"
        settings.append(f"--{name.replace('_', '-')}={value}")
    return tuple(settings)


def is_ray_actor() -> bool:
    """Return whether Ray has started this scheduler, which then lacks the server's command line."""
    return bool(getattr(get_server_args(), "use_ray", False))


def describe_precision() -> list[str]:
    """Return the precision options that are set, as "name=value". They change outputs, but the model's fingerprint omits them."""
    args = get_server_args()
    return [f"{name}={value}" for name in ("enable_fp32_lm_head", "mamba_ssm_dtype") if (value := getattr(args, name, None))]


def read_draft_settings() -> Any:
    """Return the settings of speculative decoding, or None if it is off."""
    # Import locally, so that an SGLang version without get_spec breaks only the features that need speculative decoding settings.
    from sglang.srt.runtime_context import get_spec

    return get_spec() if get_spec().speculative_algorithm else None


def find_separate_drafter() -> str:
    """Return the path of the draft model if it has its own checkpoint, or "". After a weight update, any drafter seems to."""
    if (spec := read_draft_settings()) is None:
        return ""
    model = get_model()
    path = spec.speculative_draft_model_path or ""
    has_same_revision = (spec.speculative_draft_model_revision or "main") == (model.revision or "main")
    return "" if path == model.model_path and has_same_revision else str(path)


def get_socket_dir() -> str:
    return os.environ.get("KVFERRY_SOCKET_DIR") or str(DEFAULT_SOCKET_DIR)


def get_host_address() -> str:
    """Return the IP address by which SGLang knows this host."""
    from sglang.srt.utils.network import get_local_ip_auto

    return str(get_local_ip_auto("127.0.0.1"))


def get_local_rank() -> int:
    """Return this scheduler's index among those of its server on this host."""
    parallel = get_parallel()
    ranks_per_host = max(1, parallel.tp_size * parallel.pp_size // parallel.nnodes)
    # Without DP attention, each DP rank has its own set of schedulers, which are numbered after those of the lower DP ranks. With
    # DP attention, the TP rank already distinguishes the DP ranks.
    replica = (parallel.dp_rank or 0) if parallel.attn_dp_size == 1 else 0
    return int(replica * ranks_per_host + (parallel.pp_rank * parallel.tp_size + parallel.tp_rank) % ranks_per_host)


def gather(scheduler: Any, value: T) -> list[T]:
    """All-gather ``value`` over the scheduler's attention TP ranks, which must all call this together."""
    values = [value] * torch.distributed.get_world_size(scheduler.attn_tp_cpu_group)
    if len(values) > 1:
        torch.distributed.all_gather_object(values, value, group=scheduler.attn_tp_cpu_group)
    return values


def gather_stages(value: Any) -> list[Any]:
    """All-gather ``value`` over this rank's pipeline-parallel group, whose ranks must all call this together."""
    parallel = get_parallel()
    return [value] if parallel.pp_size == 1 else list(parallel.pp_group.all_gather_object(value))


def reduce_to_min(scheduler: Any, values: Sequence[int]) -> list[int]:
    """Return the lowest of each value among the attention ranks, which must call this together."""
    if not values or get_parallel().attn_tp_size == 1:
        return list(values)
    lowest = torch.tensor(values, device="cpu")
    torch.distributed.all_reduce(lowest, torch.distributed.ReduceOp.MIN, scheduler.attn_tp_cpu_group)
    return lowest.tolist()


def is_attaching_storage() -> bool:
    """Return whether the caller runs because a client attaches a storage backend to a running server."""
    return any(frame.f_code.co_name == "attach_hicache_storage_wrapped" for frame, _ in walk_stack(inspect.currentframe()))


def observe_weight_updates(on_begin: Callable[..., None], on_session_end: Callable[[], None]) -> None:
    """Patch SGLang to call ``on_begin(opens_session=...)`` before the model's weights change.

    A session spans all updates from SGLang's ``begin_weight_update`` to its ``end_weight_update``. It causes one call of
    ``on_begin`` and one of ``on_session_end``.
    """
    begin_single_call = partial(on_begin, opens_session=False)
    callbacks: dict[str, Callable[[], None]] = {
        "update_weights_from_ipc": begin_single_call,
        "begin_weight_update": partial(on_begin, opens_session=True),
        "end_weight_update": on_session_end,
    }

    def precede(callback: Callable[[], None], method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        callback()
        return method(*args, **kwargs)

    for name, callback in callbacks.items():
        intercept(WeightUpdater, name, partial(precede, callback))
    subscribe(WeightUpdater, "update_weights_from_disk", Subscriber.CORE, partial(precede, begin_single_call))


@cache
def observe_weight_versions(callback: Callable[[], None]) -> None:
    """Patch SGLang to call ``callback`` after its ``weight_version`` may have changed. Repeated calls do nothing."""

    def follow(record: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        record(*args, **kwargs)
        callback()

    intercept(Scheduler, "record_weight_version_change", follow)


def observe_requests(callback: Callable[[Any, Any], None]) -> None:
    """Call ``callback(request, lora_manager)`` before a request is queued. It may change the request's ``extra_key``."""

    def observed(enqueue: Callable[..., Any], scheduler: Any, /, req: Any, *args: Any, **kwargs: Any) -> Any:
        _notify_of_request(callback, scheduler, req)
        return enqueue(scheduler, req, *args, **kwargs)

    subscribe(Scheduler, "_add_request_to_queue", Subscriber.CORE, observed)


def _notify_of_request(callback: Callable[[Any, Any], None], scheduler: Any, req: Any) -> None:
    if req.multimodal_inputs is not None:
        req.kvferry_processor = identify_processor(scheduler)
    if req.lora_id is None:
        callback(req, None)
    else:
        callback(req, scheduler.tp_worker.model_runner.lora_manager)
        # SGLang maps each request's extra_key to its LoRA adapter's name, which it puts into KV events. The callback may have
        # changed extra_key, so record that mapping again.
        scheduler._record_kv_event_lora_name(req, lora_name=None)


@cache
def protect_routed_experts() -> None:
    """If the server returns ``routed_experts``, patch SGLang to keep them correct after HiCache hits and preemptions.

    Raises ConfigError if the installed SGLang version cannot be patched.
    """
    if get_server_args().enable_return_routed_experts:
        require_core(Place.ROUTED_EXPERTS)
        from kvferry.workers.sglang.compat import routed_experts

        routed_experts.install()
