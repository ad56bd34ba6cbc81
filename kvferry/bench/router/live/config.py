"""Options of ``kvferry sim live``."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial

from kvferry.common.options import option
from kvferry.sim.config import Scenario, SimOptions

_comparison = partial(option, "", group="comparison", metavar="COMMAND")


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class LiveConfig(SimOptions):
    """Replay a workload in real time through real routers and mock engines, and report the simulator's error."""

    vllm_router: str = _comparison("Name or path of a vllm-router executable to compare with.")
    sglang_router: str = _comparison("Name or path of a sglang-router executable to compare with.")
    requests: int = option(1000, "Number of requests per router.", group="workload", positive=True)
    prefill: int = option(8, "Number of prefill instances.", variable="SIM_PREFILL", group="cluster", positive=True)
    decode: int = option(8, "Number of decode instances.", variable="SIM_DECODE", group="cluster", positive=True)
    pool: bool = option(False, "All these instances form one pool of role both.", variable="SIM_POOL", group="cluster")
    rate: float | None = option(None, "Mean requests per second.", group="workload", positive=True, default_text="the scenario's")
    scenario: Scenario = option(Scenario.RACKS, "Scenario of kvferry sim compare.", group="cluster")

    def warnings(self) -> Iterator[str]:
        yield from SimOptions.warnings(self)
        if self.pool:
            yield from self._ignored("with --pool", "vllm_router", "sglang_router")
