"""The models of ``--scale-to-zero``, which an autoscaler starts when requests wait for them. Pure."""

from __future__ import annotations

from kvferry.router.fleet.registry import Registry
from kvferry.router.scheduling.demand import Demand

MAX_START_SECONDS = 1800.0
"""How long a request without a deadline waits for the first instance. The chart allows an engine as long to start."""

_DECODE = 1


class OnDemand:
    """Tells a model that lacks instances on purpose from one that has lost them.

    Attributes:
        names: The base models. Their aliases and adapters are covered too.
    """

    def __init__(self, registry: Registry) -> None:
        self.names: frozenset[str] = frozenset()
        self._registry = registry
        self._abandoned: dict[str, tuple[Demand, float]] = {}  # By base model, what a request has last waited for, and when.

    def find_base(self, model: str) -> str | None:
        """Return the base model of a name, or None if that may not scale to zero."""
        known = self._registry.known_models.get(model) if self.names else None
        if known is None or known.is_unloaded:
            return None
        return known.base if known.base in self.names or model in self.names else None

    def is_at_zero(self, model: str) -> bool:
        """Return whether a model may scale to zero, and has no ready decode instance."""
        base = self.find_base(model)
        if base is None:
            return False
        engine = self._registry.known_models[model].engine
        return not self._registry.list_ready(base, engine, _DECODE)

    def awaits_instance(self, demand: Demand) -> bool:
        """Return whether a request must wait until an autoscaler has started its model."""
        base = self.find_base(demand.model)
        if base is None or demand.only:
            return False
        if demand.needs_handoff:  # Either role may be the last to start.
            return not any(self._registry.find_ready(base, demand.engine))
        return not self._registry.list_ready(base, demand.engine, _DECODE)

    def note_wait_end(self, demand: Demand, now: float) -> None:
        """Note that a request has stopped waiting, which may be before its instance has started."""
        base = self.find_base(demand.model)
        if base is not None and self.awaits_instance(demand):
            self._abandoned[base] = Demand(base, engine=demand.engine, needs_handoff=demand.needs_handoff), now

    def is_wanted(self, base: str, now: float) -> bool:
        """Return whether a model should go on starting, although its requests may have left.

        Clients often give up sooner than an instance starts, or than Prometheus scrapes. If the demand ended with them, an
        autoscaler would remove the starting pod, and no later request would find one either.
        """
        if base not in self._abandoned:
            return False
        demand, left_at = self._abandoned[base]
        if now - left_at < MAX_START_SECONDS and self.awaits_instance(demand):
            return True
        del self._abandoned[base]
        return False

    def list_at_zero(self) -> list[str]:
        """Return the names, including aliases and adapters, for which :meth:`is_at_zero` is true."""
        if not self.names:
            return []
        return sorted(filter(self.is_at_zero, self._registry.known_models))
