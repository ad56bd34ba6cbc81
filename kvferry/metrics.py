"""The router's Prometheus metrics. docs/generate.py builds docs/metrics.md from :data:`TABLE`."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram

__all__ = ["TABLE", "Kind", "Metric", "Metrics"]


class Kind(Enum):
    COUNTER = "counter"
    GAUGE = "gauge"
    HISTOGRAM = "histogram"


@dataclass(frozen=True, slots=True)
class Metric:
    """The definition of a metric. ``name`` omits the ``kvferry_`` prefix and a counter's ``_total`` suffix."""

    name: str
    kind: Kind
    labels: tuple[str, ...]
    help: str
    buckets: tuple[float, ...] = ()


_SECONDS = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 120)

TABLE: tuple[Metric, ...] = (
    Metric(
        "requests",
        Kind.COUNTER,
        ("endpoint", "outcome"),
        "Finished requests, by outcome: ok, refused (by the engine), too_large, defect (internal error), or an error reason.",
    ),
    Metric("request_seconds", Kind.HISTOGRAM, ("endpoint", "outcome"), "End-to-end request latency.", _SECONDS),
    Metric("requests_running", Kind.GAUGE, (), "Requests in flight."),
    Metric("request_retries", Kind.COUNTER, ("stage", "reason"), "Failed attempts that the router retried."),
    Metric(
        "undivided_requests",
        Kind.COUNTER,
        ("why",),
        "vLLM requests that were prefilled on the decode instance, by cause: no_prefill_server, not_kept, several_prompts, "
        "prompt_logprobs, same_instance, stateful or endpoint.",
    ),
    Metric("ttft_seconds", Kind.HISTOGRAM, (), "Time to first token (TTFT), from the arrival of the request.", _SECONDS),
    Metric("tpot_seconds", Kind.HISTOGRAM, (), "Mean time per output token (TPOT) of a request, after the first.", _SECONDS),
    Metric("tokens", Kind.COUNTER, ("kind",), "Prompt and completion tokens of finished requests."),
    Metric("handoffs", Kind.COUNTER, ("path", "outcome"), "Finished KV hand-offs from prefill to decode, by data path."),
    Metric("handoff_bytes", Kind.COUNTER, ("path",), "KV bytes transferred by hand-offs."),
    Metric("handoff_seconds", Kind.HISTOGRAM, ("path",), "Time during which a hand-off had data in flight.", _SECONDS),
    Metric("checksum_mismatches", Kind.COUNTER, ("path",), "Hand-offs that failed checksum verification."),
    Metric("nodes", Kind.GAUGE, ("role", "state"), "Nodes known to the router, by role and readiness."),
    Metric("pool_blocks", Kind.GAUGE, ("node", "state"), "Pool blocks by state: free, cached, owned, leased or quarantined."),
    Metric(
        "prompt_blocks",
        Kind.COUNTER,
        ("node", "namespace", "outcome"),
        "Blocks looked up in a node's prefix cache. The outcome is found, or the cause of the miss.",
    ),
    Metric("disk_blocks", Kind.GAUGE, ("node",), "Blocks in a node's disk tier."),
    Metric(
        "tier_blocks",
        Kind.COUNTER,
        ("node", "tier", "event"),
        "Blocks written to, restored from, or found corrupt (event damaged) in the disk or object tier.",
    ),
    Metric("namespace_blocks", Kind.GAUGE, ("node", "namespace"), "Pool blocks used by a namespace."),
    Metric(
        "namespace_sent_bytes",
        Kind.COUNTER,
        ("node", "namespace"),
        "KV bytes that a node sent for a namespace, in hand-offs, reads by peers and drains. "
        "vLLM hand-offs count under the default namespace.",
    ),
    Metric("refusals", Kind.COUNTER, ("node", "port", "reason"), "Messages that a node rejected on its data or control port."),
    Metric(
        "block_reads", Kind.COUNTER, ("node", "outcome"), "Reads from peers' caches, by outcome: complete or an error reason."
    ),
    Metric("blocks_read", Kind.COUNTER, ("node", "path"), "Cached blocks read from peers, by data path."),
    Metric("rails", Kind.GAUGE, ("node", "port"), "Established RDMA connections to peers, by local RDMA port."),
    Metric("rails_broken", Kind.COUNTER, ("node", "port"), "RDMA connections to peers that failed, by local RDMA port."),
    Metric("rail_sent_bytes", Kind.COUNTER, ("node", "port"), "KV bytes sent over RDMA, by local RDMA port."),
    Metric("replicas", Kind.COUNTER, ("node",), "Replicas of a node's hot prefixes that peers have stored."),
)


class Metrics:
    """A Prometheus registry with one collector per entry of :data:`TABLE`, looked up by name: ``metrics.counter("requests")``."""

    def __init__(self) -> None:
        self.registry = CollectorRegistry()
        self._counters: dict[str, Counter] = {}
        self._gauges: dict[str, Gauge] = {}
        self._histograms: dict[str, Histogram] = {}
        for row in TABLE:
            name = f"kvferry_{row.name}"
            match row.kind:
                case Kind.COUNTER:
                    self._counters[row.name] = Counter(name, row.help, row.labels, registry=self.registry)
                case Kind.GAUGE:
                    self._gauges[row.name] = Gauge(name, row.help, row.labels, registry=self.registry)
                case Kind.HISTOGRAM:
                    self._histograms[row.name] = Histogram(
                        name, row.help, row.labels, buckets=row.buckets, registry=self.registry
                    )

    def counter(self, name: str) -> Counter:
        return self._counters[name]

    def gauge(self, name: str) -> Gauge:
        return self._gauges[name]

    def histogram(self, name: str) -> Histogram:
        return self._histograms[name]
