"""Measures the contenders on one shaped link. Each runs alone on a new network, so that none inherits another's TCP state."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from kvferry.bench.handoff.baseline import importing_from
from kvferry.bench.handoff.pools import build_layout
from kvferry.bench.handoff.runner import explain_failure
from kvferry.bench.handoff.samples import BASELINE, KVFERRY, Contender
from kvferry.bench.transfer.memory import WrongBytesError
from kvferry.bench.transfer.processes import PairError
from kvferry.errors import ConfigError, InternalError
from kvferry.layout import Layout
from kvferry.workers.device.slots import MIN_SLOTS
from tests.benchmarks.network.calibration import Calibration, calibrate
from tests.benchmarks.network.config import BenchLink, BenchNetworkConfig
from tests.benchmarks.network.fleet import LIBRARIES, Fleet
from tests.benchmarks.network.network import SHAPES, create_network
from tests.benchmarks.network.workload import Job, Score, list_jobs, score_round

_MAX_BLOCK_SECONDS = 0.1
# Bare flows start by overflowing their queues. With fewer bytes, that recovery makes a slow link seem impossible to fill.
_MIN_CALIBRATION_BYTES = 100e6
_NUM_SPARE_BLOCKS = 16  # They reveal stray writes.


@dataclass(frozen=True, slots=True)
class LinkResult:
    """One link's results. ``rounds`` and ``errors`` are by contender, and ``rate`` is in bytes per second."""

    link: str
    rate: int
    sockets: Calibration
    rounds: dict[str, list[Score]] = field(default_factory=dict)
    errors: dict[str, str] = field(default_factory=dict)


def plan_jobs(config: BenchNetworkConfig) -> list[Job]:
    """Return the hand-offs of a round. Raises ConfigError if the link or the staging pool is too small for the model's blocks."""
    block_bytes = _build_layout(config, []).block_bytes
    block_seconds = block_bytes * config.ranks / config.link_rate
    if block_seconds > _MAX_BLOCK_SECONDS:
        why = f"one block of all ranks takes {block_seconds:.2f} s, and mixed sizes need at most {_MAX_BLOCK_SECONDS} s"
        raise ConfigError("--link-rate is too low", why=why, hint="Raise it, or lower --ranks.")
    if any(config.staging_modes) and config.staging_bytes < MIN_SLOTS * block_bytes:
        why = f"it must hold at least {MIN_SLOTS} blocks of {block_bytes} bytes"
        raise ConfigError(f"--staging-bytes is too small: {config.staging_bytes}", why=why)
    return list_jobs(block_seconds)


def estimate_pool_bytes(config: BenchNetworkConfig, jobs: Sequence[Job]) -> int:
    """Return the most memory that a contender takes: a pool on each host, and two device caches."""
    num_hosts = 1 + max(SHAPES[link].num_senders for link in config.links)
    return (num_hosts + 2) * config.ranks * _build_layout(config, jobs).pool_bytes


def measure(config: BenchNetworkConfig, link: BenchLink, jobs: Sequence[Job]) -> LinkResult:
    """Run all contenders. Raises ConfigError if the link cannot be built, and InternalError if this checkout's hand-offs fail."""
    with create_network(SHAPES[link], config.link_rate) as network:
        seconds = max(1.0, _MIN_CALIBRATION_BYTES / config.link_rate)
        result = LinkResult(link.value, config.link_rate, calibrate(network, config.link_rate, seconds))
    for contender in _list_contenders(config):
        with tempfile.TemporaryDirectory(prefix="kvferry-bench-") as directory:
            try:
                result.rounds[str(contender)] = _run_rounds(config, link, jobs, contender, Path(directory))
            except (PairError, WrongBytesError) as error:
                why = explain_failure(error, Path(directory))
                if contender.impl == KVFERRY:
                    raise InternalError(f"the benchmark failed on the {link.value} link", why=why) from error
                result.errors[str(contender)] = why
    return result


def _list_contenders(config: BenchNetworkConfig) -> list[Contender]:
    contenders = [Contender(KVFERRY, is_staged) for is_staged in config.staging_modes]
    if config.baseline:
        contenders += [Contender(BASELINE, is_staged) for is_staged in config.staging_modes]
    return contenders + [Contender(peer.value) for peer in config.peer if peer.value in LIBRARIES]


def _build_layout(config: BenchNetworkConfig, jobs: Sequence[Job]) -> Layout:
    layout = build_layout(config.models[0], [1], config.ranks)
    return replace(layout, blocks=sum(job.num_blocks for job in jobs) + _NUM_SPARE_BLOCKS)


def _run_rounds(
    config: BenchNetworkConfig, link: BenchLink, jobs: Sequence[Job], contender: Contender, directory: Path
) -> list[Score]:
    with contextlib.ExitStack() as stack:
        network = stack.enter_context(create_network(SHAPES[link], config.link_rate))
        if config.baseline and contender.impl == BASELINE:
            stack.enter_context(importing_from(config.baseline))
        fleet = Fleet(config, contender, _build_layout(config, jobs), network, directory)
        stack.callback(fleet.close)
        greeting = Job(arrival=0.0, num_blocks=1, link_seconds=0.0)  # It opens a sender's connections.
        fleet.run_round([greeting] * len(network.senders))
        return [score_round(jobs, fleet.run_round(jobs)) for _ in range(config.rounds)]
