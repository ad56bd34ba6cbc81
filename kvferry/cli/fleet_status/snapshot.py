"""What a router reports about its fleet at one moment. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum

from kvferry.proto import admin_pb2 as pb


class Health(Enum):
    HEALTHY = "Healthy"
    DEGRADED = "Degraded"
    FAILING = "Failing"
    NOT_SERVING = "Not serving"


@dataclass(frozen=True, slots=True)
class Snapshot:
    cluster: pb.GetClusterResponse
    instances: Sequence[pb.Instance]
    traffic: pb.GetTimeSeriesResponse

    @property
    def health(self) -> Health:
        """What clients get, by the rule of the dashboard's ``assessHealth``."""
        cluster = self.cluster
        # Earlier routers do not report `serving`. A router that only observes KV stores is whole without serving.
        if not (cluster.serving or cluster.ready or cluster.whole):
            return Health.NOT_SERVING
        felt = [warning for warning in cluster.warnings if warning.affects_clients]
        if any(warning.severity == "error" for warning in felt):
            return Health.FAILING
        is_whole = cluster.whole and all(instance.state == "ready" for instance in self.instances)
        return Health.HEALTHY if is_whole and not felt else Health.DEGRADED
