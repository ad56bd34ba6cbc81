"""``kvferry bench handoff``: validates the options, runs each model on each path and prints the results."""

from __future__ import annotations

import itertools
import json
from dataclasses import asdict

from rich.console import Console
from rich.progress import track

from kvferry.bench.handoff.config import BenchHandoffConfig, BenchPath
from kvferry.bench.transfer.contenders.registry import peer_impl
from kvferry.bench.transfer.dependencies import check_dependencies
from kvferry.bench.transfer.devices import find_ports
from kvferry.bench.validation import require_values
from kvferry.errors import ConfigError
from kvferry.priority import go_first
from kvferry.transfer.native.verbs import require_core
from kvferry.transfer.transports.native_link import slowness

__all__ = ["run"]


def run(config: BenchHandoffConfig) -> int:
    """Run the benchmark. A missed target does not fail it. Raises ConfigError, or InternalError if a hand-off fails."""
    _check_config(config)
    from kvferry.bench.handoff import report, results, runner  # They import the native core.

    go_first()  # Sidecars raise their priority, so every contender inherits the same.
    setups = list(itertools.product(config.paths, config.models))
    progress = track(setups, "measuring", console=Console(stderr=True), transient=True, auto_refresh=False)
    measured = [runner.measure(config, model, path) for path, model in progress]
    rows = [row for by_total in measured for row in by_total.values()]
    targets = [target for total in measured[0] for target in results.check_targets(total, [each[total] for each in measured])]
    if config.json:
        print(json.dumps({"rows": [asdict(row) for row in rows], "targets": [asdict(target) for target in targets]}))
    else:
        report.show(rows, targets)
    return 0


def _check_config(config: BenchHandoffConfig) -> None:
    require_values(paths=config.paths, models=config.models, totals=config.totals)
    if why := slowness():
        raise ConfigError("bench handoff needs the native core", why=why, hint="Reinstall kvferry with a C++ compiler available.")
    if BenchPath.NOOP in config.paths:
        require_core()
    for path in config.paths:
        find_ports(path.data_path, (), config.rdma)
    for peer in config.peer:
        if (error := check_dependencies(peer_impl(peer))) is not None:
            raise error
