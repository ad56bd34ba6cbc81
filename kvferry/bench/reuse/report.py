"""Prints the comparison of the stores as a table or as JSON, and plots it."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from pathlib import Path

from rich import box
from rich.table import Table

from kvferry.bench.reuse.results import Ratio, Summary
from kvferry.bench.reuse.setups import Memory
from kvferry.bench.reuse.workload import Workload
from kvferry.bench.vllm.setups import read_thread_settings
from kvferry.common.charts import write_figure
from kvferry.common.terminal import create_console

_FILE_WIDTH = 150
_STYLES = {
    "none": ("no store", "#888888"),
    "kvferry": ("kvferry", "#0b6bcb"),
    "kvferry-control": ("kvferry, again", "#8bb8e8"),
    "mooncake": ("Mooncake Store", "#d98c2b"),
    "lmcache": ("LMCache", "#3d7a2a"),
    "lmcache-engine": ("LMCache, engine-driven", "#9ccb86"),
    "offloading": ("vLLM offloading", "#8e5bb5"),
}


def print_json(
    workload: Workload, memory: Memory, summaries: Sequence[Summary], descriptions: Mapping[str, str], failures: Mapping[str, str]
) -> None:
    sizes = {"num_requests": len(workload.turns), "working_set_tokens": workload.num_tokens, **asdict(memory)}
    results = {"rows": summaries, "failures": failures, "setups": descriptions, "sizes": sizes, "threads": read_thread_settings()}
    print(json.dumps(results, default=asdict))


def show(
    workload: Workload, memory: Memory, summaries: Sequence[Summary], descriptions: Mapping[str, str], failures: Mapping[str, str]
) -> None:
    table = Table("setup", title=f"TTFT in ms over {len(workload.turns)} requests", box=box.SIMPLE_HEAD)
    for heading in ("mean", "p50", "p90", "p99", "mean, kvferry / setup (95%)", "hit ratio", "CPU s/request", "outputs"):
        table.add_column(heading, justify="right")
    for each in summaries:
        table.add_row(
            each.setup,
            *(f"{1e3 * seconds:.0f}" for seconds in (each.ttft_mean, each.ttft_p50, each.ttft_p90, each.ttft_p99)),
            _format_ratio(each.ttft_ratio),
            f"{each.hit_ratio:.1%}",
            f"{each.cpu:.2f}",
            f"{each.num_different} differ" if each.num_different else "equal",
        )
    create_console(piped_width=_FILE_WIDTH).print(table)
    print(
        f"Tokens: {workload.num_tokens} in the sessions, at most {workload.max_open_tokens} in open ones, "
        f"{memory.cache_tokens} in an engine's cache, "
        f"{memory.store_bytes // memory.token_bytes} in a store ({memory.store_bytes >> 20} MiB)"
    )
    for name, description in descriptions.items():
        print(f"{name}: not measured: {failures[name]}" if name in failures else f"{name}: {description}")


def plot(file: Path, summaries: Sequence[Summary]) -> None:
    """Plot the mean TTFT of each setup, overall and by turn. Raises ConfigError if the file cannot be written."""
    with write_figure(file, 9, 2.8) as figure:
        means, by_turn = figure.subplots(1, 2, squeeze=False)[0]
        for each in summaries:
            label, color = _STYLES[each.setup]
            bars = means.barh(label, each.ttft_mean, color=color)
            means.bar_label(bars, [f"{each.ttft_mean:.3f} s, {each.hit_ratio:.0%} hits"], padding=3, fontsize=8)
            by_turn.plot(range(1, len(each.ttft_by_turn) + 1), each.ttft_by_turn, color=color, marker=".")
        means.invert_yaxis()
        means.margins(x=0.45)
        means.set_xlabel("Mean TTFT, s")
        by_turn.set(xlabel="Turn of the session", ylabel="Mean TTFT, s", ylim=(0, None))
        by_turn.locator_params(axis="x", integer=True)
        for axes in (means, by_turn):
            axes.spines[["top", "right"]].set_visible(False)


def _format_ratio(ratio: Ratio | None) -> str:
    return f"{ratio.value:.2f} ({ratio.interval[0]:.2f} to {ratio.interval[1]:.2f})" if ratio else ""
