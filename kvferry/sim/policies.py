"""Creates the policies that a simulation can run, by name."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from kvferry.common.values import parse_choice
from kvferry.config import Placement
from kvferry.errors import ConfigError
from kvferry.router.scheduling import plugins
from kvferry.router.scheduling.policy import PlacementPolicy
from kvferry.sim.balancer import LEAST_REQUESTS
from kvferry.sim.baselines import ConditionalDynamo, ConditionalLlmD, Dynamo, LlmD, Mooncake, RoundRobin, Sglang
from kvferry.sim.model.timing import EngineSpec
from kvferry.sim.results import Objectives

REIMPLEMENTED: dict[str, Callable[[EngineSpec], PlacementPolicy]] = {
    "sglang": lambda _: Sglang(),
    "dynamo": lambda _: Dynamo(),
    "dynamo-topology": lambda _: Dynamo(is_topology_aware=True),
    "dynamo-isl": lambda _: ConditionalDynamo(),
    "dynamo-load": lambda _: ConditionalDynamo(prefill_busy_tokens=16384),
    "mooncake": Mooncake,
    "llm-d": LlmD,
    "llm-d-decider": ConditionalLlmD,
}
JOINT_REMOTE = "joint-remote"
"""``joint`` without local prefill, which shows how much of its gain comes from the decode pool's spare compute."""
AUTO_REMOTE = "auto-remote"
"""``auto`` on a router without ``--tpot-objective``, which always hands off."""

_PLACEMENTS = {
    "load": Placement.LOAD,
    "prefix": Placement.PREFIX,
    JOINT_REMOTE: Placement.JOINT,
    "joint": Placement.JOINT,
    AUTO_REMOTE: Placement.AUTO,
    "auto": Placement.AUTO,
}
BUILT_IN = ("round-robin", *REIMPLEMENTED, *_PLACEMENTS)


def resolve_policy(name: str) -> str:
    """Return the name of a built-in policy or an installed plug-in in its usual spelling. Raises ConfigError."""
    with suppress(ValueError):
        return parse_choice(name, (*BUILT_IN, LEAST_REQUESTS))
    try:
        plugins.create_policy(Placement.JOINT, name)
    except ConfigError as error:
        raise ConfigError(error.what, why=error.why, hint=f"The built-in policies are {', '.join(BUILT_IN)}.") from error
    return name


def create_policy(name: str, engine: EngineSpec, objectives: Objectives) -> PlacementPolicy:
    """Return a policy without history. Only reimplementations that rely on an offline profile receive ``engine``."""
    if name in REIMPLEMENTED:
        return REIMPLEMENTED[name](engine)
    if name == "round-robin":
        return RoundRobin()
    tpot = 0.0 if name == AUTO_REMOTE else objectives.tpot
    return plugins.create_policy(_PLACEMENTS.get(name, Placement.JOINT), "" if name in _PLACEMENTS else name, tpot)
