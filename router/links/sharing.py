"""Shares link incidents. Each router finds them in the same probes, but one that has just started has no baselines."""

from __future__ import annotations

from dataclasses import replace

from kvferry.router.links.incidents import Incident, Incidents
from kvferry.router.shared.state import DAY, SharedState

_OPEN_SECONDS = 60.0  # How long an incident outlives its router, so that a successor can find it again.
_REPEAT_SECONDS = 5.0
_MAX_INCIDENTS = 2048


class IncidentSharing:
    """Publishes this router's ``incidents``, and fills in the other routers'."""

    def __init__(self, shared: SharedState, incidents: Incidents) -> None:
        self._shared = shared
        self._incidents = incidents
        self._topic = shared.add_topic("incidents", Incident, 7 * DAY, _MAX_INCIDENTS)
        self._received: dict[str, Incident] = {}
        shared.publishers.append(self._repeat_open)
        shared.subscribers.append(self._apply)

    def publish(self, incident: Incident) -> None:
        seconds = None if incident.resolution else _OPEN_SECONDS
        self._topic.put(self._format_key(incident), _shift(incident, self._shared.to_fleet_time(0)), seconds=seconds)

    def _format_key(self, incident: Incident) -> str:
        return f"{self._shared.router_id}/{incident.id}/{incident.opened_at}"

    def _repeat_open(self) -> None:
        for incident in self._incidents.open.values():
            if self._topic.get_seconds_left(self._format_key(incident)) < _OPEN_SECONDS - _REPEAT_SECONDS:
                self.publish(incident)

    def _apply(self) -> None:
        received = {key: each for key, each in self._topic.read().items() if not key.startswith(self._shared.router_id)}
        if received != self._received:
            self._received = received
            self._incidents.foreign = [_shift(each, -self._shared.to_fleet_time(0)) for each in received.values()]


def _shift(incident: Incident, seconds: float) -> Incident:
    closed_at = None if incident.closed_at is None else incident.closed_at + seconds
    return replace(incident, opened_at=incident.opened_at + seconds, closed_at=closed_at)
