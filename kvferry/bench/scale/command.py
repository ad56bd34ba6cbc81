"""``kvferry bench scale``: measures stores of several sizes, and prints the results with their projection to a real size."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import asdict

from rich import box
from rich.table import Table

from kvferry.bench.interrupts import run_interruptibly
from kvferry.bench.scale.config import BenchScaleConfig
from kvferry.bench.scale.measurement import measure, measure_first_use
from kvferry.bench.scale.results import HOST_BLOCKS, HOST_BYTES, NUM_HOSTS, SizeResult, project_directory, project_seconds
from kvferry.bench.scale.store import Workload
from kvferry.common.terminal import create_console
from kvferry.common.values import format_size
from kvferry.errors import ConfigError
from kvferry.launch.cluster import run_directory

_LARGE_BLOCK_BYTES = 256 << 10  # Four million of these make 1 TB.
_LARGE_PREFIX_BLOCKS = 32
_TINY_BLOCK_BYTES = 64
_TINY_PREFIX_BLOCKS = 512
_MIN_PREFIXES = 4
_MAX_SPARSE_BYTES = 2 << 30
_LABELS = {
    "start": "Start of the sidecar",
    "first_put": "First put",
    "first_peer_read": "First read by a peer",
    "erase_in_new_store": "Erase in a new store",
    "fill": "Fill and report",
    "status": "Status",
    "listing": "List the prefixes",
    "erase_empty_tenant": "Erase an empty tenant",
    "resync": "Resynchronize",
    "drain": "Drain half",
    "erase_full_tenant": "Erase a full tenant",
}


def run(config: BenchScaleConfig) -> int:
    """Run the benchmark. Raises ConfigError for a size that is too small, and InternalError if an operation fails."""
    large = Workload(_LARGE_BLOCK_BYTES, _LARGE_PREFIX_BLOCKS)
    tiny = Workload(_TINY_BLOCK_BYTES, _TINY_PREFIX_BLOCKS)
    _check_sizes(config)
    by_bytes = {size: _measure(large, size // large.block_bytes, config.rounds) for size in sorted(set(config.sizes))}
    by_blocks = {blocks: _measure(tiny, blocks, config.rounds) for blocks in sorted(set(config.blocks))}
    at_host_bytes = project_seconds(by_bytes, HOST_BYTES)
    if at_host_bytes:
        at_host_bytes |= _measure_sparse_terabyte(large, config.rounds)
    at_host_blocks = project_seconds(by_blocks, HOST_BLOCKS)
    directory = project_directory(list(by_blocks.values()))
    if config.json:
        results = {
            "by_bytes": [asdict(each) for each in by_bytes.values()],
            "by_blocks": [asdict(each) for each in by_blocks.values()],
            "seconds_at_1_tb": at_host_bytes,
            "seconds_at_4m_blocks": at_host_blocks,
            "directory": directory,
        }
        print(json.dumps(results, indent=2))
        return 0
    _show("Store size", by_bytes, format_size, "1 TB", at_host_bytes)
    _show("Blocks", by_blocks, "{:,}".format, f"{HOST_BLOCKS:,}", {} if HOST_BLOCKS in by_blocks else at_host_blocks)
    if directory:
        _show_directory(directory)
    return 0


def _check_sizes(config: BenchScaleConfig) -> None:
    min_bytes = _MIN_PREFIXES * _LARGE_PREFIX_BLOCKS * _LARGE_BLOCK_BYTES
    min_blocks = _MIN_PREFIXES * _TINY_PREFIX_BLOCKS
    if not config.sizes and not config.blocks:
        raise ConfigError("--sizes and --blocks are both empty")
    if any(size < min_bytes for size in config.sizes):
        raise ConfigError(f"--sizes must be at least {format_size(min_bytes)}")
    if any(blocks < min_blocks for blocks in config.blocks):
        raise ConfigError(f"--blocks must be at least {min_blocks}")


def _measure(workload: Workload, num_blocks: int, num_rounds: int) -> SizeResult:
    with run_directory(None) as run_dir:
        return run_interruptibly(measure(run_dir, workload, num_blocks, num_rounds))


def _measure_sparse_terabyte(workload: Workload, num_rounds: int) -> dict[str, float]:
    """Return the seconds of the first operations on a store of 1 TB. They need little of its memory, and thus no projection."""
    with run_directory(None) as run_dir:
        result = run_interruptibly(measure_first_use(run_dir, workload, HOST_BLOCKS, num_rounds, _MAX_SPARSE_BYTES))
    return {operation: cost.seconds for operation, cost in result.costs.items()}


def _show(
    title: str, by_size: Mapping[int, SizeResult], name: Callable[[int], str], real_size: str, projected: Mapping[str, float]
) -> None:
    if not by_size:
        return
    sizes = [name(size) for size in by_size]
    times = Table(title, *sizes, box=box.SIMPLE, caption="Seconds (CPU seconds of the sidecars and the router)")
    if projected:
        times.caption = f"{times.caption}. A projection shows no growth if the sizes are too close to measure it."
    stalls = Table(title, *sizes, box=box.SIMPLE, caption="Longest stall of a sidecar / of the router, in ms")
    if projected:
        times.add_column(f"{real_size}, projected")
    for operation, label in _LABELS.items():
        costs = [result.costs[operation] for result in by_size.values()]
        cells = [f"{each.seconds:.3f} ({each.sidecar_cpu_seconds + each.router_cpu_seconds:.2f})" for each in costs]
        if projected:
            cells.append(f"{projected[operation]:.3f}")
        times.add_row(label, *cells)
        stalls.add_row(
            label, *(f"{1e3 * each.sidecar_stall_seconds:.0f} / {1e3 * each.router_stall_seconds:.0f}" for each in costs)
        )
    create_console().print(times, stalls)


def _show_directory(directory: Mapping[str, float]) -> None:
    caption = f"With prefixes of {_TINY_PREFIX_BLOCKS} blocks, and {HOST_BLOCKS:,} blocks on each host"
    table = Table("Directory", "Bytes per block", f"{NUM_HOSTS} hosts, projected", box=box.SIMPLE, caption=caption)
    table.add_row("Memory", f"{directory['memory_bytes_per_block']:.1f}", f"{directory['fleet_memory_bytes'] / 1e9:.2f} GB")
    table.add_row("Reports of new blocks", f"{directory['report_bytes_per_block']:.1f}", "")
    resync_gb = directory["fleet_resync_bytes"] / 1e9
    table.add_row("Resynchronization", f"{directory['resync_bytes_per_block']:.1f}", f"{resync_gb:.2f} GB")
    create_console().print(table)
