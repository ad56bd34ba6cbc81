"""Summarizes and prints the results of ``vllm bench serve``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from statistics import median
from typing import Any, Self

import numpy as np
from rich import box
from rich.console import Console
from rich.table import Table

CpuSeconds = Sequence[tuple[float, float]]
"""Samples of (monotonic time, cumulative CPU seconds)."""


@dataclass(frozen=True, slots=True)
class Round:
    """One setup's results for one round: latencies in seconds, ``requests`` per second and ``cpu`` seconds per request.

    ``ttfts`` and ``tpots`` have one value per prompt, in the order of the prompts.
    """

    ttft_p50: float
    ttft_p99: float
    tpot_p50: float
    itl_p50: float
    itl_p99: float
    requests: float
    cpu: float
    ttfts: tuple[float, ...] = ()
    tpots: tuple[float, ...] = ()

    @classmethod
    def of(cls, result: Mapping[str, Any], used: CpuSeconds) -> Self:
        """Compute a round from the client's ``--save-detailed`` output and the servers' CPU samples in ``used``."""
        ttfts = result["ttfts"]
        itls = result["itls"]
        start_time = min(result["start_times"])
        end = max(start + latency for start, latency in zip(result["start_times"], result["latencies"], strict=True))
        times, seconds = zip(*used, strict=True)
        cpu = np.interp(end, times, seconds) - np.interp(start_time, times, seconds)
        steps = list(chain.from_iterable(itls))
        tpots = tuple(sum(each) / len(each) for each in itls)
        return cls(
            ttft_p50=float(np.percentile(ttfts, 50)),
            ttft_p99=float(np.percentile(ttfts, 99)),
            tpot_p50=median(tpots),
            itl_p50=float(np.percentile(steps, 50)),
            itl_p99=float(np.percentile(steps, 99)),
            requests=len(ttfts) / (end - start_time),
            cpu=float(cpu) / len(ttfts),
            ttfts=tuple(ttfts),
            tpots=tpots,
        )


@dataclass(frozen=True, slots=True)
class Spread:
    """The median, minimum (``least``) and maximum (``most``) of one metric over all rounds."""

    median: float
    least: float
    most: float


def summary(rounds: Sequence[Round]) -> dict[str, Spread]:
    """Return each metric's median and range, keyed by its field name in :class:`Round`."""
    figures = {name: [getattr(each, name) for each in rounds] for name in _HEADINGS}
    return {name: Spread(median(values), min(values), max(values)) for name, values in figures.items()}


_HEADINGS = {
    "ttft_p50": ("TTFT p50, ms", 1e3),
    "ttft_p99": ("p99", 1e3),
    "tpot_p50": ("TPOT, ms", 1e3),
    "itl_p50": ("ITL p50, ms", 1e3),
    "itl_p99": ("p99", 1e3),
    "requests": ("requests/s", 1.0),
    "cpu": ("CPU s/request", 1.0),
}


def show(found: Mapping[str, Mapping[str, Spread]]) -> None:
    """Print a table with each setup's medians and, below them, the range over all rounds."""
    table = Table(title="Median and range over all rounds", box=box.SIMPLE_HEAD)
    table.add_column("setup", no_wrap=True)
    for heading, _ in _HEADINGS.values():
        table.add_column(heading, justify="right")
    for name, figures in found.items():
        cells = [(figures[key], scale) for key, (_, scale) in _HEADINGS.items()]
        table.add_row(name, *(f"{_format_number(item.median * scale)}" for item, scale in cells))
        table.add_row(
            "",
            *(f"{_format_number(item.least * scale)} to {_format_number(item.most * scale)}" for item, scale in cells),
            style="dim",
        )
    console = Console()
    (console if console.is_terminal else Console(width=150)).print(table)


def _format_number(number: float) -> str:
    return f"{number:.3g}" if number < 1000 else f"{number:.0f}"
