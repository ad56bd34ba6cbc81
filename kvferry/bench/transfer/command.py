"""``kvferry bench transfer``: validates the options, runs the rounds and prints the results."""

from __future__ import annotations

import contextlib
import json
import tempfile
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path as FilePath

from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

from kvferry.bench.transfer.config import BenchConfig
from kvferry.bench.transfer.contenders.registry import Impl
from kvferry.bench.transfer.dependencies import check_dependencies
from kvferry.bench.transfer.devices import find_ports
from kvferry.bench.transfer.memory import Regions, WrongBytesError
from kvferry.bench.transfer.plot import plot
from kvferry.bench.transfer.processes import PairError
from kvferry.bench.transfer.report import show, show_recommended_streams, show_sweep
from kvferry.bench.transfer.results import Row, ratios, recommend_streams
from kvferry.bench.transfer.runner import Runner, list_contenders
from kvferry.bench.transfer.sweep import measure_gains, recommend_flags
from kvferry.bench.transfer.workload import region_bytes
from kvferry.bench.validation import require_values
from kvferry.common.charts import check_plot_file
from kvferry.common.terminal import create_console
from kvferry.errors import ConfigError, InternalError
from kvferry.launch.status import EXIT_FAILED
from kvferry.types import Path

_FILE_WIDTH = 150


def run(config: BenchConfig) -> int:
    """Run the transfer benchmark.

    Returns:
        Exit status 1 if kvferry or a baseline failed, otherwise 0. The failure of a third-party contender or of a sweep's
        variant is only reported.

    Raises:
        ConfigError: An option is invalid or a dependency is missing. Both are checked before measuring.
        InternalError: Source pages were modified.
    """
    _check_config(config)
    try:
        return _run(config)
    except (PairError, WrongBytesError) as error:
        raise InternalError("the transfer benchmark was aborted", why=str(error)) from error


def _run(config: BenchConfig) -> int:
    console = create_console(stderr=True)
    with contextlib.ExitStack() as stack:
        directory = FilePath(stack.enter_context(tempfile.TemporaryDirectory(prefix="kvferry-bench-")))
        runner = Runner(config, Regions(region_bytes(config.total, config.sizes)), directory)
        stack.callback(runner.close)
        columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn())
        with Progress(*columns, console=console, transient=True) as progress:
            bar = progress.add_task("measuring", total=runner.steps)
            runner.run(lambda: progress.advance(bar))
            rows = list(runner.rows())
    _print_results(config, rows)
    failed = {(Impl(row.impl), row.path, row.variant, row.error): None for row in rows if row.error is not None}
    for impl, path, variant, why in failed:
        setting = f" with {variant}" if variant else ""
        console.print(f"{impl.label} over {path}{setting} failed: {why}", style="red", soft_wrap=True)
    return EXIT_FAILED if any(not impl.is_peer and not variant for impl, _, variant, _ in failed) else 0


def _print_results(config: BenchConfig, rows: Sequence[Row]) -> None:
    comparisons = [] if config.sweep else ratios(rows)
    recommended = recommend_streams(rows) if config.sweep else {}
    flags = recommend_flags(rows, config.rdma) if config.sweep else {}
    base_rows = [row for row in rows if not row.variant]
    if config.json:
        output: dict[str, object] = {"rows": [asdict(row) for row in rows], "ratios": [asdict(ratio) for ratio in comparisons]}
        print(json.dumps(output | ({"enough_streams": recommended, "flags": flags} if config.sweep else {})))
    else:
        console = create_console(piped_width=_FILE_WIDTH)
        show(console, base_rows, comparisons)
        show_recommended_streams(console, recommended)
        show_sweep(console, measure_gains(rows), flags)
    if config.plot is not None:
        plot(config.plot, base_rows)


def _check_config(config: BenchConfig) -> None:
    require_values(paths=config.paths)
    for size in config.sizes:
        if config.total % size:
            raise ConfigError(
                f"--total ({config.total} bytes) is not a multiple of the page size ({size} bytes)",
                hint="Change --sizes or --total. Note that 4KB is 4000 bytes and 4KiB is 4096.",
            )
    if config.sweep and set(config.paths) <= {Path.SHM}:
        raise ConfigError("--sweep varies --streams, which does not apply to shared memory", hint="Add --paths rdma or tcp.")
    if config.perftest and Path.RDMA not in config.paths:
        raise ConfigError("--perftest requires the rdma path", hint="Add --paths rdma.")
    for path in config.paths:
        find_ports(path, config.devices, config.rdma)
    for impl in dict.fromkeys(contender.impl for contender in list_contenders(config)):
        if (error := check_dependencies(impl)) is not None:
            raise error
    if config.plot is not None:
        check_plot_file(config.plot)
