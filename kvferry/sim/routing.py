"""The settings of the simulated routers."""

from __future__ import annotations

from dataclasses import dataclass

from kvferry.sim.config import Admission, Dispatch
from kvferry.sim.policies import AUTO_REMOTE
from kvferry.sim.results import Objectives


@dataclass(frozen=True, slots=True)
class Routing:
    """The settings of the simulated routers. Each request reaches one of them at random.

    Attributes:
        policy: A placement policy, or ``least-requests`` for plain balancers in place of the routers.
        has_objective: They are given the TPOT objective. Otherwise it only judges their results.
        has_moves: The engines can move running streams.
        has_recalls: The routers take requests back from an engine's queue for an idle instance.
        has_canaries: The engines accept the request with which a router warms up one that joins.
    """

    policy: str
    objectives: Objectives
    dispatch: Dispatch = Dispatch.VLLM
    admission: Admission = Admission.OFF
    has_kv_events: bool = True
    seed: int = 0
    num_routers: int = 1
    has_objective: bool = True
    has_moves: bool = True
    has_recalls: bool = True
    has_canaries: bool = True

    @property
    def tpot_objective(self) -> float:
        return self.objectives.tpot if self.has_objective and self.policy != AUTO_REMOTE else 0.0
