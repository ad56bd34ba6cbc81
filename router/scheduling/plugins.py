"""Creates the configured placement policy, and shields requests from a faulty plug-in."""

from __future__ import annotations

import logging
import math
from importlib.metadata import entry_points

from kvferry.config import Placement
from kvferry.errors import ConfigError
from kvferry.router.estimates.fits import NUM_SETTLING_SAMPLES
from kvferry.router.scheduling.least_cost import LeastCost
from kvferry.router.scheduling.least_load import LeastLoad
from kvferry.router.scheduling.policy import Candidates, Choice, Demand, Flight, Forecast, PlacementPolicy, Progress, Rng

log = logging.getLogger(__name__)

_GROUP = "kvferry.placement"
_LOG_INTERVAL_SECONDS = 60.0


def create_policy(placement: Placement, plugin: str = "", tpot_objective: float = 0.0) -> PlacementPolicy:
    """Return the built-in policy, or the named plug-in backed by it. Raises ConfigError if the plug-in cannot be loaded."""
    builtin = _create_builtin(placement, tpot_objective)
    if not plugin:
        return builtin
    installed = entry_points(group=_GROUP)
    if plugin not in installed.names:
        why = f"the entry point group {_GROUP} has {', '.join(sorted(installed.names)) or 'no entries'}"
        raise ConfigError(f"placement plug-in {plugin!r} is not installed", why=why, hint="Install it next to the router.")
    try:
        return GuardedPolicy(plugin, installed[plugin].load()(), builtin)
    except Exception as error:
        hint = "Its entry point must be callable without arguments, and return an object with a choose method."
        raise ConfigError(f"cannot load placement plug-in {plugin!r}", why=repr(error), hint=hint) from error


def _create_builtin(placement: Placement, tpot_objective: float) -> PlacementPolicy:
    if placement is Placement.AUTO:
        return LeastCost(tpot_objective, prefills_on_decodes=tpot_objective > 0, num_warmup_requests=NUM_SETTLING_SAMPLES)
    return LeastCost(tpot_objective, has_duties=False) if placement is Placement.JOINT else LeastLoad()


class GuardedPolicy(PlacementPolicy):
    """Uses ``fallback`` whenever the plug-in declines, raises or makes an invalid choice."""

    def __init__(self, name: str, plugin: PlacementPolicy, fallback: PlacementPolicy) -> None:
        self._name = name
        self._fallback = fallback
        self._choose = plugin.choose
        self._observe = getattr(plugin, "observe", fallback.observe)
        self._num_errors = 0
        self._logged_at = -math.inf

    def choose(self, demand: Demand, candidates: Candidates, forecast: Forecast, now: float, rng: Rng) -> Choice | None:
        try:
            if (choice := self._choose(demand, candidates, forecast, now, rng)) is not None:
                return self._validate(choice, candidates)
        except Exception as error:  # noqa: BLE001
            self._log(error, now)
        return self._fallback.choose(demand, candidates, forecast, now, rng)

    def observe(self, progress: Progress, flight: Flight, now: float) -> None:
        try:
            self._observe(progress, flight, now)
        except Exception as error:  # noqa: BLE001
            self._log(error, now)

    def _validate(self, choice: object, candidates: Candidates) -> Choice:
        if not isinstance(choice, Choice):
            raise TypeError(f"choose returned {type(choice).__name__} instead of a Choice")
        prefill = choice.prefill
        decode = choice.decode
        is_listed = decode in candidates.decodes and (
            prefill in candidates.prefills or (prefill is decode and candidates.allows_local)
        )
        if not (is_listed and candidates.allows(prefill, decode)):
            raise ValueError("the candidates do not allow the chosen instances")
        if choice.cost is not None and not math.isfinite(choice.cost):
            raise ValueError("the cost is not finite")
        return Choice(prefill, decode, bool(choice.fetch), choice.cost, reason=f"Plug-in {self._name} made this choice.")

    def _log(self, error: Exception, now: float) -> None:
        self._num_errors += 1
        if now - self._logged_at >= _LOG_INTERVAL_SECONDS:
            self._logged_at = now
            log.error("placement plug-in %s failed (%d errors so far)", self._name, self._num_errors, exc_info=error)
