"""Runs the "layers" pattern, alternating layer-wise hand-offs with hand-offs that send all layers at once."""

from __future__ import annotations

import contextlib
import statistics
from collections.abc import Callable
from pathlib import Path as FilePath

from kvferry.bench.transfer.config import BenchConfig, BenchPattern
from kvferry.bench.transfer.contenders.registry import Impl, count_data_threads
from kvferry.bench.transfer.layer_pair import HandoffTiming, LayerPair, build_layout
from kvferry.bench.transfer.memory import WrongBytesError
from kvferry.bench.transfer.processes import PairError, Usage
from kvferry.bench.transfer.results import Row
from kvferry.bench.transfer.runner import Contender, list_contenders
from kvferry.types import Path


def count_layer_steps(config: BenchConfig) -> int:
    """Return the number of times that :func:`measure_layers` calls its progress callback."""
    return len(_list_kvferry_contenders(config)) * len(config.sizes)


def measure_layers(config: BenchConfig, directory: FilePath, advance: Callable[[], None]) -> list[Row]:
    """Measure hand-offs and return one row per path, stream count and page size. A failure sets the row's ``error``."""
    rows = []
    for contender in _list_kvferry_contenders(config):
        for size in config.sizes:
            rows.append(_measure_row(config, directory, contender, size))
            advance()
    return rows


def _list_kvferry_contenders(config: BenchConfig) -> list[Contender]:
    if BenchPattern.LAYERS not in config.patterns:
        return []
    return [contender for contender in list_contenders(config) if contender.impl is Impl.KVFERRY]


def _measure_row(config: BenchConfig, directory: FilePath, contender: Contender, size: int) -> Row:
    path = contender.path
    layerwise: list[HandoffTiming] = []
    whole: list[HandoffTiming] = []
    usages: list[Usage] = []
    error = None
    try:
        _measure(config, directory, contender, size, layerwise, whole, usages)
    except (PairError, WrongBytesError) as failed:
        error = str(failed)
    measured = bool(whole)
    return Row(
        impl=Impl.KVFERRY.value,
        path=path.value,
        op="write",
        pattern=BenchPattern.LAYERS.value,
        size=size,
        total=config.total,
        gbps=statistics.median(config.total / timing.whole / 1e9 for timing in whole) if measured else None,
        cpu_s_per_gb=statistics.median(timing.cpu_seconds / config.total * 1e9 for timing in whole) if measured else None,
        p50_us=None,
        p99_us=None,
        rounds=len(whole),
        peak_mib=max(usage.peak_mib for usage in usages) if measured else None,
        own_mib=max(usage.own_mib for usage in usages) if measured else None,
        threads=config.threads if path is Path.SHM else None,
        streams=contender.streams,
        tail_ms=statistics.median(timing.tail for timing in layerwise) * 1e3 if measured else None,
        whole_ms=statistics.median(timing.whole for timing in whole) * 1e3 if measured else None,
        variant=str(contender.variant) if contender.variant else None,
        error=error,
        data_threads=count_data_threads(Impl.KVFERRY, path, config.threads, contender.streams),
    )


def _measure(
    config: BenchConfig,
    directory: FilePath,
    contender: Contender,
    size: int,
    layerwise: list[HandoffTiming],
    whole: list[HandoffTiming],
    usages: list[Usage],
) -> None:
    layout = build_layout(size, config.total)
    if layout is None:
        raise PairError(f"the layers pattern needs a page size that is a multiple of 64 and divides half of --total, got {size}")
    ends = contender.find_ports(config)
    streams = contender.streams or 1
    with contextlib.closing(LayerPair(contender.path, layout, directory, config.threads, streams, ends)) as pair:
        pair.handoff(config.total, 0, at_once=True)  # Warm-up: connects and pays the one-time costs.
        for _ in range(config.rounds):
            timing, _ = pair.handoff(config.total, config.compute_ms / 1e3, at_once=False)
            layerwise.append(timing)
            timing, usage = pair.handoff(config.total, 0, at_once=True)
            whole.append(timing)
            usages.append(usage)
