"""What a router reports about its fleet at one moment. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum

from kvferry.proto import admin_pb2 as pb


class Health(Enum):
    HEALTHY = "Healthy"
    OBSERVING = "Only observing"
    DEGRADED = "Degraded"
    FAILING = "Failing"
    NOT_SERVING = "Not serving"

    @property
    def is_good(self) -> bool:
        """Whether nothing is known to be wrong. A router may be meant only to observe, while another one has the traffic."""
        return self in (Health.HEALTHY, Health.OBSERVING)


@dataclass(frozen=True, slots=True)
class Snapshot:
    cluster: pb.GetClusterResponse
    instances: Sequence[pb.Instance]
    traffic: pb.GetTimeSeriesResponse
    savings: pb.GetSavingsResponse = field(default_factory=pb.GetSavingsResponse)

    @property
    def health(self) -> Health:
        """What clients get, by the rule of the dashboard's ``assessHealth``."""
        cluster = self.cluster
        # A router that only observes KV stores is whole without serving.
        is_serving = cluster.serving or cluster.ready
        if not (is_serving or cluster.whole):
            return Health.NOT_SERVING
        felt = [warning for warning in cluster.warnings if warning.affects_clients]
        if any(warning.severity == "error" for warning in felt):
            return Health.FAILING
        is_whole = cluster.whole and all(instance.state == "ready" for instance in self.instances)
        if felt or not is_whole:
            return Health.DEGRADED
        return Health.HEALTHY if is_serving else Health.OBSERVING
