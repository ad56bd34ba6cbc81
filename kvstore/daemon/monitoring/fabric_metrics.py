"""Adds fabric samples to the sidecar's metrics, with a bounded number of peer labels."""

from __future__ import annotations

from kvferry.kvstore.daemon.monitoring.fabric import Sample
from kvferry.metrics import Metrics
from kvferry.transfer.fabric.diagnosis import Signal

__all__ = ["FabricMetrics"]

_MAX_PEERS = 32
_OTHER_PEERS = "(other)"
# A disconnected peer keeps its series for long enough that its last increases are scraped.
_RETENTION_SECONDS = 300.0
_TCP_EVENTS = (Signal.SENT_PACKETS, Signal.QUEUED_PACKETS, Signal.RETRANSMITS, Signal.ACK_TIMEOUTS, Signal.ECN_MARKED)
_TCP_TIMES = {"tcp_busy_seconds": Signal.BUSY_MICROSECONDS, "tcp_receiver_limited_seconds": Signal.RECEIVER_LIMITED_MICROSECONDS}


class FabricMetrics:
    def __init__(self, metrics: Metrics) -> None:
        self._metrics = metrics
        self._seen_at: dict[str, float] = {}  # by peer that has a label of its own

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
                label, self._seen_at[peer] = peer, sample.at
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
