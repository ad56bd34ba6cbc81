"""Decides which of a vLLM instance's weight reports the router may rely on. Pure.

An engine reports only between steps. During a long step, each of its API servers repeats the last report that it received, so
reports can reach a router late and out of order. All times are by the router's clock.
"""

from __future__ import annotations

import math

from kvferry.common.protocol.weight_status import WeightStatus


def compute_report_time(status: WeightStatus, received_at: float) -> float:
    """Return when the engine reported ``status``, or minus infinity if it has yet to report."""
    if status.age_seconds is None:
        return -math.inf
    return received_at - max(status.age_seconds, 0)


class WeightReports:
    """One instance's newest weight report, in ``latest``."""

    def __init__(self) -> None:
        self.latest = WeightStatus()
        self.reported_at = -math.inf
        self._expired_at = -math.inf

    @property
    def pairing_version(self) -> str:
        """The version that the other instance of a pair must have, or "" if any will do."""
        if self.latest.accepts_any_version or self.reported_at < self._expired_at:
            return ""
        return self.latest.version

    def is_update(self, status: WeightStatus, received_at: float) -> bool:
        """Return whether ``status`` shows a successful update since the latest report."""
        has_changed = self.reported_at > -math.inf and status.version not in ("", self.latest.version)
        return has_changed and not status.failure and self._is_newest(status, received_at)

    def add(self, status: WeightStatus, received_at: float) -> None:
        if self._is_newest(status, received_at):
            self.latest = status
            self.reported_at = compute_report_time(status, received_at)

    def note_peer_update(self, previous_version: str, seen_at: float) -> None:
        """Pair with any version until there is a report from after ``seen_at``, when a peer had left ``previous_version``.

        An earlier report cannot show whether this instance has had that update too. If it has not, the connector refuses the
        hand-off. An instance that already differed from that peer stays unpaired.
        """
        if self.latest.version == previous_version:
            self._expired_at = max(self._expired_at, seen_at)

    def _is_newest(self, status: WeightStatus, received_at: float) -> bool:
        return status.age_seconds is not None and compute_report_time(status, received_at) >= self.reported_at
