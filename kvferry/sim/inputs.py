"""Builds the simulator's inputs from the command's options."""

from __future__ import annotations

from dataclasses import replace

from kvferry.errors import ConfigError
from kvferry.sim.config import OfflineOptions, SimOptions
from kvferry.sim.model.spec import ClusterSpec, EngineSpec, Request
from kvferry.sim.policies import resolve_policy
from kvferry.sim.presets import GPUS, MODELS
from kvferry.sim.results import Objectives
from kvferry.sim.router import Routing
from kvferry.sim.traces import load_trace
from kvferry.sim.workload import Chats, convert_trace, measure_rate

__all__ = ["build_cluster", "build_objectives", "build_routing", "load_windows"]

_MAX_REQUESTS = 1_000_000
_MAX_INSTANCES = 4096
_MAX_MEAN_TOKENS = 1_000_000
_MAX_ROUTERS = 64
_USABLE_MEMORY = 0.9
_RATE_TOKENS = 4096  # The prompt length that --prefill-rate refers to.


def build_cluster(options: SimOptions, num_prefills: int, num_decodes: int, store_bytes: int) -> ClusterSpec:
    """Describe a cluster on a non-blocking fabric. Raises ConfigError if it is too large, or if the model does not fit."""
    if max(num_prefills, num_decodes) > _MAX_INSTANCES:
        raise ConfigError(f"a simulated pool has at most {_MAX_INSTANCES:,} instances")
    engine = _build_engine(options)
    return ClusterSpec(
        engine=engine,
        num_prefills=num_prefills,
        num_decodes=num_decodes,
        nic_bandwidth=options.nic_gbits * 1e9 / 8,
        store_tokens=store_bytes // engine.kv_bytes_per_token,
        has_decode_cache=options.decode_cache,
        rack_size=options.rack_size,
    )


def build_objectives(options: SimOptions) -> Objectives:
    return Objectives(options.ttft_objective, options.ttft_objective_tokens, options.tpot_objective)


def build_routing(options: OfflineOptions, policy: str, seed: int) -> Routing:
    """Describe the routers. Raises ConfigError if the policy is unknown, or if there are too many."""
    if options.routers > _MAX_ROUTERS:
        raise ConfigError(f"a simulation has at most {_MAX_ROUTERS} routers")
    name = resolve_policy(policy)
    objectives = build_objectives(options)
    return Routing(name, objectives, options.dispatch, options.admission, options.kv_events, seed, options.routers)


def load_windows(options: SimOptions, num_windows: int, max_requests: int) -> list[list[Request]]:
    """Return consecutive windows of equal size from the start of the trace, or chats from consecutive seeds.

    Raises:
        ConfigError: The trace is unreadable, or the workload is too short or too large.
        InvalidRequestError: The trace is malformed.
    """
    if num_windows * max_requests > _MAX_REQUESTS:
        raise ConfigError(f"a workload has at most {_MAX_REQUESTS:,} requests", hint="Lower --requests.")
    if options.trace:
        trace = load_trace(options.trace, block_tokens=options.block_tokens, max_requests=num_windows * max_requests)
        size = len(trace) // num_windows
        windows = [convert_trace(trace[index * size : (index + 1) * size], options.block_tokens) for index in range(num_windows)]
    else:
        if max(options.system_tokens, options.user_tokens, options.output_tokens) > _MAX_MEAN_TOKENS:
            raise ConfigError(f"--system-tokens, --user-tokens and --output-tokens are at most {_MAX_MEAN_TOKENS:,}")
        chats = Chats(options.system_tokens, options.user_tokens, options.output_tokens, options.turns)
        windows = [chats.generate(max_requests, options.block_tokens, options.seed + index) for index in range(num_windows)]
    for window in windows:
        measure_rate(window)
    return windows


def _build_engine(options: SimOptions) -> EngineSpec:
    """Estimate timings from operation and byte counts, except where the options give measurements."""
    model = MODELS[options.model]
    gpu = GPUS[options.gpu]
    num_gpus = options.gpus_per_instance
    model = model._replace(**{name: value for name in model._fields if (value := getattr(options, name))})
    flops = num_gpus * (options.gpu_tflops or gpu.tflops) * 1e12 * options.compute_efficiency
    bandwidth = num_gpus * (options.gpu_bandwidth or gpu.bandwidth) * options.memory_efficiency
    memory = num_gpus * (options.gpu_memory or gpu.memory) * _USABLE_MEMORY
    weight_bytes = model.parameters * options.weight_bits / 8
    # K and V take two bytes per element. KV heads are replicated if there are more ranks than heads.
    kv_bytes = options.kv_bytes_per_token or 4 * model.layers * max(model.kv_heads, num_gpus) * model.head_dim
    engine = EngineSpec(
        step_seconds=options.step_time or weight_bytes / bandwidth,
        token_seconds=2 * (options.active_parameters or model.parameters) / flops,
        attention_seconds=4 * model.layers * model.heads * model.head_dim / flops,
        context_seconds=kv_bytes / bandwidth,
        request_seconds=options.request_time,
        kv_bytes_per_token=kv_bytes,
        kv_tokens=options.kv_tokens or int((memory - weight_bytes) / kv_bytes),
        block_tokens=options.block_tokens,
        max_batched_tokens=options.max_num_batched_tokens,
        max_sequences=min(options.max_num_seqs, options.max_num_batched_tokens),
        host_bandwidth=num_gpus * options.host_bandwidth,
    )
    if engine.kv_tokens <= 0:
        why = f"its weights take {weight_bytes / 1e9:.0f} GB of {memory / 1e9:.0f} GB of usable GPU memory"
        raise ConfigError("the model leaves no room for KV", why=why, hint="Raise --gpus-per-instance or lower --weight-bits.")
    if not options.prefill_rate:
        return engine
    scale = 1 + (_RATE_TOKENS / options.prefill_rate - engine.time_prefill(0, _RATE_TOKENS)) / engine.time_tokens(0, _RATE_TOKENS)
    if scale <= 0:
        raise ConfigError(f"--prefill-rate is too high for steps of {engine.step_seconds:.3g} s", hint="Check --step-time.")
    return replace(engine, token_seconds=scale * engine.token_seconds, attention_seconds=scale * engine.attention_seconds)
