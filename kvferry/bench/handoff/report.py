"""Prints the hand-off benchmark's tables."""

from __future__ import annotations

from collections.abc import Sequence

from rich import box
from rich.table import Table

from kvferry.bench.handoff.config import BenchPath
from kvferry.bench.handoff.results import Row, Target
from kvferry.bench.transfer.contenders.registry import Impl
from kvferry.terminal import create_console

__all__ = ["show"]

_FILE_WIDTH = 150


def show(rows: Sequence[Row], targets: Sequence[Target]) -> None:
    console = create_console(piped_width=_FILE_WIDTH)
    real, noop = ([row for row in rows if (row.path == BenchPath.NOOP.value) is is_noop] for is_noop in (False, True))
    for table in (_tabulate_throughput(real), _tabulate_ceiling(noop), _tabulate_targets(targets)):
        if table.row_count:
            console.print(table)
    for failure in dict.fromkeys(f"{impl} over {row.path} failed: {why}" for row in rows for impl, why in row.errors.items()):
        console.print(failure, style="red", soft_wrap=True)


def _tabulate_throughput(rows: Sequence[Row]) -> Table:
    impls = list(dict.fromkeys(impl for row in rows for impl in row.raw_gbps))
    raw = [f"raw {'submit' if impl == Impl.KVFERRY.value else impl}" for impl in impls]
    table = _create_table(
        "Engine to engine in GB/s, verified", "model", "path", "MiB", "sequential", "concurrent", *raw, "tail ms", "notify ms"
    )
    for row in rows:
        values = (row.sequential_gbps, row.concurrent_gbps, *map(row.raw_gbps.get, impls), row.tail_ms, row.notify_ms)
        table.add_row(
            row.model, row.path, _format_mib(row.total), *("-" if value is None else f"{value:.2f}" for value in values)
        )
    return table


def _tabulate_ceiling(rows: Sequence[Row]) -> Table:
    title = "Software ceiling, sender / receiver: no-op verbs provider, NO PAYLOAD MOVED"
    table = _create_table(title, "model", "MiB", "GB/s per core", "GIL ms per GB", "layer-wise GB/s per core", "layer-wise GIL")
    for row in rows:
        pairs = (row.gbps_per_core, row.gil_ms_per_gb, row.layerwise_gbps_per_core, row.layerwise_gil_ms_per_gb)
        table.add_row(row.model, _format_mib(row.total), *(f"{sender:.1f} / {receiver:.1f}" for sender, receiver in pairs))
    return table


def _tabulate_targets(targets: Sequence[Target]) -> Table:
    totals = list(dict.fromkeys(target.total for target in targets))
    table = _create_table("Targets, for the worse model or sidecar", "target", "goal", *(f"{_format_mib(t)} MiB" for t in totals))
    for name, goal in dict.fromkeys((target.name, target.goal) for target in targets):
        cells = {each.total: f"{each.value:.2f} {'met' if each.is_met else 'MISSED'}" for each in targets if each.name == name}
        table.add_row(name, goal, *(cells.get(total, "-") for total in totals))
    return table


def _create_table(title: str, *headers: str) -> Table:
    return Table(*headers, title=title, title_justify="left", box=box.SIMPLE_HEAD)


def _format_mib(nbytes: int) -> str:
    return f"{nbytes / (1 << 20):.0f}"
