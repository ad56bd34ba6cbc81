"""The Prometheus metrics of the router and the sidecar. docs/generate.py builds docs/reference/metrics.md from these tables."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, replace
from enum import Enum
from typing import Any

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram

from kvferry.common.protocol.pool_lists import list_samples
from kvferry.node import NodeStatus
from kvferry.security import CredentialSource, get_credentials
from kvferry.security.reloading import Reloading


class Kind(Enum):
    COUNTER = "counter"
    GAUGE = "gauge"
    HISTOGRAM = "histogram"


@dataclass(frozen=True, slots=True)
class Metric:
    """The definition of a metric. ``name`` omits the table's prefix and a counter's ``_total`` suffix."""

    name: str
    kind: Kind
    labels: tuple[str, ...]
    help: str
    buckets: tuple[float, ...] = ()


_SECONDS = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 120)
_TTFT_SECONDS = (0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 120, 300, 600)
_TPOT_SECONDS = (0.005, 0.01, 0.015, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 1, 2.5)
_LIFETIME = Metric("certificate_lifetime_seconds", Kind.GAUGE, (), "Validity period of the mTLS certificate. 0 without mTLS.")
_EXPIRY = Metric("certificate_expiry_timestamp_seconds", Kind.GAUGE, (), "Expiry of the mTLS certificate. +Inf without mTLS.")
_RELOAD_FAILED = Metric(
    "reload_failed",
    Kind.GAUGE,
    ("file",),
    "1 while a changed file is unusable and its previous content stays in use: api_keys, admin_key, engine_key, https or mtls.",
)

TABLE: tuple[Metric, ...] = (
    Metric(
        "requests",
        Kind.COUNTER,
        ("endpoint", "outcome"),
        "Finished requests, by outcome: ok, refused (by the engine), too_large, defect (internal error), or an error reason.",
    ),
    Metric("request_seconds", Kind.HISTOGRAM, ("endpoint", "outcome"), "End-to-end request latency.", _SECONDS),
    Metric("requests_running", Kind.GAUGE, (), "Requests in flight."),
    Metric("queued_requests", Kind.GAUGE, ("model",), "Requests that wait in the router's queue."),
    Metric("queued_tokens", Kind.GAUGE, ("model",), "Uncached prompt tokens of those requests."),
    Metric("deferred_requests", Kind.GAUGE, (), "Waiting requests that are held back so that cached sessions can go on."),
    Metric("queue_seconds", Kind.HISTOGRAM, (), "Time in the router's queue, for requests that had to wait.", _SECONDS),
    Metric(
        "rejected_requests",
        Kind.COUNTER,
        ("why",),
        "Requests that admission control rejected: full, ttft, tpot, timeout, open_files or bytes.",
    ),
    Metric(
        "pool_pressure",
        Kind.GAUGE,
        ("model", "role"),
        "Load of the instances that prefill or decode, or with role both, of a whole pool. At 1, requests start to wait. "
        "Above that, it is the capacity that the arrivals need.",
    ),
    Metric(
        "pool_needed_instances",
        Kind.GAUGE,
        ("model", "role"),
        "Instances of a role that the arrivals and a bounded share of the queue, or the cached sessions, would fill. 0 if idle.",
    ),
    Metric("refused_http_requests", Kind.COUNTER, ("status",), "HTTP requests without a valid API key (401) or its role (403)."),
    Metric("request_retries", Kind.COUNTER, ("stage", "reason"), "Failed attempts that the router retried."),
    Metric(
        "suspects",
        Kind.COUNTER,
        ("outcome",),
        "Requests that were on an engine when it died: `tried` again, `ended` after a second crash, or `refused` on arrival.",
    ),
    Metric(
        "relayed_streams",
        Kind.COUNTER,
        ("relay", "reason"),
        "Streams from vLLM or SGLang, by relay: native or python. The reason for python is core (not loaded), tls (the client "
        "or the engine uses HTTPS), format (the router rewrites or inspects each event, or the stream has no chunks) "
        "or short (it ended first).",
    ),
    Metric(
        "stream_failovers",
        Kind.COUNTER,
        ("outcome",),
        "Mid-stream failures, by outcome: resumed (on another instance), completed (by the router, after the last token), "
        "unsupported or failed. Also the requests of a leaving instance that have moved, or have stayed because that failed or "
        "they finished first. Either is cancelled if the client leaves meanwhile.",
    ),
    Metric(
        "duty_moves",
        Kind.COUNTER,
        ("outcome",),
        "Moves of running requests off an instance that is overfull, slow or busy with prefills, by outcome: moved, "
        "or stayed (the request goes on where it was). Neither is a failure.",
    ),
    Metric("recalls", Kind.COUNTER, (), "Requests that were taken out of an engine's queue and restarted on another instance."),
    Metric("directory_up", Kind.GAUGE, (), "0 if the router's last attempt to list the directory's nodes failed, otherwise 1."),
    Metric("inflight_bytes", Kind.GAUGE, (), "Size of the bodies that the router holds for the requests in flight."),
    Metric(
        "exact_routing_fallbacks",
        Kind.COUNTER,
        ("why",),
        "Prompts whose cached prefix was estimated instead of looked up, by cause: no_cache_reports, timeout, "
        "busy, unavailable, refused, media, unsupported, too_long or adapter.",
    ),
    Metric(
        "sequential_dispatches",
        Kind.COUNTER,
        ("why",),
        "vLLM decode requests that were sent only after their prefill response, by cause: new_engine, address_changed, "
        "other_connector, checksums, unknown_rank, stateful, retry, no_start_report, decode_full or prefill_finished.",
    ),
    Metric(
        "undivided_requests",
        Kind.COUNTER,
        ("why",),
        "vLLM requests that were prefilled on the decode instance, by cause: no_prefill_server, not_kept, several_prompts, "
        "prompt_logprobs, local_prefill, same_instance, stateful or endpoint.",
    ),
    Metric("ttft_seconds", Kind.HISTOGRAM, (), "Time to first token (TTFT), from the arrival of the request.", _SECONDS),
    Metric(
        "ttft_stage_seconds",
        Kind.COUNTER,
        ("stage",),
        "The sum of TTFT, by stage: parse, lookup, queue, retry, tokenize, prefill, link_queue, transfer or decode.",
    ),
    Metric("tpot_seconds", Kind.HISTOGRAM, (), "Mean time per output token (TPOT) of a request, after the first.", _SECONDS),
    Metric("tokens", Kind.COUNTER, ("kind",), "Prompt and completion tokens of finished requests."),
    Metric(
        "model_requests",
        Kind.COUNTER,
        ("model", "tenant", "outcome", "status"),
        "Finished requests. A stream that ends with an error has that error's HTTP status, and 499 means that the client left.",
    ),
    Metric("model_ttft_seconds", Kind.HISTOGRAM, ("model", "tenant"), "TTFT by model and tenant.", _TTFT_SECONDS),
    Metric("model_tpot_seconds", Kind.HISTOGRAM, ("model", "tenant"), "TPOT by model and tenant.", _TPOT_SECONDS),
    Metric("model_tokens", Kind.COUNTER, ("model", "tenant", "kind"), "Prompt and completion tokens by model and tenant."),
    Metric("model_instances", Kind.GAUGE, ("model", "role"), "Ready instances that can prefill or decode for a model."),
    Metric(
        "model_scaled_to_zero",
        Kind.GAUGE,
        ("model",),
        "1 while a model of `--scale-to-zero` has no ready instance, and no request waits for one.",
    ),
    Metric("duty_instances", Kind.GAUGE, ("model", "duty"), "Instances of role both by what they mostly do: prefill or decode."),
    Metric("duty_changes", Kind.COUNTER, ("model", "duty"), "Times that an instance of role both took up other main work."),
    Metric(
        "tpot_objective_seconds",
        Kind.GAUGE,
        ("model", "source"),
        "The TPOT objective, by source: given (--tpot-objective) or derived (from the step time; it limits nothing).",
    ),
    Metric("advised_instances", Kind.GAUGE, ("model", "role"), "The split of fixed roles that would suit the traffic best."),
    Metric("advised_gain", Kind.GAUGE, ("model",), "The rate that this split would sustain, relative to the present one."),
    Metric("queue_wait_seconds", Kind.GAUGE, ("model",), "How long the oldest request in the router's queue has waited."),
    Metric("missed_tokens", Kind.COUNTER, ("model", "cause"), "Prompt tokens that no cache had, by the cause of the miss."),
    Metric(
        "fleet_prompt_tokens", Kind.COUNTER, ("model",), "Prompt tokens that the instances report, whichever router sent them."
    ),
    Metric(
        "fleet_saved_tokens",
        Kind.COUNTER,
        ("model", "source"),
        "Those of them that a cache had, by source: engine, memory, disk, peer or objects.",
    ),
    Metric("fleet_saved_seconds", Kind.COUNTER, ("model", "source"), "Estimated prefill time of the saved tokens."),
    Metric(
        "fleet_lost_seconds",
        Kind.COUNTER,
        ("model", "seen_by", "cause"),
        "Prefill time of missed tokens, measured if possible. The two views overlap: router has all routers' requests, "
        "and store all lookups in the sidecars' stores.",
    ),
    Metric(
        "fleet_predicted_hit_ratio",
        Kind.GAUGE,
        ("size_factor",),
        "Predicted hit ratio of the stores' memory at a multiple of its size, weighted by their lookups.",
    ),
    Metric("handoffs", Kind.COUNTER, ("path", "outcome"), "Finished KV hand-offs from prefill to decode, by data path."),
    Metric("handoff_bytes", Kind.COUNTER, ("path",), "KV bytes transferred by hand-offs."),
    Metric("handoff_seconds", Kind.HISTOGRAM, ("path",), "Time during which a hand-off had data in flight.", _SECONDS),
    Metric("checksum_mismatches", Kind.COUNTER, ("path",), "Hand-offs that failed checksum verification."),
    Metric("audits", Kind.COUNTER, ("outcome",), "Requests that the continuous audit sampled: right, wrong or untested."),
    Metric("audit_tokens", Kind.COUNTER, (), "Prompt tokens that the continuous audit has recomputed."),
    Metric("links", Kind.GAUGE, ("state",), "Probed links, one per rail and direction: healthy, suspect or degraded."),
    Metric("link_incidents", Kind.COUNTER, ("scope", "cause"), "Link incidents that this router has opened."),
    Metric(
        "link_incident_bandwidth_ratio",
        Kind.GAUGE,
        ("scope", "sender", "receiver", "path", "port", "cause"),
        "Fraction of the expected bandwidth that is left. There is one series per open link incident.",
    ),
    Metric("rails_avoided", Kind.GAUGE, (), "Rails that this router steers KV off, for all peers or for one."),
    Metric("nodes", Kind.GAUGE, ("role", "state"), "Nodes known to the router, by role and readiness."),
    Metric(
        "feature_off",
        Kind.GAUGE,
        ("node", "feature", "expected"),
        "1 for each optional feature that a ready instance runs without. /ready gives the reason.",
    ),
    Metric(
        "pool_blocks",
        Kind.GAUGE,
        ("node", "state"),
        "Pool blocks by state: free, owned, leased or quarantined. Cached blocks also count as free.",
    ),
    Metric(
        "held_load_blocks",
        Kind.GAUGE,
        ("node",),
        "Blocks of an engine's KV cache that are out of use because a failed direct load may still write them.",
    ),
    Metric(
        "prompt_blocks",
        Kind.COUNTER,
        ("node", "namespace", "outcome"),
        "Blocks looked up in a node's prefix cache. The outcome is found, or the cause of the miss.",
    ),
    Metric("disk_blocks", Kind.GAUGE, ("node",), "Blocks in a node's disk tier."),
    Metric(
        "disk_failed",
        Kind.GAUGE,
        ("node",),
        "1 while a node's disk tier, or one of its drives, is out of service because it is full, has failed or is stalled.",
    ),
    Metric(
        "tier_blocks",
        Kind.COUNTER,
        ("node", "tier", "event"),
        "Blocks written to, restored from, or found corrupt (event damaged) in the disk or object tier.",
    ),
    Metric("namespace_blocks", Kind.GAUGE, ("node", "namespace"), "Pool blocks used by a tenant."),
    Metric(
        "namespace_sent_bytes",
        Kind.COUNTER,
        ("node", "namespace"),
        "KV bytes that a node sent for a tenant, in hand-offs, reads by peers and drains.",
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
    _EXPIRY,
    _LIFETIME,
    _RELOAD_FAILED,
)

_NODE_TABLE = tuple(row for row in TABLE if "node" in row.labels)
# Kubernetes scrape configurations attach their own `node` and `namespace` labels.
_SIDECAR_LABELS = {"node": "pool", "namespace": "tenant"}
_TRANSFER_SECONDS = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 10, 30)

# A separate prefix keeps sums correct when Prometheus scrapes both the routers and the sidecars.
SIDECAR_PREFIX = "kvferry_sidecar_"
SIDECAR_TABLE: tuple[Metric, ...] = (
    Metric("build_info", Kind.GAUGE, ("version",), "Always 1."),
    Metric("state", Kind.GAUGE, ("state",), "1 for the current state: starting (no engine is attached), ready or draining."),
    Metric(
        "transfers",
        Kind.COUNTER,
        ("traffic", "path", "outcome"),
        "Finished outgoing transfers, by outcome: complete or an error reason. A hand-off has one per KV head shard.",
    ),
    Metric("transfers_in_flight", Kind.GAUGE, (), "Outgoing transfers in flight."),
    Metric("transfer_bytes", Kind.COUNTER, ("traffic", "path"), "KV bytes sent, by traffic class: handoff, store or background."),
    Metric(
        "transfer_seconds",
        Kind.HISTOGRAM,
        ("traffic", "path"),
        "Time during which a complete transfer had data in flight.",
        _TRANSFER_SECONDS,
    ),
    Metric(
        "handoff_tail_seconds", Kind.HISTOGRAM, ("path",), "Time from a hand-off's last layer to its last ACK.", _TRANSFER_SECONDS
    ),
    Metric(
        "path_fallbacks",
        Kind.COUNTER,
        ("path",),
        "Outgoing transfers on a fallback or degraded path. The log gives the cause as slowed_by.",
    ),
    Metric("receives", Kind.COUNTER, ("outcome",), "Incoming grants, one per credit, by outcome: complete or an error reason."),
    Metric("pool_bytes", Kind.GAUGE, ("pool",), "Size of a block pool's arena."),
    Metric("pool_capacity_blocks", Kind.GAUGE, ("pool",), "Blocks in a block pool. 0 until an engine has attached."),
    Metric("disk_capacity_blocks", Kind.GAUGE, ("pool",), "Blocks that fit in a store pool's disk tier. 0 without one."),
    Metric("oldest_hold_seconds", Kind.GAUGE, ("pool",), "Age of the oldest hold in a block pool, or on its engine's blocks."),
    Metric(
        "prefetches",
        Kind.COUNTER,
        ("pool", "outcome"),
        "Prefetches for queued requests, by outcome: restored, cached (already in memory), missed, skipped or aborted.",
    ),
    Metric(
        "retained_blocks", Kind.GAUGE, ("pool",), "Cached blocks in memory that a request's retention protects from eviction."
    ),
    Metric(
        "predicted_hit_ratio",
        Kind.GAUGE,
        ("pool", "size_factor"),
        "Fraction of recently requested blocks that a store of 0.25, 0.5, 1, 2 or 4 times the size would have had in memory.",
    ),
    Metric("rdma_events", Kind.COUNTER, ("port", "event"), "Hardware counters of the RDMA ports in use, for all their users."),
    Metric("carrier_changes", Kind.COUNTER, ("interface",), "Times that a data interface lost or regained its carrier."),
    Metric(
        "tcp_events",
        Kind.COUNTER,
        ("peer", "event"),
        "Counters of outgoing TCP data connections: sent_packets, queued_packets, retransmits, ack_timeouts and ecn_marked.",
    ),
    Metric("tcp_rtt_seconds", Kind.GAUGE, ("peer",), "Highest smoothed round-trip time of the TCP data connections to a peer."),
    Metric("tcp_busy_seconds", Kind.COUNTER, ("peer",), "Time with unacknowledged data, summed over the connections to a peer."),
    Metric("tcp_receiver_limited_seconds", Kind.COUNTER, ("peer",), "Busy time during which the peer's receive window was full."),
    Metric("max_send_bytes_per_second", Kind.GAUGE, (), "The value of --max-send-rate. 0 without a cap."),
    Metric("send_throttled_seconds", Kind.COUNTER, (), "Time during which --max-send-rate delayed at least one transfer."),
    _EXPIRY,
    _LIFETIME,
    _RELOAD_FAILED,
    *(replace(row, labels=tuple(_SIDECAR_LABELS.get(label, label) for label in row.labels)) for row in _NODE_TABLE),
)


def _get_certificate_expiry() -> float:
    credentials = get_credentials()
    return math.inf if credentials is None else credentials.get().expires_at


def _get_certificate_lifetime() -> float:
    if (credentials := get_credentials()) is None:
        return 0.0
    bundle = credentials.get()
    return bundle.expires_at - bundle.valid_from


class Metrics:
    """A Prometheus registry with one collector per entry of ``table``, looked up by name: ``metrics.counter("requests")``."""

    def __init__(self, table: Iterable[Metric] = TABLE, prefix: str = "kvferry_") -> None:
        self.registry = CollectorRegistry()
        self._counters: dict[str, Counter] = {}
        self._gauges: dict[str, Gauge] = {}
        self._histograms: dict[str, Histogram] = {}
        for row in table:
            name = prefix + row.name
            match row.kind:
                case Kind.COUNTER:
                    self._counters[row.name] = Counter(name, row.help, row.labels, registry=self.registry)
                case Kind.GAUGE:
                    self._gauges[row.name] = Gauge(name, row.help, row.labels, registry=self.registry)
                case Kind.HISTOGRAM:
                    self._histograms[row.name] = Histogram(
                        name, row.help, row.labels, buckets=row.buckets, registry=self.registry
                    )
        self.gauge(_EXPIRY.name).set_function(_get_certificate_expiry)
        if _LIFETIME.name in self._gauges:
            self.gauge(_LIFETIME.name).set_function(_get_certificate_lifetime)
        self._reloaded_files: list[Reloading[Any] | CredentialSource] = []
        if credentials := get_credentials():
            self.watch_reloads("mtls", credentials)

    def watch_reloads(self, label: str, file: Reloading[Any] | CredentialSource) -> None:
        """Export whether ``file`` fails to reload. Each scrape checks it, so that an idle process notices too."""
        self._reloaded_files.append(file)
        self.gauge(_RELOAD_FAILED.name).labels(label).set_function(lambda: bool(file.describe_failure()))

    def list_reload_failures(self) -> list[str]:
        """Describe the watched files that fail to reload."""
        return [failure for file in self._reloaded_files if (failure := file.describe_failure())]

    def counter(self, name: str) -> Counter:
        return self._counters[name]

    def gauge(self, name: str) -> Gauge:
        return self._gauges[name]

    def histogram(self, name: str) -> Histogram:
        return self._histograms[name]

    def set_node_statuses(self, statuses: Iterable[NodeStatus]) -> None:
        """Replace the per-node metrics with the totals that the nodes reported."""
        for row in _NODE_TABLE:
            (self.gauge(row.name) if row.kind is Kind.GAUGE else self.counter(row.name)).clear()
        for status in statuses:
            for name, labels, value in list_samples(status):
                (self._gauges.get(name) or self._counters[name]).labels(*labels).inc(value)
