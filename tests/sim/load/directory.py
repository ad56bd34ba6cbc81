"""The directory of the rollout simulation, without its outages."""

from __future__ import annotations

from tests.sim.rollout import directory

Connection = directory.Connection
_ENTRY_SECONDS = 3.0  # How long it lists a sidecar that has died.


class Server(directory.Server):
    def list_nodes(self, connection):
        now = self.world.now()
        return tuple(each.node for each in self.world.instances.values() if now < each.pod.end + _ENTRY_SECONDS)
