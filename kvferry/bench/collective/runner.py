"""Runs the measurements on every rank."""

from __future__ import annotations

import socket
from dataclasses import replace
from functools import partial

import numpy as np
import torch.distributed as dist

from kvferry.bench.collective.cases import CaseBuilder
from kvferry.bench.collective.config import BenchCollectiveConfig, Collective
from kvferry.bench.collective.group import Group
from kvferry.bench.collective.kv_traffic import find_address, open_kv_traffic
from kvferry.bench.collective.probes import probe_ranks
from kvferry.bench.collective.results import KvLoad, Results, Row, Series, choose_pairs, fit_line
from kvferry.errors import ConfigError

_SHARED_OPTIONS = (
    *("collectives", "sizes", "dtype", "iterations", "warmup_iterations", "probe_bytes"),
    *("experts", "top_k", "hidden_size", "skew", "with_kv_traffic", "kv_rates", "kv_bytes"),
)


def measure(config: BenchCollectiveConfig, group: Group) -> Results:
    """Return the same results on every rank. Raises ConfigError if the ranks' workloads differ, which would hang them."""
    workloads = group.gather({name: str(getattr(config, name)) for name in _SHARED_OPTIONS})
    for rank, workload in enumerate(workloads):
        if flags := [f"--{name.replace('_', '-')}" for name, value in workload.items() if value != workloads[0][name]]:
            raise ConfigError(f"ranks 0 and {rank} differ in {', '.join(flags)}", hint="Pass the same options on every node.")
    address = find_address(config.kv_interface) if config.with_kv_traffic else ""
    alone = {collective: _sweep(config, group, collective) for collective in config.collectives}
    series = [_make_series(collective, rows, None) for collective, rows in alone.items()]
    rates = probe_ranks(group, choose_pairs(group.gather(group.local_rank)), config.probe_bytes) if config.probe_bytes else []
    for rate in config.kv_rates if config.with_kv_traffic else ():
        with open_kv_traffic(config, group, address, rate) as traffic:
            for collective, baseline in alone.items():
                rows, load = traffic.run_during(partial(_sweep, config, group, collective))
                rows = [replace(row, slowdown=row.time_us / base.time_us) for row, base in zip(rows, baseline, strict=True)]
                series.append(_make_series(collective, rows, load))
    slow_ranks = sorted({each.rank for each in rates if each.is_slow}) if rates else None
    return Results(group.backend, group.gather(socket.gethostname()), series, rates, slow_ranks)


def _sweep(config: BenchCollectiveConfig, group: Group, collective: Collective) -> list[Row]:
    builder = CaseBuilder(config, group)
    is_reduction = collective is Collective.ALL_REDUCE
    rows = []
    for size in builder.list_sizes(collective):
        case = builder.build(collective, size)
        group.time_calls(case.run, config.warmup_iterations)
        dist.barrier()
        times_us = 1e6 * np.array(group.gather(group.time_calls(case.run, config.iterations)))
        time_us = float(times_us.mean(axis=1).max())
        algbw = size / time_us / 1e3
        row = Row(
            size=size,
            count=case.count,
            type=config.dtype,
            redop="sum" if is_reduction else "none",
            time_us=time_us,
            p99_us=float(np.percentile(times_us.max(axis=0), 99)),
            algbw=algbw,
            busbw=algbw * (2 if is_reduction else 1) * (group.size - 1) / group.size,
            wrong=sum(group.gather(case.count_wrong())),
            imbalance=case.imbalance,
        )
        rows.append(row)
    return rows


def _make_series(collective: Collective, rows: list[Row], load: KvLoad | None) -> Series:
    return Series(collective.value, rows, fit_line([row.size for row in rows], [row.time_us for row in rows]), load)
