"""GetLinks and ProbeLinks: a bounded part of the link matrix, and the incidents."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain

from kvferry.common.redact import redact
from kvferry.errors import InvalidRequestError, NotFoundError
from kvferry.proto import admin_pb2 as pb
from kvferry.router.links.incidents import Incident
from kvferry.router.links.matrix import order_ring
from kvferry.router.links.monitor import LinkMonitor
from kvferry.router.links.series import LinkSeries
from kvferry.router.links.tracker import LinkTracker

_DEFAULT_SIDECARS = 16
_MAX_SIDECARS = 64
_DEFAULT_PEERS = 7
_MAX_PEERS = 16


def get_links(monitor: LinkMonitor, request: pb.GetLinksRequest) -> pb.GetLinksResponse:
    names = _select(monitor, request)
    return pb.GetLinksResponse(matrix=_describe(monitor, names, {name: monitor.tracker.sidecars[name].error for name in names}))


async def probe_links(monitor: LinkMonitor, request: pb.ProbeLinksRequest) -> pb.ProbeLinksResponse:
    if request.num_peers > _MAX_PEERS:
        raise InvalidRequestError(f"a sidecar can probe at most {_MAX_PEERS} peers at a time")
    names = _select(monitor, request)
    return pb.ProbeLinksResponse(
        matrix=_describe(monitor, names, await monitor.measure(names, request.num_peers or _DEFAULT_PEERS))
    )


def _select(monitor: LinkMonitor, request: pb.GetLinksRequest | pb.ProbeLinksRequest) -> list[str]:
    """Return the sidecars that a request names, or else a sample around the one that it names or around the incidents."""
    monitor.refresh_nodes()
    tracker = monitor.tracker
    named = list(dict.fromkeys(request.instances))
    if max(request.max_instances, len(named)) > _MAX_SIDECARS:
        raise InvalidRequestError(f"a matrix can have at most {_MAX_SIDECARS} sidecars")
    if unknown := [name for name in named if name not in tracker.sidecars]:
        raise NotFoundError(f"there is no sidecar {unknown[0]!r}", hint="Use the name that its sidecar has as --node.")
    if len(named) > 1:
        return sorted(named)
    blamed = [each.culprit for each in tracker.incidents.list_open()]
    culprits = [end.sidecar for each in blamed for end in (each.sender, each.receiver) if end]
    # Neighbors on the ring probe each other, so a run of them has the fewest empty cells.
    candidates = chain(named or culprits, _list_peers(tracker, named or culprits), order_ring(tracker.sidecars))
    return sorted(
        [name for name in dict.fromkeys(candidates) if name in tracker.sidecars][: request.max_instances or _DEFAULT_SIDECARS]
    )


def _list_peers(tracker: LinkTracker, names: Sequence[str]) -> Iterator[str]:
    for name in names[:_MAX_SIDECARS]:
        yield from (link.receiver.sidecar for link in tracker.matrix.list_from(name))
        yield from (link.sender.sidecar for link in tracker.matrix.list_to(name))


def _describe(monitor: LinkMonitor, names: Sequence[str], errors: Mapping[str, str]) -> pb.LinkMatrix:
    tracker = monitor.tracker
    now = monitor.clock.now()
    links = [link for name in names for link in tracker.matrix.list_from(name) if link.receiver.sidecar in names]
    incidents = chain(reversed(tracker.incidents.list_open()), tracker.incidents.list_closed())
    return pb.LinkMatrix(
        instances=names,
        num_instances=len(tracker.sidecars),
        links=[_describe_link(tracker, link, now) for link in sorted(links, key=lambda each: (each.sender, each.receiver))],
        incidents=[_describe_incident(each, time.time() - now) for each in incidents],
        failures=[pb.InstanceFailure(instance=name, error=redact(error)) for name, error in errors.items() if error],
        probe_interval_seconds=tracker.interval_seconds,
        steering=tracker.steers,
    )


def _describe_link(tracker: LinkTracker, link: LinkSeries, now: float) -> pb.RailLink:
    sender = link.sender
    receiver = link.receiver
    probe = link.last
    rails = sorted({each.sender.rail for each in tracker.matrix.list_from(sender.sidecar) if each.sender.path == sender.path})
    avoided = tracker.avoided_rails.get(sender.sidecar, ())
    # Hosts share the names of their RDMA ports, but not their addresses.
    label = sender.rail if sender.path == "rdma" else f"rail {rails.index(sender.rail)}" if sender.rail else ""
    return pb.RailLink(
        sender=sender.sidecar,
        receiver=receiver.sidecar,
        path=sender.path,
        rail=f"{sender.path} {label}".rstrip(),
        sender_port=sender.rail,
        receiver_port=receiver.rail,
        state=link.state,
        bytes_per_second=probe.bytes_per_second,
        expected_bytes_per_second=link.expected,
        cross_bytes_per_second=probe.cross_bytes_per_second,
        latency_seconds=probe.latency_seconds,
        age_seconds=now - link.probed_at,
        error=redact(probe.error),
        avoided=any(each.rail == sender.rail and each.peer in ("", receiver.sidecar) for each in avoided),
    )


def _describe_incident(incident: Incident, clock_offset: float) -> pb.LinkIncident:
    scope, path, sender, receiver = incident.culprit
    return pb.LinkIncident(
        id=incident.id,
        time=incident.opened_at + clock_offset,
        end_time=0 if incident.closed_at is None else incident.closed_at + clock_offset,
        state=incident.resolution or "open",
        scope=scope.value,
        path=path,
        sender=sender.sidecar if sender else "",
        sender_port=sender.rail if sender else "",
        receiver=receiver.sidecar if receiver else "",
        receiver_port=receiver.rail if receiver else "",
        cause=incident.cause,
        factor=incident.factor,
        summary=incident.summary,
        evidence=map(redact, incident.evidence),
    )
