"""Turns open incidents into routing costs and rails to avoid. Pure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from statistics import fmean

from kvferry.common.protocol.links import MAX_ORDERS, AvoidedRail
from kvferry.router.links.health import LinkHealth
from kvferry.router.links.incidents import Incident
from kvferry.router.links.matrix import LinkMatrix
from kvferry.router.links.polish import End


def compute_health(matrix: LinkMatrix, incidents: Iterable[Incident]) -> LinkHealth:
    """Average each culprit's factor with those of its parallel rails. An incident of the whole fabric steers nothing."""
    senders: dict[str, dict[End, float]] = defaultdict(dict)
    receivers: dict[str, dict[End, float]] = defaultdict(dict)
    paths: dict[tuple[str, str], dict[End, float]] = defaultdict(dict)
    for incident in incidents:
        _, _, sender, receiver = incident.culprit
        if sender and receiver:
            paths[sender.sidecar, receiver.sidecar][sender] = incident.factor
        elif (port := sender or receiver) and incident.cause in ("flapping", "loss"):  # The other direction loses its ACKs.
            for factors in (senders[port.sidecar], receivers[port.sidecar]):
                factors[port] = min(incident.factor, factors.get(port, 1.0))
        elif sender:
            senders[sender.sidecar][sender] = incident.factor
        elif receiver:
            receivers[receiver.sidecar][receiver] = incident.factor
    return LinkHealth(
        {name: _average(slow, _list_rails(matrix, name)) for name, slow in senders.items()},
        {name: _average(slow, {link.receiver for link in matrix.list_to(name)}) for name, slow in receivers.items()},
        {ends: _average(slow, _list_rails(matrix, ends[0])) for ends, slow in paths.items()},
    )


def choose_avoided_rails(matrix: LinkMatrix, incidents: Iterable[Incident]) -> dict[str, tuple[AvoidedRail, ...]]:
    """Return the rails that each sender should avoid, provided that it has a healthy one to the same peers."""
    avoided: dict[str, set[AvoidedRail]] = defaultdict(set)
    for _, path, sender, receiver in (each.culprit for each in incidents):
        # A receiver's port is avoided through the senders' rails that lead to it.
        ends = [sender] if sender else [link.sender for link in matrix.list_column(receiver)] if receiver else []
        peer = receiver.sidecar if receiver else ""
        for end in ends:
            parallel = (link for link in matrix.list_from(end.sidecar) if peer in ("", link.receiver.sidecar))
            if any(link.sender.path == path and link.sender != end and not link.is_unsettled for link in parallel):
                avoided[end.sidecar].add(AvoidedRail(end.rail, peer))
    return {name: tuple(sorted(rails)[:MAX_ORDERS]) for name, rails in avoided.items()}


def _list_rails(matrix: LinkMatrix, sidecar: str) -> set[End]:
    return {link.sender for link in matrix.list_from(sidecar)}


def _average(factors: Mapping[End, float], rails: Collection[End]) -> float:
    paths = {end.path for end in factors}
    return fmean(factors.get(end, 1.0) for end in {*rails, *factors} if end.path in paths)
