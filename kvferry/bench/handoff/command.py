"""``kvferry bench handoff``: validates the options, runs each model on each path and prints the results."""

from __future__ import annotations

import itertools
import json
from dataclasses import asdict

from rich.console import Console
from rich.progress import track

from kvferry.bench.handoff.baseline import check_checkout
from kvferry.bench.handoff.config import BenchHandoffConfig
from kvferry.bench.handoff.ratios import list_ratios
from kvferry.bench.handoff.report import show
from kvferry.bench.handoff.results import Case, list_costs, list_rows
from kvferry.bench.transfer.contenders.registry import Impl, peer_impl
from kvferry.bench.transfer.dependencies import check_dependencies
from kvferry.bench.transfer.devices import find_ports
from kvferry.bench.validation import require_memory, require_values
from kvferry.common.priority import go_first
from kvferry.types import DevicePath


def run(config: BenchHandoffConfig) -> int:
    """Run the benchmark. Raises ConfigError, or InternalError if a hand-off fails."""
    from kvferry.bench.handoff import runner  # It imports the native core.

    _check_config(config)
    setups = list(itertools.product(config.paths, config.models))
    pool_bytes = max(runner.estimate_pool_bytes(config, model, path) for path, model in setups)
    require_memory(pool_bytes, "Lower --totals or --staging-bytes, or use --staged-only.")
    go_first()  # Sidecars raise their priority, so every contender inherits the same.
    progress = track(setups, "measuring", console=Console(stderr=True), transient=True, auto_refresh=False)
    _print_results(config, [runner.measure(config, model, path) for path, model in progress])
    return 0


def _print_results(config: BenchHandoffConfig, measured: list[dict[int, Case]]) -> None:
    cases = [case for by_total in measured for case in {each.total: each for each in by_total.values()}.values()]
    rows = [row for case in cases for row in list_rows(case)]
    costs = [cost for case in cases for cost in list_costs(case)]
    ratios = [ratio for case in cases for ratio in list_ratios(list_rows(case), list_costs(case))]
    if config.json:
        print(json.dumps({"rows": rows, "costs": costs, "ratios": ratios}, default=asdict))
    else:
        show(rows, costs, ratios)


def _check_config(config: BenchHandoffConfig) -> None:
    require_values(paths=config.paths, models=config.models, totals=config.totals)
    for path in config.paths:
        find_ports(path.data_path, (), config.rdma)
    check_contenders(config)


def check_contenders(config: BenchHandoffConfig) -> None:
    """Raise ConfigError unless the baseline and the other libraries can run."""
    if config.baseline:
        check_checkout(config.baseline)
    for impl in [*map(peer_impl, config.peer), *([Impl.NIXL_TUNED] if DevicePath.NIXL in config.device_path else [])]:
        if (error := check_dependencies(impl)) is not None:
            raise error
