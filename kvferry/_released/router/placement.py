"""Methods of release 0.7 that placement no longer calls."""

from __future__ import annotations

from kvferry.router.estimates.engines import Backlog
from kvferry.router.fleet.instances import Instance
from kvferry.router.scheduling.network import Network


def is_being_measured(self: Network, sender: Instance, receiver: Instance, now: float) -> bool:
    """Return whether a path has an open transfer on a link of whose kind none has been measured lately."""
    route = self._find_route(sender, receiver, is_fetch=False)
    return any(link.open and now > link.typical.expires_at for link in route)


def has_prefill_since(self: Backlog, since: float) -> bool:
    """Return whether a prefill that an instance may still have was sent there at this time or later."""
    queue = self.prefills
    return queue._arrivals.last_at >= since and (queue.num_prefills > 0 or queue.busy_until > since)
