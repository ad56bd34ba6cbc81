"""Shares the model names that each router still expects or has instances for.

Routers may have different flags, as during a rollout, and one that starts while an instance is down cannot know its model. A
name that only some of them forgot would get 404 from those, and 503 from the others.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from kvferry.router.shared.state import SharedState

_CLAIM_SECONDS = 5.0
_MAX_ROUTERS = 1024


class ModelClaims:
    """Publishes the names that ``list_own`` returns. They expire a few seconds after the router has stopped."""

    def __init__(self, shared: SharedState, list_own: Callable[[], Collection[str]]) -> None:
        self._router_id = shared.router_id
        self._list_own = list_own
        self._topic = shared.add_topic("model-claims", frozenset[str], _CLAIM_SECONDS, _MAX_ROUTERS)
        shared.publishers.append(self._publish)

    def count_others(self, name: str) -> int:
        """Return the number of other routers that claim a name."""
        return sum(name in names for router_id, names in self._topic.read().items() if router_id != self._router_id)

    def _publish(self) -> None:
        names = frozenset(self._list_own())
        is_expiring = self._topic.get_seconds_left(self._router_id) < _CLAIM_SECONDS * 0.75
        if is_expiring or names != self._topic.get(self._router_id):
            self._topic.put(self._router_id, names)
