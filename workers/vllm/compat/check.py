"""Checks at start-up that the installed vLLM has what the core uses, which :mod:`kvferry.workers.vllm.compat.needs` lists."""

from __future__ import annotations

from kvferry.workers.engine_check import Need, find_missing
from kvferry.workers.features.feature_set import check_core
from kvferry.workers.vllm.compat.names import Place
from kvferry.workers.vllm.compat.needs import CAP_EXTERNAL_HIT, CORE
from kvferry.workers.vllm.compat.types import VllmConfig

TESTED = CORE.tested


def check_api() -> None:
    """Warn if this vLLM release is untested.

    Raises ConfigError, naming what is missing, if it lacks part of the connector API.
    """
    check_core(CORE, Place.CONNECTOR, checks_version=True)


def check_scheduler() -> None:
    check_core(CORE, Place.SCHEDULER)


def check_cascade_attention(engine: VllmConfig) -> None:
    """Require the means to turn cascade attention off in a step, if there is any sign that this release has it."""
    from vllm.v1.core.kv_cache_manager import KVCacheManager

    if hasattr(KVCacheManager, "get_num_common_prefix_blocks") or not getattr(engine, "use_v2_model_runner", True):
        check_core(CORE, Place.CASCADE)


def check_layers(engine: VllmConfig) -> None:
    """Check the names that only some kinds of layers have."""
    layers = engine.compilation_config.static_forward_context.values()
    if any(type(layer).__module__.endswith("mamba_mixer2") for layer in layers):
        check_core(CORE, Place.MAMBA)
    if engine.device_config.device_type == "cpu":
        check_core(CORE, Place.CPU_ATTENTION)


def check_remapping() -> None:
    check_core(CORE, Place.REMAPPING)


def check_checksums() -> None:
    check_core(CORE, Place.CHECKSUMS)


def check_worker() -> None:
    check_core(CORE, Place.WORKER)


def is_gpu_worker(worker: object) -> bool:
    """Return whether a worker derives from that of vLLM for GPUs, as the one for CPUs does, even if that has been renamed."""
    return any(base.__module__.startswith("vllm.") and base.__name__ != "WorkerBase" for base in type(worker).__mro__)


def loses_routed_experts(engine: VllmConfig) -> bool:
    """Return whether loading KV through a connector would corrupt the MoE expert IDs that the engine returns per token.

    That happens if ``enable_return_routed_experts`` is set and this vLLM version cannot combine it with external cache hits.
    """
    is_enabled = getattr(getattr(engine, "aux_output_config", None), "enable_return_routed_experts", False)
    is_enabled = is_enabled or getattr(engine.model_config, "enable_return_routed_experts", False)
    return bool(is_enabled and find_missing([Need(CAP_EXTERNAL_HIT.name, CAP_EXTERNAL_HIT.purpose)]))
