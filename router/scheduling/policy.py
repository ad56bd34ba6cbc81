"""The interface of placement policies, both built-in ones and plug-ins. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from kvferry.router.fleet.records import Record
from kvferry.router.scheduling.candidates import Candidates
from kvferry.router.scheduling.demand import MIN_HIT_RATIO, Demand, Failures
from kvferry.router.scheduling.flight import Flight, Progress
from kvferry.router.scheduling.forecast import Forecast, Prediction

__all__ = [
    "MIN_HIT_RATIO",
    "Candidates",
    "Choice",
    "Demand",
    "Failures",
    "Flight",
    "Forecast",
    "PlacementPolicy",
    "Progress",
    "Rng",
]


class Rng(Protocol):
    def random(self) -> float:
        """Return a uniform sample from [0, 1)."""


@dataclass(frozen=True, slots=True)
class Choice:
    """A policy's decision. The same instance on both sides means a local prefill.

    Attributes:
        fetch: Whether the prefill may read a prefix from another instance's store instead of recomputing it.
        cost: Ranks the choices from different compatibility classes. The default is the pair's requests in flight.
        runners_up: The next best options, for the dashboard.
        reason: A sentence for the dashboard, unless requests in flight and hit ratios explain the choice.
        prediction: The forecast for this choice, if the policy has made it. That of a plug-in is ignored.
    """

    prefill: Record
    decode: Record
    fetch: bool = True
    cost: float | None = None
    runners_up: Sequence[Prediction] = ()
    reason: str = ""
    prediction: Prediction | None = None


class PlacementPolicy(Protocol):
    """Chooses instances for requests. It runs on the router's event loop, so it must not block."""

    def choose(self, demand: Demand, candidates: Candidates, forecast: Forecast, now: float, rng: Rng) -> Choice | None:
        """Return a choice that ``candidates`` allows, or None to leave it to the default policy.

        It is called once per compatibility class, so a choice counts only once it is observed as dispatched.
        """

    def observe(self, progress: Progress, flight: Flight, now: float) -> None:
        """Take note of a request's progress. Optional."""
        return
