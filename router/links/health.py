"""The health factors that link monitoring gives the scheduler. Pure. Names are sidecars' node names."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class LinkHealth:
    """The fraction of their usual bandwidth, in (0, 1], that degraded senders, receivers and (sender, receiver) paths have left.

    A factor is a cost and never an exclusion, so the last usable pair stays in service.
    """

    senders: Mapping[str, float] = field(default_factory=dict)
    receivers: Mapping[str, float] = field(default_factory=dict)
    paths: Mapping[tuple[str, str], float] = field(default_factory=dict)

    def get_factor(self, sender: str, receiver: str) -> float:
        return min(self.senders.get(sender, 1.0), self.receivers.get(receiver, 1.0), self.paths.get((sender, receiver), 1.0))
