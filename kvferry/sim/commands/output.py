"""Progress, tables and JSON for the simulator's commands."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable, Sequence
from dataclasses import asdict
from enum import Enum
from statistics import fmean, stdev
from typing import Any

from rich import box
from rich.table import Table

from kvferry.common.terminal import create_console
from kvferry.sim.config import OfflineOptions, SimOptions
from kvferry.sim.model.spec import ClusterSpec
from kvferry.sim.policies import REIMPLEMENTED
from kvferry.sim.results import Objectives, Summary

__all__ = ["collect", "label_policy", "print_assumptions", "print_json", "print_progress", "print_table"]

# The heading, scale and decimal places of each statistic.
_COLUMNS = {
    "goodput": ("goodput", 1, 3),
    "ttft_mean": ("TTFT mean, s", 1, 3),
    "ttft_p50": ("p50", 1, 3),
    "ttft_p99": ("p99", 1, 2),
    "tpot_p50": ("TPOT p50, ms", 1e3, 1),
    "tpot_p99": ("p99", 1e3, 1),
    "hit_ratio": ("hits", 1, 2),
    "local": ("local", 1, 2),
    "unserved": ("unserved", 1, 2),
}
_WITH_SPREAD = ("goodput", "ttft_mean")


def label_policy(name: str) -> str:
    return f"{name}*" if name in REIMPLEMENTED else name


def collect(rounds: Iterable[Summary], statistic: str) -> list[float]:
    """Return a statistic of the rounds that have it."""
    return [value for each in rounds if (value := getattr(each, statistic)) is not None]


def print_progress(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def print_json(**fields: Any) -> None:
    print(json.dumps(fields, default=lambda value: value.value if isinstance(value, Enum) else asdict(value)))


def print_assumptions(options: SimOptions, spec: ClusterSpec, objectives: Objectives) -> None:
    if isinstance(options, OfflineOptions) and options.routers > 1:
        print(f"Routers: {options.routers}. Each request reaches one at random.")
    engine = spec.engine
    print(
        f"Instance: {4096 / engine.time_prefill(0, 4096):,.0f} prefill tokens/s, {1e3 * engine.step_seconds:.1f} ms per step, "
        f"{engine.kv_tokens:,} KV tokens of {engine.kv_bytes_per_token / 1024:g} KiB, {8e-9 * spec.nic_bandwidth:g} Gbit/s.\n"
        f"{_describe_source(options)}\n"
        f"Goodput: requests with TTFT <= {objectives.ttft:g} s (scaled beyond {objectives.ttft_tokens:,} tokens) "
        f"and TPOT <= {1e3 * objectives.tpot:g} ms."
    )


def _describe_source(options: SimOptions) -> str:
    measurements = {"--prefill-rate": options.prefill_rate, "--step-time": options.step_time, "--kv-tokens": options.kv_tokens}
    missing = ", ".join(flag for flag, value in measurements.items() if value is None)
    presets = f"Presets, where not overridden: {options.model} on {options.gpus_per_instance} x {options.gpu}."
    return f"{presets} Estimated, not measured: {missing}." if missing else presets


def print_table(heading: str, rows: Iterable[tuple[str, Sequence[Summary]]]) -> None:
    """Print the mean of each row's rounds, with standard deviations for the main statistics."""
    table = Table(heading, box=box.SIMPLE_HEAD, pad_edge=False, collapse_padding=True)
    for title, _, _ in _COLUMNS.values():
        table.add_column(title, justify="right", overflow="fold")
    for name, rounds in rows:
        table.add_row(name, *(_format_cell(collect(rounds, statistic), statistic) for statistic in _COLUMNS))
    create_console(piped_width=140).print(table)


def _format_cell(values: Sequence[float], statistic: str) -> str:
    _, scale, places = _COLUMNS[statistic]
    spread = f" ±{scale * stdev(values):.{places}f}" if len(values) > 1 and statistic in _WITH_SPREAD else ""
    return f"{scale * fmean(values):.{places}f}{spread}" if values else "-"
