"""Measures the per-page overhead of a batch and of a hand-off.

Sender CPU time is measured with 64-byte pages, for which copying is negligible. End-to-end time is measured with 4 KiB pages.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import socket
import statistics
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path as FilePath

import numpy as np

from kvferry.bench.transfer.config import BenchConfig
from kvferry.bench.transfer.contenders.registry import Impl
from kvferry.bench.transfer.layer_pair import LayerPair
from kvferry.kvstore.arena import Arena, create_arena
from kvferry.layout import DType, Layout
from kvferry.transfer.native import Endpoint, Link, Verb, create_ring
from kvferry.transfer.protocol.sockets import set_options
from kvferry.types import Path

PAGES = (100, 1_000, 10_000, 100_000)
"""The page counts to measure. All pages of a hand-off are announced at once."""
# 25 layers of K and V give 50 pages per block, which divides every count in PAGES.
_LAYOUT = Layout(layers=25, tensors=2, heads=1, head_dim=1, dtype=DType.FLOAT32, block_tokens=16)
# A model with 8 KV heads on 8 tensor-parallel ranks has 4 KiB pages.
_LAYOUT_4K = replace(_LAYOUT, head_dim=64).sized(PAGES[-1] * 4096)
_SCATTER_FACTOR = 4
# The first hand-offs of a process are slower, because CPython specializes code only after it has run 8 times.
_NUM_WARMUPS = 10
_MAX_BATCHES = 20  # Upper bound on consecutive batches of one size.


@dataclass(frozen=True, slots=True)
class Cost:
    """Per-page costs in nanoseconds, as medians over the rounds.

    Attributes:
        submitting_ns: Thread CPU time in ``submit``, both Python and native. On the rdma path, this is the time that ``impl``
            takes to build and post work requests without a device.
        moving_ns: CPU time of both endpoints for one batch of 4 KiB pages.
        moved_ns: Wall time until that batch completes.
        opening_ns: Thread CPU time in ``Engine.open``.
        announcing_ns: Thread CPU time to announce the pages as ready.
        sender_ns: CPU time of the whole sender process for a hand-off, excluding ``Engine.open``.
        elapsed_ns: Wall time of a hand-off of 4 KiB pages, from before it opens until the last page arrives.
    """

    path: str
    pages: int
    submitting_ns: float
    moving_ns: float | None = None
    moved_ns: float | None = None
    opening_ns: float | None = None
    announcing_ns: float | None = None
    sender_ns: float | None = None
    elapsed_ns: float | None = None
    impl: str = Impl.KVFERRY.value


def measure_page_costs(config: BenchConfig, directory: FilePath, advance: Callable[[], None]) -> Iterator[Cost]:
    """Yield the costs for each path and page count. Raises PairError or WrongBytesError if a hand-off fails."""
    layout = _LAYOUT.sized(_SCATTER_FACTOR * PAGES[-1] * _LAYOUT.page_bytes)
    for path in config.paths:
        if path is Path.RDMA:
            continue  # The posting module measures RDMA, without a device.
        elapsed = _measure_elapsed(path, config, directory)
        tiny, real = (_measure_batches(path, each.page_bytes, config.rounds) for each in (_LAYOUT, _LAYOUT_4K))
        with contextlib.closing(LayerPair(path, layout, directory, config.threads, config.streams)) as pair:
            for _ in range(_NUM_WARMUPS):
                pair.handoff(PAGES[0] * _LAYOUT.page_bytes, 0, at_once=True)
            for pages in PAGES:
                yield _measure_cost(pair, path, pages, config.rounds, (tiny[pages], real[pages]), elapsed[pages])
        advance()


def _measure_cost(
    pair: LayerPair, path: Path, pages: int, rounds: int, batches: tuple[_BatchTiming, _BatchTiming], elapsed_ns: float
) -> Cost:
    """Time hand-offs of ``pages`` pages and combine them with ``batches``, the batch timings for 64-byte and 4 KiB pages."""
    total = pages * _LAYOUT.page_bytes
    timings = [pair.handoff(total, 0, at_once=True)[0] for _ in range(rounds + 1)][1:]
    tiny, real = batches

    def per_page(seconds: float) -> float:
        return seconds / pages * 1e9

    return Cost(
        path.value,
        pages,
        submitting_ns=per_page(tiny.submitting),
        moving_ns=per_page(real.moving),
        moved_ns=per_page(real.moved),
        opening_ns=per_page(statistics.median(timing.opening_cpu_seconds for timing in timings)),
        announcing_ns=per_page(statistics.median(timing.announcing_cpu_seconds for timing in timings)),
        sender_ns=per_page(statistics.median(timing.sender_cpu_seconds for timing in timings)),
        elapsed_ns=elapsed_ns,
    )


def _measure_elapsed(path: Path, config: BenchConfig, directory: FilePath) -> dict[int, float]:
    """Return the hand-off wall time in nanoseconds per 4 KiB page, keyed by page count."""
    with contextlib.closing(LayerPair(path, _LAYOUT_4K, directory, config.threads, config.streams)) as pair:
        for _ in range(_NUM_WARMUPS):
            pair.handoff(PAGES[0] * _LAYOUT_4K.page_bytes, 0, at_once=True)
        return {
            pages: statistics.median(
                pair.handoff(pages * _LAYOUT_4K.page_bytes, 0, at_once=True)[0].elapsed / pages * 1e9
                for _ in range(config.rounds)
            )
            for pages in PAGES
        }


@dataclass(frozen=True, slots=True)
class _BatchTiming:
    """Seconds for one batch: thread CPU time in ``submit``, CPU time of both endpoints, and wall time to completion."""

    submitting: float
    moving: float
    moved: float


def _measure_batches(path: Path, page_bytes: int, rounds: int) -> dict[int, _BatchTiming]:
    """Return median timings of scattered batches between two in-process endpoints, keyed by page count."""
    num_slots = 2 * PAGES[-1]
    rng = np.random.default_rng(0)
    numbers = itertools.count(1)
    timings: dict[int, list[tuple[float, float, float]]] = {pages: [] for pages in PAGES}
    clock_overhead = _measure_clock_overhead()
    with contextlib.ExitStack() as stack:
        endpoints = [Endpoint(), Endpoint()]
        arenas = [stack.enter_context(contextlib.closing(create_arena(num_slots * page_bytes, None))) for _ in endpoints]
        for endpoint, arena in zip(endpoints, arenas, strict=True):
            stack.callback(endpoint.close)
            endpoint.register(arena.array)
            arena.array[::4096] = 1  # Fault in every page.
        endpoints[1].open_window(1, 1, 0, np.zeros(1, np.uint64), np.array([arenas[1].size], np.uint64))
        link = _connect(path, endpoints, arenas)
        for pages in PAGES * rounds:
            lengths = np.full(pages, page_bytes, np.uint64)
            offsets = rng.permutation(num_slots).astype(np.uint64) * np.uint64(page_bytes)
            for first in range(0, min(num_slots, _MAX_BATCHES * 2 * pages), 2 * pages):
                source = offsets[first : first + pages]
                target = offsets[first + pages : first + 2 * pages]
                start_time = time.perf_counter()
                process = time.process_time()
                thread = time.thread_time()
                link.submit(next(numbers), Verb.WRITE, 0, 1, 1, bytes(16), 0, 0, source, target, lengths, math.inf)
                submitting = time.thread_time() - thread - clock_overhead
                while not link.poll(60.0):
                    pass
                timings[pages].append((submitting, time.process_time() - process, time.perf_counter() - start_time))
    return {pages: _BatchTiming(*map(statistics.median, zip(*timings[pages], strict=True))) for pages in PAGES}


def _measure_clock_overhead() -> float:
    """Return the seconds needed to read the thread CPU clock. At about 1 µs, it is significant for a small batch."""
    return statistics.median(-(time.thread_time() - time.thread_time()) for _ in range(1000))


def _connect(path: Path, endpoints: list[Endpoint], arenas: list[Arena]) -> Link:
    client, server = socket.socketpair() if path is Path.SHM else _open_loopback_pair()
    with client, server:
        if path is Path.SHM:
            ring = create_ring()
            memories = [(0, arena.fd, os.getpid(), 0, arena.size) for arena in arenas]
            endpoints[1].serve_shm(server.fileno(), *ring, memories[:1])
            link = endpoints[0].connect_shm(client.fileno(), *ring)
            for descriptor in ring:
                os.close(descriptor)
            return link
        endpoints[1].serve_tcp(0, server.fileno())
        link = endpoints[0].connect_tcp()
        link.add_stream(client.fileno())
        return link


def _open_loopback_pair() -> tuple[socket.socket, socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        client = socket.create_connection(listener.getsockname())
        server, _ = listener.accept()
    for endpoint in (client, server):
        set_options(endpoint)
    return client, server
