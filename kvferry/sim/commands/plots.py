"""Charts of the simulator's results. Each function raises ConfigError if its file cannot be written."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean

from kvferry.common.charts import write_figure
from kvferry.sim.commands.output import collect, label_policy
from kvferry.sim.config import Scenario
from kvferry.sim.results import Summary

_BLUE = "#0b6bcb"
_GRAY = "#888888"


def plot_plan(file: Path, results: Mapping[tuple[int, int], Summary], target: float, best: tuple[int, int] | None) -> None:
    """Plot the goodput of each simulated cluster by the sizes of its pools."""
    with write_figure(file, 6.5, 4.5) as figure:
        axes = figure.subplots()
        for size, summary in results.items():
            marker, color = ("*" if size == best else "o", _BLUE) if summary.goodput >= target else ("x", _GRAY)
            axes.plot(*size, marker=marker, color=color, markersize=14 if size == best else 7)
            axes.annotate(f"{summary.goodput:.3f}", size, (0, 9), textcoords="offset points", ha="center")
        title = f"Simulated goodput (cross: below {target:g}; star: the smallest cluster that reaches it)"
        axes.set(xlabel="prefill instances", ylabel="decode instances", title=title)
        axes.locator_params(integer=True, min_n_ticks=1)
        axes.margins(0.12)


def plot_comparison(file: Path, results: Mapping[Scenario, Mapping[str, Sequence[Summary]]]) -> None:
    """Plot each policy's goodput and mean TTFT, with one column per scenario."""
    with write_figure(file, 3 + 2 * len(results), 5.5) as figure:
        grid = figure.subplots(2, len(results), squeeze=False, sharey=True)
        for (top, bottom), (scenario, by_policy) in zip(grid.T, results.items(), strict=True):
            for axes, statistic in ((top, "goodput"), (bottom, "ttft_mean")):
                for row, (name, rounds) in enumerate(by_policy.items()):
                    if values := collect(rounds, statistic):
                        points = [min(values), fmean(values), max(values)]
                        color = _BLUE if name in {"auto", "joint"} else _GRAY
                        axes.plot(points, [row] * 3, marker="o", markevery=[1], color=color)
                axes.set_yticks(range(len(by_policy)), map(label_policy, by_policy))
                axes.grid(alpha=0.3)
            top.set(title=scenario.value, xlabel="goodput", xlim=(0, 1.05))
            bottom.set(xlabel="mean TTFT, s", xlim=(0, None))
        figure.suptitle("Simulated mean and range (*: our reimplementation)")
