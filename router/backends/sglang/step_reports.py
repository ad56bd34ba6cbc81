"""Reads an SGLang instance's steps from ``/v1/loads``, and what affects their speed from ``/server_info``. Pure.

SGLang keeps one sum over its prefill steps and one over its decode steps, so the steps between two checks count as similar. It
does not sum their context, which is estimated from the requests that it runs or has received.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterable, Iterator, Mapping
from operator import sub
from typing import Any, NamedTuple

from kvferry.common.protocol.engine_report import format_settings
from kvferry.common.protocol.steps import StepMeter, StepTotals, is_plausible

_SETTINGS = (
    *("max_running_requests", "chunked_prefill_size", "tp_size", "pp_size", "dp_size", "ep_size"),
    *("speculative_algorithm", "speculative_num_draft_tokens", "disable_cuda_graph"),
)
_MAX_ADAPTERS = 1 << 20
# In smaller prefills, such as warm-ups and health checks, the fixed cost of a step dominates, which a cache hit does not save.
_MIN_TIMED_STEP_TOKENS = 32


class _Counters(NamedTuple):
    """The cumulative counters of one rank."""

    num_decode_steps: float
    num_sequences: float
    decode_microseconds: float
    num_generated: float
    num_prefill_steps: float
    prefill_microseconds: float
    num_prefilled_tokens: float
    num_requests: float
    num_received_tokens: float


class StepReports:
    """The steps of one instance. The sums keep growing when it restarts."""

    def __init__(self) -> None:
        self._meter = StepMeter()
        self._ranks: dict[int, _Rank] = {}
        self._timed_seconds = 0.0
        self._num_timed_tokens = 0.0

    @property
    def token_seconds(self) -> float:
        """The mean time per token of the large prefill steps, or 0 if there have been none."""
        return self._timed_seconds / max(self._num_timed_tokens, 1)

    def read(self, loads: Iterable[Mapping[str, Any]]) -> dict[int, StepTotals] | None:
        """Apply the load of each rank, and return the sums so far, if there are any. A malformed load is ignored."""
        for load in loads:
            with contextlib.suppress(ValueError, TypeError, LookupError, OverflowError):
                rank = self._ranks.setdefault(load.get("dp_rank", 0), _Rank())
                for steps in rank.take_steps(load):
                    if is_plausible(steps):
                        self._meter.add(steps)
                    if steps.num_prompt_tokens >= _MIN_TIMED_STEP_TOKENS * max(steps.num_steps, 1):
                        self._timed_seconds += steps.seconds
                        self._num_timed_tokens += steps.num_prompt_tokens
        return dict(self._meter.totals) or None


class _Rank:
    def __init__(self) -> None:
        self._counters: _Counters | None = None
        self._prompt_tokens = 0.0  # The mean length of the latest prompts.

    def take_steps(self, load: Mapping[str, Any]) -> Iterator[StepTotals]:
        """Yield the decode steps and the prefill steps since the previous call. Either may be empty."""
        added = self._take_increments(_read_counters(load))
        if added.num_requests:
            self._prompt_tokens = added.num_received_tokens / added.num_requests
        num_running = load["num_running_reqs"]
        num_receiving = (load.get("disaggregation") or {}).get("decode_transfer_queue_reqs", 0)
        context_tokens = load["num_used_tokens"] / max(1, num_running + num_receiving) if num_running else self._prompt_tokens
        yield StepTotals(
            num_steps=added.num_decode_steps,
            seconds=added.decode_microseconds / 1e6,
            num_sequences=added.num_sequences,
            num_context_tokens=added.num_sequences * context_tokens,
            num_generated=added.num_generated,
        )
        # The computed tokens are the last ones of their prompts.
        hit_rate = min(1.0, max(0.0, load.get("recent_cache_hit_rate", 0.0)))
        mean_position = self._prompt_tokens * (1 + hit_rate) / 2
        yield StepTotals(
            num_steps=added.num_prefill_steps,
            seconds=added.prefill_microseconds / 1e6,
            num_prompt_tokens=added.num_prefilled_tokens,
            num_pairs=added.num_prefilled_tokens * mean_position,
        )

    def _take_increments(self, counters: _Counters) -> _Counters:
        previous = self._counters
        self._counters = counters
        if previous is None:
            return counters
        added = _Counters._make(map(sub, counters, previous))
        has_restarted = min(added) < 0
        return counters if has_restarted else added


def read_max_adapters(info: Mapping[str, Any]) -> float:
    """Return the number of different adapters in one rank's batch, or infinity if it is unknown."""
    limit = info.get("max_device_loras") or info.get("max_loras_per_batch")
    has_lora = info.get("enable_lora") or info.get("lora_paths")
    return limit if has_lora and type(limit) is int and 0 < limit <= _MAX_ADAPTERS else math.inf


def read_speed_settings(info: Mapping[str, Any]) -> dict[str, str]:
    settings = {"--" + name.replace("_", "-"): info[name] for name in _SETTINGS if name in info}
    for phase in ("prefill", "decode"):
        with contextlib.suppress(LookupError, TypeError):
            settings[f"--cuda-graph-backend-{phase}"] = info["cuda_graph_config"][phase]["backend"]
    max_adapters = read_max_adapters(info)
    settings["--max-loras-per-batch"] = max_adapters if max_adapters < math.inf else None
    return format_settings(settings)


def _read_counters(load: Mapping[str, Any]) -> _Counters:
    """Return a rank's counters. Raises ValueError, TypeError or OverflowError if they are malformed."""
    num_steps, num_sequences, microseconds, _, _, num_generated, *_ = load.get("decode_moments") or [0] * 6
    names = "prefill_steps", "prefill_busy_us", "prefill_uncached_tokens", "received_reqs", "received_tokens"
    totals = [load.get(f"total_{name}", 0) for name in names]
    counters = _Counters._make(map(float, (num_steps, num_sequences, microseconds, num_generated, *totals)))
    if not all(0 <= each < math.inf for each in counters):
        raise ValueError("a counter is negative or not finite")
    return counters
