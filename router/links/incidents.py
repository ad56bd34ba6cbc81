"""Groups degraded links into incidents, each with one culprit and its evidence. Pure."""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from statistics import median
from typing import NamedTuple

from kvferry.common.protocol.links import format_rate
from kvferry.router.links.comparison import diagnose
from kvferry.router.links.matrix import LinkMatrix
from kvferry.router.links.polish import MIN_PEERS, End, Scope, attribute
from kvferry.router.links.series import LinkSeries

# How long attribution waits for probes of the adjacent links. It waits twice as long for one that is suspect itself.
_WITNESS_SECONDS = 20.0
_FABRIC_FRACTION = 2 / 3
_MIN_FABRIC_LINKS = 6
_MAX_OPEN = 256
_MAX_CLOSED = 100
_MAX_ATTRIBUTED_LINKS = 64
_MAX_EXAMPLES = 4
_SYMPTOMS = {"unreachable": "failing", "flapping": "flapping", "loss": "losing packets"}


class Culprit(NamedTuple):
    """What an incident blames. An end that is None stands for all peers."""

    scope: Scope
    path: str
    sender: End | None = None
    receiver: End | None = None

    def includes(self, other: Culprit) -> bool:
        return self.path == other.path and self.sender in (None, other.sender) and self.receiver in (None, other.receiver)


@dataclass(slots=True)
class Incident:
    """A period in which one culprit slowed links down.

    Attributes:
        factor: The fraction of the expected bandwidth that is left.
        cause: "congestion", "loss", "flapping", "unreachable" or "unknown".
        resolution: "recovered", "superseded" or "unmonitored" once it is closed.
    """

    id: int
    culprit: Culprit
    opened_at: float
    factor: float = 1.0
    cause: str = "unknown"
    evidence: tuple[str, ...] = ()
    closed_at: float | None = None
    resolution: str = ""

    @property
    def summary(self) -> str:
        scope, path, sender, receiver = self.culprit
        subject = {
            Scope.SENDER: f"Sending from {_name(sender)}",
            Scope.RECEIVER: f"Receiving at {_name(receiver)}",
            Scope.FABRIC: "Most traffic",
        }.get(scope, f"The path {_name(sender)} → {_name(receiver)}")
        symptom = _SYMPTOMS.get(self.cause, f"at {self.factor:.0%} of its bandwidth")
        cause = ", with congestion" if self.cause == "congestion" else ""
        doubt = "; cannot tell which side is at fault" if scope is Scope.UNKNOWN else ""
        return f"{subject} over {path.upper()} {'was' if self.resolution else 'is'} {symptom}{cause}{doubt}"


class Incidents:
    """The open and the recently closed incidents of a matrix. ``foreign`` has those of other routers."""

    def __init__(self, matrix: LinkMatrix) -> None:
        self.open: dict[Culprit, Incident] = {}
        self.closed: deque[Incident] = deque(maxlen=_MAX_CLOSED)
        self.foreign: list[Incident] = []
        self._matrix = matrix
        self._num_opened = 0

    def list_open(self) -> list[Incident]:
        """Return all routers' open incidents, oldest first. Of several with one culprit, the oldest stands for all."""
        foreign = (each for each in self.foreign if not each.resolution)
        found: dict[Culprit, Incident] = {}
        for incident in sorted((*self.open.values(), *foreign), key=lambda each: each.opened_at):
            found.setdefault(incident.culprit, incident)
        return list(found.values())

    def list_closed(self) -> list[Incident]:
        """Return all routers' latest closed incidents, newest first. Of several that overlap, the last stands for all."""
        next_starts = {each.culprit: each.opened_at for each in self.list_open()}
        found = []
        for incident in sorted((*self.closed, *self.foreign), key=lambda each: each.closed_at or 0)[::-1]:
            if incident.closed_at is not None and incident.closed_at <= next_starts.get(incident.culprit, math.inf):
                next_starts[incident.culprit] = incident.opened_at
                found.append(incident)
        return found[:_MAX_CLOSED]

    def is_reported(self, link: LinkSeries, scopes: Sequence[Scope] = tuple(Scope)) -> bool:
        return any(_blame(link, scope) in self.open for scope in scopes)

    def update(self, now: float) -> list[Incident]:
        """Apply the matrix's current state, and return the incidents that have opened or closed."""
        changed = []
        for culprit, incident in list(self.open.items()):
            links, num_links = self._list_links(culprit)
            if 2 * sum(link.is_unsettled for link in links) < num_links or not any(link.is_degraded for link in links):
                changed.append(self._close(culprit, "recovered" if num_links else "unmonitored", now))
            else:
                self._gather_evidence(incident)
        for culprit in dict.fromkeys(self._find_culprits(now)):
            # A finding replaces narrower ones, and a path replaces "cannot tell" about the same link.
            known = (each for each in self.open if each.scope is not Scope.UNKNOWN)
            if culprit in self.open or any(each.includes(culprit) for each in known):
                continue
            changed += [self._close(each, "superseded", now) for each in list(self.open) if culprit.includes(each)]
            if len(self.open) < _MAX_OPEN:
                incident = self._create(culprit, now)
                self.open[culprit] = incident
                self._gather_evidence(incident)
                changed.append(incident)
        return changed

    def _create(self, culprit: Culprit, now: float) -> Incident:
        """Return a new incident, which continues another router's if that has one open."""
        for each in self.foreign:
            if each.culprit == culprit and not each.resolution:
                return Incident(each.id, culprit, each.opened_at)
        self._num_opened = 1 + max([self._num_opened, *(each.id for each in self.foreign)])
        return Incident(self._num_opened, culprit, now)

    def _close(self, culprit: Culprit, resolution: str, now: float) -> Incident:
        incident = self.open.pop(culprit)
        incident.closed_at = now
        incident.resolution = resolution
        self.closed.append(incident)
        return incident

    def _find_culprits(self, now: float) -> Iterator[Culprit]:
        matrix = self._matrix
        slow = [link for link in matrix.unsettled if link.is_still_slow]
        for path, count in Counter(link.sender.path for link in slow).items():
            if count >= _MIN_FABRIC_LINKS and count > _FABRIC_FRACTION * matrix.num_links[path]:
                yield Culprit(Scope.FABRIC, path)
        slow = [link for link in slow if not self.is_reported(link, (Scope.FABRIC, Scope.SENDER, Scope.RECEIVER))]
        slow = sorted(slow, key=self.is_reported)[:_MAX_ATTRIBUTED_LINKS]
        witnesses = dict.fromkeys(slow)
        waiting = set()
        for link in slow:
            for other in matrix.list_adjacent(link):
                if other.is_witness(link.slow_since) and not _is_masked(other, link):
                    witnesses[other] = None
                elif now - link.slow_since < _WITNESS_SECONDS * (1 + other.is_unsettled):
                    waiting.add(link)
        ratios = {(link.sender, link.receiver): link.ratio for link in witnesses}
        for link in slow:
            for other in self._list_agreeing(link):
                ratios.setdefault((other.sender, other.receiver), link.ratio)
        scopes = attribute(ratios)
        for link in slow:
            culprit = _blame(link, scopes[link.sender, link.receiver])
            links, num_links = self._list_links(culprit)
            num_slow = sum(each.is_unsettled and each in witnesses for each in links)
            if culprit.scope in (Scope.SENDER, Scope.RECEIVER) and 2 * num_slow > num_links:
                yield culprit
            elif link.is_persistent and link not in waiting and not self._has_slow_acks(link):
                yield culprit if culprit.scope is Scope.PATH else _blame(link, Scope.UNKNOWN)

    def _list_agreeing(self, slow: LinkSeries) -> Iterator[LinkSeries]:
        """Yield the links that count as slow too, because most links of their port are and they get hardly more.

        Their own probes cannot tell, since a busy port at their other end would also explain their rate.
        """
        for links in (self._matrix.list_row(slow.sender), self._matrix.list_column(slow.receiver)):
            if 2 * sum(link.is_still_slow for link in links) > len(links):
                yield from (link for link in links if link.probed_at >= slow.slow_since and _gets_as_little(link, slow))

    def _has_slow_acks(self, link: LinkSeries) -> bool:
        """Return whether one of the link's ports is slow in the opposite direction, which carries the link's ACKs."""
        return any(
            len(links) >= MIN_PEERS and 2 * sum(each.is_unsettled for each in links) > len(links)
            for links in (self._matrix.list_row(link.receiver), self._matrix.list_column(link.sender))
        )

    def _list_links(self, culprit: Culprit) -> tuple[list[LinkSeries], int]:
        """Return the links that depend on a culprit, and their number. For the fabric, healthy ones are only counted."""
        matrix = self._matrix
        if culprit.sender:
            links = [link for link in matrix.list_row(culprit.sender) if culprit.receiver in (None, link.receiver)]
        elif culprit.receiver:
            links = matrix.list_column(culprit.receiver)
        else:
            return [link for link in matrix.unsettled if link.sender.path == culprit.path], matrix.num_links[culprit.path]
        return links, len(links)

    def _list_opposite(self, culprit: Culprit) -> list[LinkSeries]:
        """Return the unsettled links that use a culprit's ports in the other direction."""
        links, _ = self._list_links(culprit._replace(sender=culprit.receiver, receiver=culprit.sender))
        return [link for link in links if link.is_unsettled]

    def _gather_evidence(self, incident: Incident) -> None:
        links, num_links = self._list_links(incident.culprit)
        slow = [link for link in links if link.is_unsettled]
        if not any(link.is_still_slow for link in slow):  # Keep what was seen during the fault.
            return
        examples = slow[:_MAX_EXAMPLES]
        probes = [link.last_slow for link in examples if link.last_slow]
        diagnoses = [each for each in map(diagnose, probes) if each.evidence]
        causes = [each.cause for each in diagnoses if each.cause]
        diagnosis = max(diagnoses, key=lambda each: causes.count(each.cause) if each.cause else 0, default=None)
        if diagnosis and diagnosis.cause:
            incident.cause = diagnosis.cause.value
        else:
            # A slow port's queue can soon outlast the NIC's retries, so the direction that is probed last sees only failures.
            is_dead = all(link.is_dead for link in (*slow, *self._list_opposite(incident.culprit)))
            incident.cause = "unreachable" if is_dead else "unknown"
        if incident.culprit.sender and incident.culprit.receiver:
            adjacent = self._matrix.list_adjacent(slow[0])
            extent = f"{sum(each.state == 'healthy' for each in adjacent)} of {len(adjacent)} other links of its ends are healthy"
            if incident.culprit.scope is Scope.UNKNOWN:
                extent += f"; attribution needs consistent probes with {MIN_PEERS} peers at each end"
        else:
            extent = f"{len(slow)} of its {num_links} probed links are affected"
        incident.factor = median(link.ratio for link in slow[:_MAX_ATTRIBUTED_LINKS])
        incident.evidence = (extent, *map(_describe, examples), *(diagnosis.evidence if diagnosis else ()))


def _is_masked(other: LinkSeries, slow: LinkSeries) -> bool:
    """Return whether a healthy link gets so little from a busy port that it could have the slow link's fault too."""
    return not other.is_unsettled and _gets_as_little(other, slow)


def _gets_as_little(other: LinkSeries, slow: LinkSeries) -> bool:
    return other.shared_rate is not None and other.shared_rate < 2 * slow.last.bytes_per_second


def _blame(link: LinkSeries, scope: Scope) -> Culprit:
    sender = None if scope in (Scope.RECEIVER, Scope.FABRIC) else link.sender
    return Culprit(scope, link.sender.path, sender, None if scope in (Scope.SENDER, Scope.FABRIC) else link.receiver)


def _name(end: End | None) -> str:
    return "" if end is None else f"{end.sidecar} ({end.rail})" if end.rail else end.sidecar


def _describe(link: LinkSeries) -> str:
    probe = link.last_slow or link.last
    result = probe.error or (
        f"{format_rate(probe.bytes_per_second)} beside {format_rate(probe.cross_bytes_per_second)} of other traffic; "
        f"{'its baseline' if link.has_baseline else 'the fleet median'} is {format_rate(link.expected)}"
    )
    if link.shared_rate is not None and link.is_still_slow:
        result += f"; on the busy port, its transfers and probes reach at most {format_rate(link.shared_rate)}"
    return f"{_name(link.sender)} → {_name(link.receiver)}: {result}"
