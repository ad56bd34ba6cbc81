"""The parts that keep a large fleet from holding the event loop."""

from __future__ import annotations

import asyncio
import gc

from kvferry.common.pacing import gather_paced
from kvferry.router.admin.node_metrics import NodeMetrics
from kvferry.router.process.collector import FullCollections, collect_garbage


def test_full_garbage_collection_runs_only_after_large_or_lasting_heap_growth() -> None:
    full = FullCollections(1000, now=0)
    assert not any(full.is_due(1200 if now % 30 else 1000, now) for now in range(3601))
    assert full.is_due(1300, now=3601)
    assert not full.is_due(1150, now=7000)
    assert full.is_due(1150, now=7200)


async def test_automatic_full_garbage_collections_are_suppressed() -> None:
    thresholds = gc.get_threshold()
    collecting = asyncio.create_task(collect_garbage())
    await asyncio.sleep(0)
    before = gc.get_stats()[2]["collections"]
    for _ in range(30):
        survivors = [[] for _ in range(20_000)]
        survivors.clear()
    after = gc.get_stats()[2]["collections"]
    collecting.cancel()
    await asyncio.wait([collecting])
    assert after == before
    assert gc.get_threshold() == thresholds


async def test_gather_paced_starts_calls_in_batches_without_waiting_for_a_hung_call() -> None:
    started = []
    batch_ends = set()
    all_started = asyncio.Event()

    async def call(number: int) -> int:
        started.append(number)
        await asyncio.sleep(0)
        batch_ends.add(len(started))
        if len(started) == 40:
            all_started.set()
        if number == 0:
            await all_started.wait()
        return number

    assert await gather_paced(call, range(40)) == list(range(40))
    assert batch_ends == {16, 32, 40}


def test_metrics_scrape_skips_unknown_or_malformed_sidecar_series() -> None:
    metrics = NodeMetrics()
    metrics.add(b"\xff", (1,))
    metrics.add(b'[["later",["a"]],["rails",["a"]],["replicas",["a"]],["disk_blocks",["a"]]]', (1, 2, 3))
    lines = b"".join(metrics.list_chunks()).splitlines()
    assert [line for line in lines if not line.startswith(b"#")] == [b'kvferry_replicas_total{node="a"} 3.0']
