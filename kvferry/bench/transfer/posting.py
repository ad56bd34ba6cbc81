"""Measures the CPU cost of building and posting RDMA write requests. No RDMA device is needed."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Iterator

import numpy as np

from kvferry.bench.transfer.config import BenchConfig
from kvferry.bench.transfer.cost import PAGES, Cost
from kvferry.errors import ConfigError
from kvferry.transfer.native import verbs
from kvferry.transfer.verbs.binding import load
from kvferry.transfer.verbs.constants import IBV_WR_RDMA_WRITE
from kvferry.types import Path

_PAGE_BYTES = 4096
_MAX_SGE = 16
_MEMORY = 1 << 40
_KEY = 1
_PYVERBS_PAGES = 1000


def measure_posting_costs(config: BenchConfig) -> Iterator[Cost]:
    """Yield per-page costs for the native core and for pyverbs, if available. pyverbs requests are built but not posted."""
    if verbs.post_writes is not None:
        for pages in PAGES:
            yield _measure_cost(pages, config.rounds, _prepare_native(pages), "kvferry")
    try:
        load()
    except ConfigError:
        return
    yield _measure_cost(_PYVERBS_PAGES, config.rounds, _prepare_pyverbs(_PYVERBS_PAGES), "pyverbs")


def _measure_cost(pages: int, rounds: int, post: Callable[[], object], impl: str) -> Cost:
    durations = []
    for _ in range(rounds * max(4, 10_000 // pages)):
        start_time = time.thread_time()
        post()
        durations.append(time.thread_time() - start_time)
    return Cost(Path.RDMA.value, pages, statistics.median(durations) / pages * 1e9, impl=impl)


def _prepare_native(pages: int) -> Callable[[], object]:
    offsets = np.random.default_rng(0).permutation(2 * pages).astype(np.uint64) * np.uint64(_PAGE_BYTES)
    local = offsets[:pages]
    remote = offsets[pages:]
    lengths = np.full(pages, _PAGE_BYTES, np.uint64)
    ranges = [(0, 2 * pages * _PAGE_BYTES, _MEMORY, _KEY)]
    return lambda: verbs.post_writes(_MEMORY, _KEY, ranges, _MAX_SGE, local, remote, lengths)


def _prepare_pyverbs(pages: int) -> Callable[[], object]:
    from pyverbs.wr import SGE, SendWR

    def build() -> None:
        for page in range(pages):
            address = _MEMORY + page * _PAGE_BYTES
            with SGE(address, _PAGE_BYTES, _KEY) as extent, SendWR(opcode=IBV_WR_RDMA_WRITE, num_sge=1, sg=[extent]) as request:
                request.set_wr_rdma(_KEY, address)

    return build
