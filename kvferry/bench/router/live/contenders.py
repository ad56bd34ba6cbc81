"""The real routers of a live run, and the simulated router that corresponds to each."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from kvferry.bench.router.live.config import LiveConfig
from kvferry.bench.router.live.engines import MockCluster
from kvferry.bench.router.live.kv_events import build_router_flags
from kvferry.bench.router.routers import RouterProcess, build_own_command, build_peer_command, find_executable, start_router
from kvferry.sim.baselines import Sglang
from kvferry.sim.config import Admission, Dispatch
from kvferry.sim.inputs import build_objectives
from kvferry.sim.routing import Routing

_PEER_POLICIES = {
    "vllm-router": ("kv_aware", "cache_aware", "round_robin"),
    # With disaggregation, cache_aware of sglang-router 0.3.2 places at random, so it also gets a policy that balances load.
    "sglang-router": ("cache_aware", "power_of_two", "round_robin"),
}


@dataclass(frozen=True, slots=True)
class Contender:
    """A router and its policy. ``executable`` is None for kvferry's, and ``routing`` for a policy that is not simulated."""

    name: str
    routing: Routing | None
    flags: tuple[str, ...]
    executable: str | None = None

    def start(self, cluster: MockCluster, run_dir: Path) -> AbstractAsyncContextManager[RouterProcess]:
        """Run the router in front of the cluster. Raises PeerUnavailableError if it does not start."""
        roles = cluster.spec.roles
        prefills = [cluster.urls[name] for name, role in roles.items() if role.prefills]
        decodes = [cluster.urls[name] for name, role in roles.items() if role.decodes]
        if self.executable:
            command = build_peer_command(self.executable, prefills, decodes, *self.flags)
            if "--policy=kv_aware" in self.flags:
                command += build_router_flags(cluster.publish_kv_events(), run_dir)
        else:
            command = [*build_own_command(prefills, decodes, run_dir), *self.flags]
        return start_router(self.name, command, run_dir)


def list_contenders(config: LiveConfig) -> list[Contender]:
    """Return the routers with their policies. Raises ConfigError if an executable is missing."""
    route = partial(Routing, objectives=build_objectives(config), has_kv_events=False, seed=config.seed)
    if config.pool:  # The mock engines cannot move streams.
        return [Contender("kvferry", route("auto", admission=Admission.QUEUE, has_objective=False, has_moves=False), ())]
    contenders = [
        Contender(
            f"kvferry {policy}",
            route(policy, admission=Admission.QUEUE),
            (f"--placement={policy}", f"--tpot-objective={config.tpot_objective}"),
        )
        for policy in ("joint", "prefix")
    ]
    tuning = [f"--{name.replace('_', '-')}={value}" for name, value in vars(Sglang()).items()]
    rules = {"cache_aware": "sglang", "round_robin": "round-robin"}
    for name, command, mode, dispatch in (
        ("vllm-router", config.vllm_router, ["--vllm-pd-disaggregation"], Dispatch.SEQUENTIAL),
        ("sglang-router", config.sglang_router, ["launch", "--pd-disaggregation"], Dispatch.SGLANG),
    ):
        if executable := find_executable(name, command):
            for policy in _PEER_POLICIES[name]:
                routing = route(rules[policy], dispatch=dispatch) if policy in rules else None
                contenders.append(Contender(f"{name} {policy}", routing, (*mode, f"--policy={policy}", *tuning), executable))
    return contenders
