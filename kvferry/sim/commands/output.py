"""Progress, tables and JSON for the simulator's commands."""

from __future__ import annotations

import json
import sys
import textwrap
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict
from enum import Enum
from statistics import fmean, stdev
from typing import Any

from rich import box
from rich.table import Table

from kvferry.common.printable import escape_unprintable
from kvferry.common.terminal import create_console
from kvferry.common.values import format_size
from kvferry.sim.assumptions import Assumptions, Setting, Source, list_assumptions
from kvferry.sim.config import OfflineOptions, SimOptions
from kvferry.sim.estimate import find_known_error, find_prefill_rate
from kvferry.sim.inputs import Workload
from kvferry.sim.model.spec import ClusterSpec
from kvferry.sim.policies import REIMPLEMENTED
from kvferry.sim.results import Objectives, Summary

# The heading, scale and decimal places of each statistic.
_COLUMNS = {
    "goodput": ("goodput", 1, 3),
    "ttft_mean": ("TTFT mean, s", 1, 3),
    "ttft_p50": ("p50", 1, 3),
    "ttft_p99": ("p99", 1, 2),
    "tpot_p50": ("TPOT p50, ms", 1e3, 1),
    "tpot_p99": ("p99", 1e3, 1),
    "gap_p99": ("gap p99", 1e3, 0),
    "hit_ratio": ("hits", 1, 2),
    "local": ("local", 1, 2),
    "unserved": ("unserved", 1, 2),
}
_WITH_SPREAD = ("goodput", "ttft_mean")
_WIDTH = 120
_MARKS = {Source.GIVEN: "*", Source.ESTIMATED: "~"}
_SIZES = ("kv_bytes_per_token", "gpu_memory", "gpu_bandwidth", "host_bandwidth", "nvlink_bandwidth", "store_bytes")
_DURATIONS = ("ttft_objective", "tpot_objective", "step_time", "request_time")


def label_policy(name: str) -> str:
    return f"{name}*" if name in REIMPLEMENTED else name


def collect(rounds: Iterable[Summary], statistic: str) -> list[float]:
    """Return a statistic of the rounds that have it."""
    return [value for each in rounds if (value := getattr(each, statistic)) is not None]


def print_progress(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def print_json(**fields: Any) -> None:
    print(json.dumps(fields, default=lambda value: value.value if isinstance(value, Enum) else asdict(value)))


def print_assumptions(options: SimOptions, spec: ClusterSpec, objectives: Objectives, workload: Workload | None = None) -> None:
    """Print every setting and rule of a run, and then a summary of the instance and the objectives."""
    _print_settings(list_assumptions(options, spec, workload))
    if isinstance(options, OfflineOptions) and options.routers > 1:
        print(f"Routers: {options.routers}. Each request reaches one at random.")
    engine = spec.engine
    print(
        f"Instance: {find_prefill_rate(engine):,.0f} prefill tokens/s, {1e3 * engine.time_step(1, 0):.1f} ms per step, "
        f"{engine.kv_tokens:,} KV tokens of {engine.kv_bytes_per_token / 1024:g} KiB, {8e-9 * spec.nic_bandwidth:g} Gbit/s.\n"
        f"{_describe_source(options)}\n"
        f"{find_known_error(options).describe()}\n"
        f"Goodput: requests with TTFT <= {objectives.ttft:g} s (scaled beyond {objectives.ttft_tokens:,} tokens) "
        f"and TPOT <= {1e3 * objectives.tpot:g} ms."
    )


def _print_settings(assumptions: Assumptions) -> None:
    print("\nAssumptions (* given, ~ estimated; the others are defaults or follow from --model and --gpu):")
    for group, settings in assumptions.settings.items():
        flags = [_format_setting(name, setting) for name, setting in settings.items()]
        _print_wrapped(f"  {group + ':':<14}", " ".join(flags))
    for note in assumptions.notes:
        _print_wrapped("  - ", note)
    print()


def _print_wrapped(label: str, text: str) -> None:
    wrapper = textwrap.TextWrapper(_WIDTH, label, " " * len(label), break_long_words=False, break_on_hyphens=False)
    print(wrapper.fill(escape_unprintable(text)))


def _format_setting(name: str, setting: Setting) -> str:
    value = setting.value
    if name in _SIZES:
        text = f"{value / 1e9:g}GB" if value and value % 10**9 == 0 else format_size(value)
    elif name in _DURATIONS:
        text = f"{value:g}s" if value >= 1 else f"{1e3 * value:.4g}ms"
    elif name.endswith("parameters"):
        text = f"{value / 1e9:.4g}B"
    else:
        text = _format_value(value)
    return f"--{name.replace('_', '-')}={text}{_MARKS.get(setting.source, '')}"


def _format_value(value: object) -> str:
    if isinstance(value, tuple):
        items = ["=".join(map(_format_value, item)) if isinstance(item, tuple) else _format_value(item) for item in value]
        return ",".join(items)
    if isinstance(value, Enum):
        return str(value.value)
    if isinstance(value, float):
        return f"{value:g}"
    return str(value).lower() if isinstance(value, bool) else str(value)


def _describe_source(options: SimOptions) -> str:
    measurements = {"--prefill-rate": options.prefill_rate, "--step-time": options.step_time, "--kv-tokens": options.kv_tokens}
    missing = ", ".join(flag for flag, value in measurements.items() if value is None)
    presets = f"Where not overridden: {escape_unprintable(str(options.model))} on {options.gpus_per_instance} x {options.gpu}."
    return f"{presets} Estimated, not measured: {missing}." if missing else presets


def print_table(heading: str, rows: Iterable[tuple[str, Sequence[Summary]]], *, rates: Mapping[str, float] | None = None) -> None:
    """Print the mean of each row's rounds, with standard deviations for the main statistics. ``rates`` adds a first column."""
    table = Table(heading, box=box.SIMPLE_HEAD, pad_edge=False, collapse_padding=True)
    if rates:
        table.add_column("requests/s", justify="right", overflow="fold")
    for title, _, _ in _COLUMNS.values():
        table.add_column(title, justify="right", overflow="fold")
    for name, rounds in rows:
        cells = [_format_cell(collect(rounds, statistic), statistic) for statistic in _COLUMNS]
        table.add_row(name, *([f"{rates[name]:.4g}"] if rates else []), *cells)
    create_console(piped_width=140).print(table)


def _format_cell(values: Sequence[float], statistic: str) -> str:
    _, scale, places = _COLUMNS[statistic]
    spread = f" ±{scale * stdev(values):.{places}f}" if len(values) > 1 and statistic in _WITH_SPREAD else ""
    return f"{scale * fmean(values):.{places}f}{spread}" if values else "-"
