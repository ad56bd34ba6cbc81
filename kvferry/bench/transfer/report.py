"""Prints the results of the transfer benchmark as tables."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from rich import box
from rich.console import Console
from rich.table import Table

from kvferry.bench.transfer.contenders.registry import Impl
from kvferry.bench.transfer.results import Ratio, Row

_PAGE = ["page"]


def show(console: Console, rows: Sequence[Row], found: Sequence[Ratio]) -> None:
    """Print one table per pattern, followed by the ratios in ``found``."""
    for pattern in dict.fromkeys(row.pattern for row in rows):
        _show_rows(console, pattern, [row for row in rows if row.pattern == pattern])
    console.print("threads: per process, counting those that move data or busy-poll")
    if not found:
        return
    table = _build_table("kvferry / contender", ["path", "pattern", "contender"], [*_PAGE, "GB/s", "CPU", "p50"])
    for ratio in found:
        figures = [_format_number(value, 2) for value in (ratio.gbps, ratio.cpu, ratio.p50)]
        table.add_row(ratio.path, ratio.pattern, format_impl(ratio.against), size_text(ratio.size), *figures)
    console.print(table)


def _show_rows(console: Console, pattern: str, rows: Sequence[Row]) -> None:
    table = _build_table(
        f"Pattern {pattern}: medians",
        ["", "path"],
        ["threads", "streams", *_PAGE, "GB/s", "CPU s/GB", "p50 µs", "p99 µs", "peak MiB", "private MiB"],
    )
    for row in rows:
        counts = [_format_number(count, 0) for count in (row.data_threads, row.streams)]
        table.add_row(format_impl(row.impl), row.path, *counts, size_text(row.size), *_format_cells(row))
    console.print(table)


def show_recommended_streams(console: Console, enough: Mapping[str, Mapping[int, int]]) -> None:
    """Print the recommended ``--streams`` value for each path and page size."""
    for path, streams in enough.items():
        figures = ", ".join(f"{count} for {size_text(size)} pages" for size, count in streams.items())
        console.print(f"{path}: recommended --streams: {figures}", markup=False, soft_wrap=True)
    if "tcp" in enough:
        console.print("Between hosts, leave --streams unset: each TCP link then finds its own number.", soft_wrap=True)


def show_sweep(console: Console, gains: Mapping[tuple[int, str], float], flags: Mapping[str, Mapping[int, str]]) -> None:
    """Print each RDMA variant's relative throughput, and the sidecar flags for each path and page size."""
    if gains:
        table = _build_table("RDMA writes, relative to the base settings", ["setting"], [*_PAGE, "throughput"])
        for (size, flag), gain in gains.items():
            table.add_row(flag, size_text(size), _format_number(gain, 2))
        console.print(table)
    for path, by_size in flags.items():
        for size, text in by_size.items():
            console.print(f"{path}, {size_text(size)} pages: kvferry daemon {text}", markup=False, soft_wrap=True)


def _format_cells(row: Row) -> list[str]:
    figures = ((row.gbps, 2), (row.cpu_s_per_gb, 2), (row.p50_us, 1), (row.p99_us, 0), (row.peak_mib, 0), (row.own_mib, 0))
    return [_format_number(value, digits) for value, digits in figures]


def _build_table(title: str, names: Sequence[str], figures: Sequence[str]) -> Table:
    table = Table(title=title, box=box.SIMPLE_HEAD, pad_edge=False, collapse_padding=True)
    for name in names:
        table.add_column(name, no_wrap=True)
    for figure in figures:
        table.add_column(figure, justify="right", no_wrap=True)
    return table


def _format_number(value: float | None, digits: int) -> str:
    return "" if value is None else f"{value:.{digits}f}"


def format_impl(impl: str) -> str:
    """Return the display name for a row's ``impl``."""
    return next((known.label for known in Impl if known.value == impl), impl)


def size_text(size: int) -> str:
    """Format a byte count in the largest exact unit up to MiB, for example 4096 as "4 KiB"."""
    for unit, name in ((1 << 20, "MiB"), (1 << 10, "KiB")):
        if size % unit == 0:
            return f"{size // unit} {name}"
    return f"{size} B"
