"""Connects link monitoring to a router: its scheduler, log, events, warnings and metrics."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable

from kvferry.clock import Clock
from kvferry.common.logs import shown
from kvferry.common.metrics import Metrics
from kvferry.config import RouterConfig
from kvferry.proto.codec.channels import Channels
from kvferry.router.admin.events import EventLog
from kvferry.router.fleet.registry import Registry
from kvferry.router.links.health import LinkHealth
from kvferry.router.links.incidents import Incident
from kvferry.router.links.monitor import LinkMonitor
from kvferry.router.links.sharing import IncidentSharing
from kvferry.router.links.tracker import LinkTracker
from kvferry.router.shared.state import SharedState

log = logging.getLogger(__name__)


def create_link_monitor(
    config: RouterConfig,
    events: EventLog,
    *,
    channels: Channels,
    clock: Clock,
    metrics: Metrics,
    registry: Registry,
    set_link_health: Callable[[LinkHealth], None],
    shared: SharedState,
) -> LinkMonitor:
    def publish(incident: Incident) -> None:
        message = f"{incident.summary} ({incident.resolution})" if incident.resolution else incident.summary
        end = incident.culprit.sender or incident.culprit.receiver
        severity = "info" if incident.resolution else "warning"
        events.add("link", severity, end.sidecar if end else "", message, subject=str(incident.culprit), state=severity)
        sharing.publish(incident)
        if incident.resolution:
            log.info("link incident closed: %s", shown(id=incident.id, summary=message))
        else:
            log.warning("link incident: %s", shown(id=incident.id, summary=message, evidence=" | ".join(incident.evidence)))
            metrics.counter("link_incidents").labels(incident.culprit.scope.value, incident.cause).inc()

    tracker = LinkTracker(config.link_probe_interval, steers=config.link_steering)
    sharing = IncidentSharing(shared, tracker.incidents)
    monitor = LinkMonitor(tracker, registry.nodes, channels, clock)
    monitor.on_incident = publish
    monitor.on_health = set_link_health
    return monitor


def export_link_metrics(tracker: LinkTracker, metrics: Metrics) -> None:
    """Set the gauges for a scrape. Only open incidents have series of their own, which bounds the cardinality."""
    states = Counter("degraded" if link.is_degraded else "suspect" for link in tracker.matrix.unsettled)
    states["healthy"] = tracker.matrix.num_links.total() - states.total()
    for state in ("healthy", "suspect", "degraded"):
        metrics.gauge("links").labels(state).set(states[state])
    metrics.gauge("rails_avoided").set(sum(map(len, tracker.avoided_rails.values())))
    (ratios := metrics.gauge("link_incident_bandwidth_ratio")).clear()
    for incident in tracker.incidents.list_open():
        scope, path, sender, receiver = incident.culprit
        names = (each.sidecar if each else "" for each in (sender, receiver))
        end = sender or receiver
        ratios.labels(scope.value, *names, path, end.rail if end else "", incident.cause).set(incident.factor)
