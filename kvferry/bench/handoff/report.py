"""Prints the hand-off benchmark's tables."""

from __future__ import annotations

from collections.abc import Sequence

from rich import box
from rich.table import Table

from kvferry.bench.handoff.config import BenchPath
from kvferry.bench.handoff.ratios import Ratio
from kvferry.bench.handoff.results import Cost, Row
from kvferry.bench.handoff.samples import KVFERRY
from kvferry.common.terminal import create_console

_FILE_WIDTH = 180
_LEGEND = (
    "Sequential starts at the request for finished KV, concurrent when requested KV becomes ready, tail when its last layer is "
    "computed, and notify when that arrives. Raw is a bare transfer. Wake-ups are voluntary context switches. GIL is the CPU "
    "time of a sidecar's Python threads outside the native core."
)
_NIXL_NOTE = (
    "nixl-tuned busy-polls on both ends from the request until its completion, and that CPU time is counted. nixl-paced sleeps "
    "1 ms between polls, and neither the CPU time nor the wake-ups of those sleeps are counted."
)


def show(rows: Sequence[Row], costs: Sequence[Cost], ratios: Sequence[Ratio]) -> None:
    console = create_console(piped_width=_FILE_WIDTH)
    real, noop = ([row for row in rows if (row.path == BenchPath.NOOP.value) is is_noop] for is_noop in (False, True))
    for table in (_tabulate_throughput(real), _tabulate_ceiling(noop), _tabulate_costs(costs), _tabulate_ratios(ratios)):
        if table.row_count:
            console.print(table)
    console.print(f"Ranks per side: {rows[0].ranks}. Sizes and CPU times cover all of them.")
    console.print(_LEGEND)
    if any(not cost.sidecar_cpu_ms for cost in costs):
        console.print(_NIXL_NOTE)
    for failure in dict.fromkeys(f"{impl} over {row.path} failed: {why}" for row in rows for impl, why in row.errors.items()):
        console.print(failure, style="red", soft_wrap=True)


def _tabulate_throughput(rows: Sequence[Row]) -> Table:
    impls = list(dict.fromkeys(impl for row in rows for impl in row.raw_gbps))
    raw = [f"raw {'submit' if impl == KVFERRY else impl}" for impl in impls]
    headers = ("contender", "sequential", "concurrent", *raw, "tail ms", "notify ms")
    table = _create_table("Engine to engine in GB/s, verified", *headers)
    for row in rows:
        values = (row.sequential_gbps, row.concurrent_gbps, *map(row.raw_gbps.get, impls), row.tail_ms, row.notify_ms)
        cells = ("-" if value is None else f"{value:.2f}" for value in values)
        table.add_row(*_describe(row), str(row.contender), *cells)
    return table


def _tabulate_ceiling(rows: Sequence[Row]) -> Table:
    title = "Software ceiling, sender / receiver: no-op verbs provider, NO PAYLOAD MOVED"
    table = _create_table(
        title, "contender", "GB/s per core", "GIL ms per GB", "layer-wise GB/s per core", "layer-wise GIL ms per GB"
    )
    for row in rows:
        pairs = (row.gbps_per_core, row.gil_ms_per_gb, row.layerwise_gbps_per_core, row.layerwise_gil_ms_per_gb)
        table.add_row(*_describe(row), str(row.contender), *map(_format_values, pairs))
    return table


def _tabulate_costs(costs: Sequence[Cost]) -> Table:
    headers = ("contender", "elapsed ms", "CPU ms, all processes", "wake-ups", "sidecar CPU ms, sender / receiver", "GIL ms")
    table = _create_table("Cost of one sequential hand-off", *headers)
    for cost in costs:
        cells = (f"{cost.elapsed_ms:.2f}", f"{cost.cpu_ms:.2f}", f"{cost.wakeups:.1f}", _format_values(cost.sidecar_cpu_ms))
        table.add_row(*_describe(cost), str(cost.contender), *cells, _format_values(cost.sidecar_gil_ms))
    return table


def _tabulate_ratios(ratios: Sequence[Ratio]) -> Table:
    table = _create_table("Ratios", "measure", "of", "divided by", "ratio")
    for ratio in ratios:
        table.add_row(*_describe(ratio), ratio.measure, ratio.numerator, ratio.denominator, _format_values(ratio.values))
    return table


def _create_table(title: str, *headers: str) -> Table:
    return Table("model", "path", "MiB", *headers, title=title, title_justify="left", box=box.SIMPLE_HEAD)


def _describe(result: Row | Cost | Ratio) -> tuple[str, str, str]:
    return result.model, result.path, f"{result.total / (1 << 20):.{2 if result.total < 10 << 20 else 0}f}"


def _format_values(values: Sequence[float]) -> str:
    return " / ".join(f"{value:.2f}" for value in values) or "-"
