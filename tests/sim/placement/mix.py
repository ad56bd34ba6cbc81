"""Decides which kind of scenario a seed draws."""

from __future__ import annotations

from collections.abc import Collection
from random import Random
from typing import NamedTuple

from kvferry.sim.config import Dispatch
from tests.sim.placement.draw import add_plain_servers, draw_scenario
from tests.sim.placement.roles import add_fixed_roles
from tests.sim.placement.scenario import Scenario
from tests.sim.placement.working_sets import draw_working_set


class Mix(NamedTuple):
    """The shares of the seeds with a working set and with plain SGLang servers, and that of the others with fixed roles."""

    working_sets: float = 0.25
    plain: float = 0.2
    fixed_roles: float = 0.25

    def draw(self, seed: int, without: Collection[str] = ()) -> Scenario:
        is_working_set = Random(f"is working set {seed}").random() < self.working_sets
        scenario = draw_working_set(seed) if is_working_set else draw_scenario(seed, without)
        scenario = add_plain_servers(scenario, self.plain)
        if is_working_set or scenario.dispatch is Dispatch.SGLANG:
            return scenario
        return add_fixed_roles(scenario, self.fixed_roles)
