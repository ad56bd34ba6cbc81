"""Presents the results as text in the style of nccl-tests, and as a chart.

``time`` and ``p99`` are the slowest rank's, and include PyTorch's overhead. ``imbalance`` is the busiest rank's data divided by
the mean, and ``slowdown`` is the time with KV traffic divided by the time without.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from statistics import mean

from kvferry.bench.collective.results import Results, Series
from kvferry.errors import ConfigError

_LINE = "{:1}{:>11} {:>11} {:>8} {:>5} {:>4} {:>10} {:>8} {:>8} {:>6} {:>10} {:>9} {:>8}"
_NAMES = ("size", "count", "type", "redop", "root", "time", "algbw", "busbw", "#wrong", "p99", "imbalance", "slowdown")
_UNITS = ("(B)", "(elements)", "", "", "", "(us)", "(GB/s)", "(GB/s)", "", "(us)", "", "")


def format_lines(results: Results) -> Iterator[str]:
    """Yield the report. Every line but the data rows starts with "#"."""
    yield f"# {len(results.hosts)} ranks, {results.backend}" + (
        " (this backend is untested)" if results.backend == "nccl" else ""
    )
    for series in results.series:
        yield from _format_series(series)
    yield "#"
    slow = [each for each in results.rank_rates if each.is_slow]
    for each in slow:
        rank = f"{each.rank} on {results.hosts[each.rank]}"
        yield f"# Slow rank: {rank} {each.direction}s at {each.gbps:.3g} GB/s, {each.ratio:.0%} of the other ranks' median"
    if not results.rank_rates:
        yield "# Slow rank: cannot tell without three ranks and --probe-bytes"
    elif not slow:
        yield f"# Slow rank: none; the slowest reaches {results.rank_rates[0].ratio:.0%} of the other ranks' median"


def _format_series(series: Series) -> Iterator[str]:
    kv = f" ({series.kv.gbps:.3g} GB/s per rank over {' and '.join(series.kv.paths)})" if series.kv else ""
    yield from ("#", f"# {series.collective}, {_describe_load(series)}{kv}")
    yield from (_LINE.format("#", *_NAMES), _LINE.format("#", *_UNITS).rstrip())
    for row in series.rows:
        speed = f"{row.time_us:.1f}", f"{row.algbw:.3f}", f"{row.busbw:.3f}"
        extra = f"{row.p99_us:.1f}", f"{row.imbalance:.2f}", f"{row.slowdown:.2f}" if row.slowdown else "-"
        yield _LINE.format("", row.size, row.count, row.type, row.redop, -1, *speed, row.wrong, *extra)
    yield f"# Avg bus bandwidth: {mean(row.busbw for row in series.rows):.3f}"
    if fit := series.fit:
        yield f"# Fit: time = {fit.latency_us:.1f} us + size / {fit.algbw:.3g} GB/s, within {fit.max_error:.0%}"


def _describe_load(series: Series) -> str:
    if series.kv is None:
        return "alone"
    return f"KV capped at {series.kv.max_send_rate * 8e-9:.4g} Gbit/s" if series.kv.max_send_rate else "KV uncapped"


def plot(file: Path, results: Results) -> None:
    """Plot each collective's time, with its fit, and bus bandwidth. Raises ConfigError if the file cannot be written."""
    from matplotlib.figure import Figure

    names = list(dict.fromkeys(series.collective for series in results.series))
    figure = Figure(figsize=(1 + 3.2 * len(names), 6), layout="constrained")
    panels = figure.subplots(2, len(names), squeeze=False, sharex="col", sharey="row")
    for series in results.series:
        upper, lower = panels[:, names.index(series.collective)]
        sizes = [row.size for row in series.rows]
        (line,) = lower.plot(sizes, [row.busbw for row in series.rows], "o-", label=_describe_load(series))
        upper.loglog(sizes, [row.time_us for row in series.rows], "o", color=line.get_color())
        if fit := series.fit:
            upper.plot(sizes, [fit.latency_us + size / fit.algbw / 1e3 for size in sizes], "--", color=line.get_color())
        upper.set_title(series.collective)
        lower.set_xlabel("size (bytes)")
    panels[0, 0].set_ylabel("time (µs) and fit")
    panels[1, 0].set(ylabel="bus bandwidth (GB/s)", ylim=(0, None))
    panels[1, 0].legend(frameon=False)
    figure.suptitle(f"{len(results.hosts)} ranks, {results.backend}")
    try:
        figure.savefig(file)
    except OSError as error:
        raise ConfigError(f"cannot write the chart to {file}", why=error.strerror or str(error)) from error
