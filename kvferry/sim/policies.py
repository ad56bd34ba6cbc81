"""Creates the policies that a simulation can run, by name."""

from __future__ import annotations

from collections.abc import Callable

from kvferry.router.scheduling.joint import Joint
from kvferry.router.scheduling.least_load import LeastLoad
from kvferry.router.scheduling.policy import PlacementPolicy
from kvferry.sim.baselines import Dynamo, LlmD, Mooncake, RoundRobin, Sglang
from kvferry.sim.model.spec import EngineSpec
from kvferry.sim.results import Objectives

__all__ = ["BUILT_IN", "REIMPLEMENTED", "create_policy"]

REIMPLEMENTED: dict[str, Callable[[EngineSpec], PlacementPolicy]] = {
    "sglang": lambda _: Sglang(),
    "dynamo": lambda _: Dynamo(),
    "dynamo-topology": lambda _: Dynamo(is_topology_aware=True),
    "mooncake": Mooncake,
    "llm-d": LlmD,
}
BUILT_IN = ("round-robin", *REIMPLEMENTED, "load", "prefix", "joint")


def create_policy(name: str, engine: EngineSpec, objectives: Objectives) -> PlacementPolicy:
    """Return a policy without history. Only reimplementations that rely on an offline profile receive ``engine``."""
    if name in REIMPLEMENTED:
        return REIMPLEMENTED[name](engine)
    return RoundRobin() if name == "round-robin" else Joint(objectives.tpot) if name == "joint" else LeastLoad()
