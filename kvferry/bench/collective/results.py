"""The benchmark's results, whose fields are its JSON keys, and their analysis. Rates named ``gbps`` are GB/s. Pure module."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import median

import numpy as np

_NUM_PEERS = 3
_SLOW_RATIO = 0.5


@dataclass(frozen=True, slots=True)
class Row:
    """One size, in the terms of nccl-tests. ``imbalance`` is the busiest rank's data divided by the mean."""

    size: int
    count: int
    type: str
    redop: str
    time_us: float
    p99_us: float
    algbw: float
    busbw: float
    wrong: int
    imbalance: float
    slowdown: float | None = None


@dataclass(frozen=True, slots=True)
class Fit:
    """time = latency + size / algbw, and the largest relative error of that line."""

    latency_us: float
    algbw: float
    max_error: float


@dataclass(frozen=True, slots=True)
class KvLoad:
    """Concurrent KV traffic: each sidecar's cap in bytes per second (0 for none), and the mean rate per sidecar."""

    max_send_rate: int
    gbps: float
    paths: list[str]


@dataclass(frozen=True, slots=True)
class Series:
    collective: str
    rows: list[Row]
    fit: Fit | None
    kv: KvLoad | None


@dataclass(frozen=True, slots=True)
class RankRate:
    """A rank's best rate with any peer in one direction (send or receive), and its ratio to the median of the other ranks."""

    rank: int
    direction: str
    gbps: float
    ratio: float
    is_slow: bool


@dataclass(frozen=True, slots=True)
class Results:
    """``hosts`` is indexed by rank. ``rank_rates`` starts with the slowest, and ``slow_ranks`` is None if it is unknown."""

    backend: str
    hosts: list[str]
    series: list[Series]
    rank_rates: list[RankRate]
    slow_ranks: list[int] | None


def fit_line(sizes: Sequence[int], times_us: Sequence[float]) -> Fit | None:
    """Minimize the squared relative error, so that small sizes count. Return None unless time grows with size."""
    if len(set(sizes)) <= 1:
        return None
    x = np.array(sizes, float)
    y = np.array(times_us)
    slope, latency = np.polyfit(x, y, 1, w=1 / y)
    if latency < 0:
        slope = (x / y).sum() / ((x / y) ** 2).sum()
        latency = 0.0
    return Fit(float(latency), float(1e-3 / slope), float(abs((latency + slope * x) / y - 1).max())) if slope > 0 else None


def choose_pairs(local_ranks: Sequence[int]) -> list[tuple[int, int]]:
    """Return up to three (sender, receiver) pairs per rank, with each sender's preferred receiver first.

    With several nodes, only pairs across nodes count, because NVLink would hide a slow NIC. Ranks on the same rail come first.
    """
    size = len(local_ranks)
    width = max(local_ranks) + 1
    nodes = [rank - local for rank, local in enumerate(local_ranks)]
    pairs = []
    for rank in range(size):
        peers = sorted(
            ((local_ranks[peer] - local_ranks[rank]) % width, (peer - rank) % size, peer)
            for peer in range(size)
            if peer != rank and (width == size or nodes[peer] != nodes[rank])
        )
        pairs += [(rank, peer) for *_, peer in peers[:_NUM_PEERS]]
    return pairs


def rate_ranks(gbps: Mapping[tuple[int, int], float]) -> list[RankRate]:
    """Rate the ranks by the rates of (sender, receiver) pairs, slowest first. A rank with one peer cannot be told from it."""
    rates = []
    for end, direction in enumerate(("send", "receive")):
        by_rank: dict[int, list[float]] = defaultdict(list)
        for pair, rate in gbps.items():
            by_rank[pair[end]].append(rate)
        best = {rank: max(each) for rank, each in by_rank.items()}
        for rank in (rank for rank in best if len(by_rank[rank]) > 1):
            ratio = best[rank] / median(rate for other, rate in best.items() if other != rank)
            rates.append(RankRate(rank, direction, best[rank], ratio, ratio < _SLOW_RATIO))
    return sorted(rates, key=lambda each: each.ratio)
