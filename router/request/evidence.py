"""Reports requests' failures, timeouts and successes to the router's registry of instances, which suspends unhealthy ones.

:mod:`kvferry.router.fleet.blame` decides whose fault an error is.
"""

from __future__ import annotations

import logging

from kvferry.clock import Clock
from kvferry.common.logs import shown
from kvferry.errors import KvferryError, Stage
from kvferry.router.fleet.blame import Scope, find_scope
from kvferry.router.fleet.instances import Pair
from kvferry.router.fleet.registry import Registry
from kvferry.router.scheduling.demand import Demand, has_prompt

log = logging.getLogger(__name__)


class Evidence:
    """Stops or resumes routing to instances and prefill/decode pairs, according to the outcomes of their requests."""

    def __init__(self, registry: Registry, clock: Clock) -> None:
        self._registry = registry
        self._ledger = registry.ledger
        self._clock = clock

    def report_failure(self, pair: Pair, error: KvferryError, model: str = "") -> None:
        """Stop routing to the instance, pair or model that caused this error.

        An error that names neither instance counts against the pair.
        """
        scope = find_scope(error)
        peer = error.where.peer
        now = self._clock.now()
        if scope is Scope.MODEL:
            if peer not in pair.key and self._ledger.note_mismatch(pair.key, model, now):
                log.warning("pair is suspended for one model: %s", shown(pair=pair, model=model, error=error))
        elif scope in (Scope.PAIR, Scope.INSTANCE):
            if peer is not None and peer in pair.key:
                log.warning("node is suspect: %s", shown(node=peer, error=error))
                self._registry.instance_failed(peer, now)
            else:
                log.warning("pair is suspect: %s", shown(pair=pair, error=error))
                self._registry.pair_failed(pair, error, now)

    def report_success(self, pair: Pair, demand: Demand) -> None:
        """Clear the recorded failures of a prefill/decode pair that has produced output.

        A request that only tokenizes does not count, because the API server can answer it while the engine hangs.
        """
        if has_prompt(demand):
            self._ledger.note_success((*pair.key, pair.key), demand.model)
            for name in pair.key:
                self._registry.instance_succeeded(name, self._clock.now())

    def report_outlier(self, name: str, error: KvferryError, model: str) -> None:
        """Count an error of unknown cause against the instance ``name``, now that the same request has succeeded elsewhere."""
        if self._ledger.note_outlier(name, model, self._clock.now()):
            log.warning("node is suspended for one model: %s", shown(node=name, model=model, error=error))

    def report_timeout(self, pair: Pair, demand: Demand, stage: Stage | None, silent_since: float) -> None:
        """Count a timeout against the instances that the request was waiting for."""
        # Side 0 is the prefill instance and side 1 is the decode instance. With ``needs_handoff``, as in SGLang, a prefill
        # timeout counts against both, because the prefill cannot start until the decode instance has allocated KV blocks.
        sides = (1,) if stage is not Stage.PREFILL else (0, 1) if demand.needs_handoff and not pair.is_aggregated else (0,)
        for side in sides:
            name = pair.key[side]
            if self._registry.is_engine_paused(name):
                continue
            peers = (each for each in self._registry.list_ready(demand.model, demand.engine, side) if each != name)
            if self._ledger.note_timeout(name, silent_since, peers, self._clock.now()):
                log.warning("node is suspended, because its requests time out: %s", shown(node=name))
                self._registry.check_soon(name)
