"""Times routing decisions in a router whose instances exist only as announcements."""

from __future__ import annotations

import gc
import math
import time
from collections import deque
from dataclasses import dataclass, replace
from itertools import chain, islice
from statistics import median
from zlib import crc32

from kvferry.bench.router.fleet import describe_node
from kvferry.bench.router.workload import BLOCK_TOKENS, MODEL, generate_chats, tokenize
from kvferry.clock import ManualClock
from kvferry.common.metrics import Metrics
from kvferry.config import Placement, RouterConfig
from kvferry.keys import NO_NAMESPACE, block_keys
from kvferry.kvstore.directory import EmbeddedDirectory, InventoryReport
from kvferry.node import NodeInfo
from kvferry.proto.codec.channels import Channels
from kvferry.router.backends.proxy.http.session import Session
from kvferry.router.backends.proxy.request import Call
from kvferry.router.backends.vllm.backend import VllmBackend
from kvferry.router.backends.vllm.request import VllmRequest
from kvferry.router.cluster import Cluster
from kvferry.router.main import MAX_YOUNG_OBJECTS
from kvferry.router.scheduling.plugins import create_policy
from kvferry.router.scheduling.policy import Failures, Flight
from kvferry.types import NodeId, Role

_REQUESTS_PER_INSTANCE = 2
_PREFILL_SECONDS = 0.1
_TRANSFER_SECONDS = 0.02
_KV_BYTES_PER_TOKEN = 128 << 10
_OUTPUT_TOKENS = 32


@dataclass(frozen=True, slots=True)
class DecisionResult:
    """CPU time for hashing a prompt, looking up its prefix, choosing its instances and recording the choice."""

    placement: str
    instances: int
    has_stores: bool
    p50_ms: float
    p99_ms: float


async def measure_decisions(placement: Placement, num_instances: int, num_decisions: int, *, has_stores: bool) -> DecisionResult:
    clock = ManualClock()
    cluster = Cluster(EmbeddedDirectory(clock), Channels(clock, math.inf), clock, Metrics(), create_policy(placement))
    backend = VllmBackend(cluster, RouterConfig(placement=placement), Session())
    nodes = [describe_node("http://127.0.0.1", number) for number in range(num_instances)]
    for node in chain(nodes, map(_describe_store, nodes) if has_stores else ()):
        await cluster.directory.announce(node, 1e9)
    cluster.apply_listing(await cluster.directory.nodes(), backend)
    for status in cluster.registry.statuses():
        cluster.registry.record_probe(status.pair, None, clock.now())
        backend.prefixes.update(backend.monitors[status.pair.decode.name])
    thresholds = gc.get_threshold()
    gc.set_threshold(MAX_YOUNG_OBJECTS)  # As in a router.
    try:
        times = sorted(await _time_decisions(cluster, backend, clock, num_decisions, has_stores=has_stores))
    finally:
        gc.set_threshold(*thresholds)
    p99 = times[math.ceil(0.99 * num_decisions) - 1]
    return DecisionResult(placement.value, num_instances, has_stores, 1e3 * median(times), 1e3 * p99)


def _describe_store(node: NodeInfo) -> NodeInfo:
    address = replace(node.address, node=NodeId(f"{node.address.node}-store"))
    worker = replace(node.engine.worker, role=Role.STORE) if node.engine else None
    return replace(node, address=address, worker=worker, engine=None, sidecar=node.address.node)


async def _time_decisions(
    cluster: Cluster, backend: VllmBackend, clock: ManualClock, num_decisions: int, *, has_stores: bool
) -> list[float]:
    seconds = []
    prefilling = deque[Flight]()
    decoding = deque[Flight]()
    max_prefilling = len(backend.monitors) // 2
    for turn in islice(chain.from_iterable(generate_chats(0)), num_decisions):
        tokens = [crc32(word.encode()) >> 15 for word in tokenize(turn.messages)] if has_stores else []
        path, body = (
            ("/v1/completions", {"model": MODEL, "prompt": tokens}) if tokens else ("/v1/chat/completions", turn.to_body())
        )
        before = time.process_time()
        request = VllmRequest("bench", Call(path, {}, body, 0), backend, 0.0, math.inf, math.inf)
        flight = await cluster.acquire(await request.prepare(), Failures(), math.inf)
        request.run.timeline.note_choice(cluster.registry, flight)
        request.start(flight.pair)
        seconds.append(time.process_time() - before)
        del request.run  # As at the end of a run. The cycle would leave many prompts for the collector to free in one decision.
        if (store := backend.monitors[flight.pair.prefill.name].store) and store.worker:
            keys = block_keys(NO_NAMESPACE, store.worker.fingerprint, BLOCK_TOKENS, tokens)
            await cluster.directory.report(InventoryReport(store.address, tuple(keys)))
        clock.advance(_PREFILL_SECONDS / max_prefilling)
        prefilling.append(flight)
        if len(prefilling) >= max_prefilling:
            decoding.append(done := prefilling.popleft())
            done.prefill_done(clock.now())
            done.transfer_done(clock.now(), done.num_tokens, done.num_tokens * _KV_BYTES_PER_TOKEN, _TRANSFER_SECONDS, 0.0)
        if len(decoding) > _REQUESTS_PER_INSTANCE * len(backend.monitors):
            decoding.popleft().finish(clock.now(), _OUTPUT_TOKENS)
    return seconds
