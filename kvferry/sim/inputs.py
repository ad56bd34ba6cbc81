"""Builds the simulator's inputs from the command's options."""

from __future__ import annotations

import logging
from dataclasses import dataclass, replace

from kvferry.errors import ConfigError
from kvferry.sim.config import OfflineOptions, SimOptions
from kvferry.sim.estimate import count_store_tokens, estimate_engine
from kvferry.sim.model.spec import ClusterSpec, Request
from kvferry.sim.model.timing import EngineSpec
from kvferry.sim.policies import resolve_policy
from kvferry.sim.results import Objectives
from kvferry.sim.routing import Routing
from kvferry.sim.traces import load_timed_trace
from kvferry.sim.traces.timing import Timing
from kvferry.sim.workload import Chats, convert_trace, measure_rate

_MAX_REQUESTS = 1_000_000
_MAX_INSTANCES = 4096
_MAX_MEAN_TOKENS = 1_000_000
_MAX_ROUTERS = 64

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Workload:
    """Windows of requests. ``timing`` describes the trace's timestamps, and is None for generated chats."""

    windows: list[list[Request]]
    timing: Timing | None


def build_cluster(options: SimOptions, num_prefills: int, num_decodes: int, store_bytes: int) -> ClusterSpec:
    """Describe a cluster on a non-blocking fabric. Raises ConfigError if it is too large, or if the model does not fit."""
    if max(num_prefills, num_decodes) > _MAX_INSTANCES:
        raise ConfigError(f"a simulated role has at most {_MAX_INSTANCES:,} instances")
    engine = estimate_engine(options)
    return ClusterSpec(
        engine=engine,
        num_prefills=num_prefills,
        num_decodes=num_decodes,
        nic_bandwidth=options.nic_gbits * 1e9 / 8,
        store_tokens=count_store_tokens(options, engine, store_bytes),
        has_decode_cache=options.decode_cache,
        rack_size=options.rack_size,
        domain_size=(options.nvlink_gpus or 0) // options.gpus_per_instance,
        nvlink_bandwidth=options.nvlink_bandwidth * options.gpus_per_instance,
    )


def set_prefill_engine(spec: ClusterSpec, engine: EngineSpec | None) -> ClusterSpec:
    """Give the instances of role prefill their own engine, if there is one."""
    return replace(spec, engines=tuple((name, engine) for name in spec.prefills)) if engine else spec


def build_objectives(options: SimOptions) -> Objectives:
    return Objectives(options.ttft_objective, options.ttft_objective_tokens, options.tpot_objective)


def build_routing(options: OfflineOptions, policy: str, seed: int) -> Routing:
    """Describe the routers. Raises ConfigError if the policy is unknown, or if there are too many."""
    if options.routers > _MAX_ROUTERS:
        raise ConfigError(f"a simulation has at most {_MAX_ROUTERS} routers")
    name = resolve_policy(policy)
    objectives = build_objectives(options)
    return Routing(name, objectives, options.dispatch, options.admission, options.kv_events, seed, options.routers)


def load_workload(options: SimOptions, num_windows: int, max_requests: int) -> Workload:
    """Return consecutive windows of equal size from the start of the trace, or chats from consecutive seeds.

    Raises:
        ConfigError: The trace is unreadable, or the workload is too short or too large.
        InvalidRequestError: The trace is malformed.
    """
    if num_windows * max_requests > _MAX_REQUESTS:
        raise ConfigError(f"a workload has at most {_MAX_REQUESTS:,} requests", hint="Lower --requests.")
    timing = None
    if options.trace:
        trace, timing = load_timed_trace(
            options.trace,
            block_tokens=options.block_tokens,
            max_requests=num_windows * max_requests,
            unit=None if options.trace_time_unit == "auto" else options.trace_time_unit,
        )
        if timing.warning:
            log.warning("The trace's timestamps %s. Set --trace-time-unit to confirm or change the unit.", timing.warning)
        size = len(trace) // num_windows
        windows = [convert_trace(trace[index * size : (index + 1) * size], options.block_tokens) for index in range(num_windows)]
    else:
        if max(options.system_tokens, options.user_tokens, options.output_tokens) > _MAX_MEAN_TOKENS:
            raise ConfigError(f"--system-tokens, --user-tokens and --output-tokens are at most {_MAX_MEAN_TOKENS:,}")
        chats = Chats(options.system_tokens, options.user_tokens, options.output_tokens, options.turns)
        windows = [chats.generate(max_requests, options.block_tokens, options.seed + index) for index in range(num_windows)]
    for window in windows:
        measure_rate(window)
    return Workload(windows, timing)
