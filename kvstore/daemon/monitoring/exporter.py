"""The sidecar's ``/metrics``, ``/health`` and ``/ready`` routes."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import AsyncIterator, Callable
from http import HTTPStatus
from itertools import product

from prometheus_client import CONTENT_TYPE_LATEST, Counter, Histogram, ProcessCollector, generate_latest

from kvferry import __version__
from kvferry.common import logs
from kvferry.common.metrics import SIDECAR_PREFIX, SIDECAR_TABLE, Metrics
from kvferry.errors import KvferryError, Reason
from kvferry.handoff import HandoffReport
from kvferry.kvstore.daemon.fabric import FabricMonitor, Sample
from kvferry.kvstore.daemon.monitoring.http import Response, json_response, serve_http
from kvferry.kvstore.daemon.pools.base import BasePool
from kvferry.node import RDMA_REQUIRED, NodeState, Port, Refusal
from kvferry.transfer.exchange.reading import is_peer_abort
from kvferry.transfer.fabric.diagnosis import Signal
from kvferry.transfer.transport import TrafficClass
from kvferry.types import Path

log = logging.getLogger(__name__)

_COMPLETE = "complete"
_MAX_PEERS = 32
_OTHER_PEERS = "(other)"
# A disconnected peer's Prometheus series are kept for this long, so that their last increases are still scraped.
_RETENTION_SECONDS = 300.0
_TCP_EVENTS = (Signal.SENT_PACKETS, Signal.QUEUED_PACKETS, Signal.RETRANSMITS, Signal.ACK_TIMEOUTS, Signal.ECN_MARKED)
_TCP_TIMES = {"tcp_busy_seconds": Signal.BUSY_MICROSECONDS, "tcp_receiver_limited_seconds": Signal.RECEIVER_LIMITED_MICROSECONDS}


class Exporter:
    """Serves the sidecar's ``/metrics``, ``/health`` and ``/ready``, even before a KV pool exists. Event loop only.

    Transfers are counted as they end. Other metrics are read from the pools at each scrape.

    Args:
        describe_progress: Returns the progress of unfinished memory allocations, for ``/health``.
        is_waiting: Returns whether the sidecar is still waiting for RDMA, in which case it is not ready.
    """

    def __init__(self, describe_progress: Callable[[], list[str]] = list, is_waiting: Callable[[], bool] = lambda: False) -> None:
        self._is_waiting = is_waiting
        self._describe_progress = describe_progress
        self._nodes: list[BasePool] = []
        self._sent: dict[tuple[TrafficClass, Path, str], tuple[Counter, Counter, list[Histogram]]] = {}
        self._metrics = metrics = Metrics(SIDECAR_TABLE, SIDECAR_PREFIX)
        ProcessCollector(registry=metrics.registry)
        metrics.gauge("build_info").labels(__version__).set(1)
        # Create these series at 0, because PromQL's increase() misses the first event of a series that starts higher.
        self._received = metrics.counter("receives").labels(_COMPLETE)
        metrics.counter("receives").labels(Reason.CHECKSUM_MISMATCH.value)
        for traffic, path in product(TrafficClass, Path):
            metrics.counter("transfers").labels(traffic.name.lower(), path.value, _COMPLETE)
            metrics.counter("path_fallbacks").labels(path.value)

    def add_pool(self, node: BasePool) -> None:
        """Include a pool in the metrics. The sidecar is ready only while the first pool that was added has a worker."""
        self._nodes.append(node)

    def add_fabric(self, fabric: FabricMonitor) -> None:
        fabric.on_sample = FabricMetrics(self._metrics).add
        self._metrics.gauge("max_send_bytes_per_second").set(fabric.limiter.bytes_per_second if fabric.limiter else 0)

    @contextlib.asynccontextmanager
    async def serving(self, address: str) -> AsyncIterator[None]:
        routes = {"/metrics": self._get_metrics, "/health": self._get_health, "/ready": self._get_ready}
        async with serve_http(address, routes) as port:
            log.info("serving metrics and probes: %s", logs.shown(url=f"http://{address.rpartition(':')[0]}:{port}"))
            yield

    def _get_state(self) -> NodeState:
        if not self._nodes:
            return NodeState.STARTING
        primary = self._nodes[0]
        if not primary.lifecycle.takes_work:
            return NodeState.DRAINING
        if self._is_waiting() or not primary.state.worker_or_none:
            return NodeState.STARTING
        return NodeState.READY

    def _get_health(self) -> Response:
        progress = self._describe_progress()
        return json_response(HTTPStatus.OK, status="ok", **({"progress": progress} if progress else {}))

    def _get_ready(self) -> Response:
        state = self._get_state()
        is_ready = state is NodeState.READY
        status = HTTPStatus.OK if is_ready else HTTPStatus.SERVICE_UNAVAILABLE
        error = self._nodes[0].describe().rdma_error if self._nodes else ""
        effect = "KV cannot be transferred" if error.startswith(RDMA_REQUIRED) else "KV is sent over TCP instead of RDMA"
        warnings = {"warnings": [f"{effect}: {error}"]} if error else {}
        return json_response(status, ready=is_ready, state=state.value, **warnings)

    def _get_metrics(self) -> Response:
        for node in self._nodes:
            node.pushes.deferred.flush()
        metrics = self._metrics
        statuses = [node.status() for node in self._nodes]
        metrics.set_node_statuses(statuses)
        for node in self._nodes[:1]:
            # Create the series at 0, so that PromQL's increase() sees the first refusal.
            metrics.counter("refusals").labels(node.address.node, Port.DATA.value, Refusal.OPEN_FILES.value)
        for state in (NodeState.STARTING, NodeState.READY, NodeState.DRAINING):
            metrics.gauge("state").labels(state.value).set(state is self._get_state())
        metrics.gauge("transfers_in_flight").set(sum(node.pushes.num_in_flight for node in self._nodes))
        (predictions := metrics.gauge("predicted_hit_ratio")).clear()
        for node, status in zip(self._nodes, statuses, strict=True):
            for each in status.predicted_hit_ratios:
                predictions.labels(node.address.node, f"{each.size_factor:g}").set(each.hit_ratio)
            values = {
                "pool_bytes": node.arena_bytes,
                "pool_capacity_blocks": status.pool.total,
                "disk_capacity_blocks": status.disk.room if status.disk else 0,
                "oldest_hold_seconds": max((holding.held_seconds for holding in status.holdings), default=0.0),
            }
            for name, value in values.items():
                metrics.gauge(name).labels(node.address.node).set(value)
            if prefetches := getattr(node, "prefetches", None):  # Only a pool that caches blocks has them.
                num_retained = store.ask(lambda pool, _: pool.num_retained) if (store := node.state.store_or_none) else 0
                metrics.gauge("retained_blocks").labels(node.address.node).set(num_retained)
                for outcome, count in prefetches.items():
                    counter = metrics.counter("prefetches").labels(node.address.node, outcome.value)
                    counter.reset()
                    counter.inc(count)
        return Response(HTTPStatus.OK, CONTENT_TYPE_LATEST, generate_latest(metrics.registry))

    def count_sent(self, traffic: TrafficClass, report: HandoffReport, error: KvferryError | None) -> None:
        outcome = _COMPLETE if error is None else error.reason.value
        # Cache each labelled series, because prometheus_client's labels() is slow.
        if (series := self._sent.get(key := (traffic, report.path, outcome))) is None:
            metrics = self._metrics
            labels = (traffic.name.lower(), report.path.value)
            counters = metrics.counter("transfers").labels(*labels, outcome), metrics.counter("transfer_bytes").labels(*labels)
            timers = [] if error else [metrics.histogram("transfer_seconds").labels(*labels)]
            if timers and traffic is TrafficClass.HANDOFF:
                timers.append(metrics.histogram("handoff_tail_seconds").labels(report.path.value))
            series = self._sent[key] = *counters, timers
        series[0].inc()
        series[1].inc(report.bytes)
        for timer, seconds in zip(series[2], (report.transfer_seconds, report.tail_seconds), strict=False):
            timer.observe(seconds)
        if report.detail:
            self._metrics.counter("path_fallbacks").labels(report.path.value).inc()

    def count_received(self, error: KvferryError | None) -> None:
        if error is None:
            self._received.inc()
            return
        reason = Reason.CANCELLED if is_peer_abort(error) else error.reason
        self._metrics.counter("receives").labels(reason.value).inc()


class FabricMetrics:
    """Exports samples of the RDMA, interface and TCP counters as metrics, with a bounded number of peer labels."""

    def __init__(self, metrics: Metrics) -> None:
        self._metrics = metrics
        self._seen_at: dict[str, float] = {}  # When each peer that has its own metric label was last seen.

    def add(self, sample: Sample) -> None:
        metrics = self._metrics
        metrics.counter("send_throttled_seconds").inc(sample.throttled_seconds)
        for port, usage in sample.ports.items():
            for signal, count in usage.deltas.items():
                metrics.counter("rdma_events").labels(port, signal.value).inc(count)
        for netdev, count in sample.carrier_changes.items():
            metrics.counter("carrier_changes").labels(netdev).inc(count)
        self._expire_peers(sample)
        self._add_peers(sample)

    def _add_peers(self, sample: Sample) -> None:
        metrics = self._metrics
        metrics.gauge("tcp_rtt_seconds").clear()
        rtts: dict[str, float] = {}
        for peer, usage in sample.peers.items():
            label = _OTHER_PEERS
            if peer in self._seen_at or len(self._seen_at) < _MAX_PEERS:
                label = peer
                self._seen_at[peer] = sample.at
            elif not usage.deltas.total():
                continue
            rtts[label] = max(usage.rtt_seconds, rtts.get(label, 0.0))
            for signal in _TCP_EVENTS:
                metrics.counter("tcp_events").labels(label, signal.value).inc(usage.deltas[signal])
            for name, signal in _TCP_TIMES.items():
                metrics.counter(name).labels(label).inc(usage.deltas[signal] / 1e6)
        for label, seconds in rtts.items():
            metrics.gauge("tcp_rtt_seconds").labels(label).set(seconds)

    def _expire_peers(self, sample: Sample) -> None:
        for peer in [peer for peer, at in self._seen_at.items() if sample.at - at > _RETENTION_SECONDS]:
            del self._seen_at[peer]
            for signal in _TCP_EVENTS:
                self._metrics.counter("tcp_events").remove(peer, signal.value)
            for name in _TCP_TIMES:
                self._metrics.counter(name).remove(peer)
