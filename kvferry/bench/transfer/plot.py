"""Draws throughput as a bar chart with one panel per path and pattern. Requires matplotlib (the ``bench`` extra)."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import cycle
from pathlib import Path as FilePath
from typing import TYPE_CHECKING

from kvferry.bench.transfer.report import format_impl, size_text
from kvferry.bench.transfer.results import Row
from kvferry.common.charts import write_figure
from kvferry.common.values import format_count

if TYPE_CHECKING:
    from matplotlib.axes import Axes

_COLORS = {"kvferry": "#0b6bcb", "nixl": "#9ccb86", "nixl-tuned": "#3d7a2a", "mooncake": "#d98c2b"}
_GRAYS = ("#444444", "#888888", "#bbbbbb")


def plot(file: FilePath, rows: Sequence[Row]) -> None:
    """Plot each contender's throughput. The suffix of ``file`` selects the format.

    Raises:
        ConfigError: The file cannot be written.
    """
    panels = sorted({(row.path, row.pattern) for row in rows if row.gbps is not None})
    num_panels = max(1, len(panels))
    with write_figure(file, 4.5 * num_panels, 3.2) as figure:
        for axes, (path, pattern) in zip(figure.subplots(1, num_panels, squeeze=False)[0], panels, strict=False):
            _draw_panel(axes, [row for row in rows if (row.path, row.pattern) == (path, pattern)])
            axes.set_title(f"{path}, {pattern}")


def _draw_panel(axes: Axes, rows: Sequence[Row]) -> None:
    series: dict[tuple[str, int | None], list[Row]] = {}
    for row in rows:
        series.setdefault((row.impl, row.streams), []).append(row)
    is_sweep = len(series) > len({impl for impl, _ in series})
    sizes = sorted({row.size for row in rows})
    width = 0.84 / len(series)
    grays = cycle(_GRAYS)
    for index, ((impl, streams), members) in enumerate(series.items()):
        positions = [group - 0.42 + width * (index + 0.5) for group in range(len(sizes))]
        rates = [min((row.gbps for row in members if row.size == size and row.gbps), default=0.0) for size in sizes]
        count, unit = (streams, "stream") if is_sweep else (members[0].data_threads, "thread")
        label = format_impl(impl) + (f" ({format_count(count, unit)})" if count else "")
        bars = axes.bar(positions, rates, width, label=label, color=None if is_sweep else _COLORS.get(impl) or next(grays))
        axes.bar_label(bars, [f"{rate:.{2 if rate < 1 else 1}f}" if rate else "n/a" for rate in rates], fontsize=7)
    axes.set_xticks(range(len(sizes)), [f"{size_text(size)} pages" for size in sizes])
    axes.set_ylabel("GB/s")
    axes.margins(y=0.1)
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(loc="upper center", bbox_to_anchor=(0.5, -0.1), ncols=2, frameon=False, fontsize=8)
