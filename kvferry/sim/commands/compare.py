"""``kvferry sim compare``: runs each policy on the same requests in each scenario."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict
from itertools import product
from statistics import fmean

from kvferry.common.charts import check_plot_file
from kvferry.sim.assumptions import list_assumptions
from kvferry.sim.commands.output import collect, label_policy, print_assumptions, print_json, print_progress, print_table
from kvferry.sim.commands.plots import plot_comparison
from kvferry.sim.config import CompareConfig, Scenario
from kvferry.sim.inputs import build_cluster, build_objectives, build_routing, load_workload
from kvferry.sim.policies import AUTO_REMOTE, BUILT_IN, JOINT_REMOTE, REIMPLEMENTED
from kvferry.sim.results import Summary, summarize
from kvferry.sim.router import Simulation
from kvferry.sim.scenarios import DESCRIPTIONS, apply_scenario
from kvferry.sim.workload import measure_rate


def run(config: CompareConfig) -> int:
    """Run the comparison and return exit status 0.

    Raises:
        ConfigError: An option is invalid.
        InvalidRequestError: The trace is malformed.
    """
    if config.plot:
        check_plot_file(config.plot)
    base = build_cluster(config, config.prefill, config.decode, config.store_bytes)
    objectives = build_objectives(config)
    policies = [build_routing(config, name, 0).policy for name in config.policies or BUILT_IN]
    results = {scenario: {name: list[Summary]() for name in policies} for scenario in config.scenarios or Scenario}
    workload = load_workload(config, config.rounds, config.requests)
    windows = workload.windows
    rates = {each: list[float]() for each in results}
    rows = []
    for step, (number, scenario) in enumerate(product(range(config.rounds), results), 1):
        print_progress(f"{step} of {config.rounds * len(results)}: round {number + 1}, {scenario.value}")
        spec, requests = apply_scenario(scenario, base, windows[number])
        rates[scenario].append(measure_rate(requests))
        for name, rounds in results[scenario].items():
            simulation = Simulation(spec, build_routing(config, name, config.seed + number))
            rounds.append(summarize(simulation.run(requests), objectives, simulation.gaps))
            row = {"scenario": scenario, "round": number, "rate": rates[scenario][-1], "policy": name}
            rows.append({**row, "reimplemented": name in REIMPLEMENTED, **asdict(rounds[-1])})
    if config.json:
        inputs = {"requests": len(windows[0]), "engine": base.engine, "objectives": objectives, "admission": config.admission}
        print_json(**inputs, num_routers=config.routers, assumptions=list_assumptions(config, base, workload), rows=rows)
    else:
        print(f"{config.prefill}P{config.decode}D: mean ± standard deviation of {config.rounds} x {len(windows[0]):,} requests.")
        print_assumptions(config, base, objectives, workload)
        print("* marks our reimplementation of another system's rule, not that system. -remote: no local prefill.")
        for scenario, by_policy in results.items():
            print(f"\n{scenario.value}: {DESCRIPTIONS[scenario]}, {fmean(rates[scenario]):.1f} requests per second")
            print_table("policy", ((label_policy(name), rounds) for name, rounds in by_policy.items()))
            _print_margin(by_policy)
    if config.plot:
        plot_comparison(config.plot, results)
    return 0


def _print_margin(by_policy: Mapping[str, Sequence[Summary]]) -> None:
    """Compare ``auto`` or ``joint`` with the best other policy round by round, because windows differ more than policies do."""
    ttfts = {name: values for name, rounds in by_policy.items() if len(values := collect(rounds, "ttft_mean")) == len(rounds)}
    own = "auto" if "auto" in ttfts else "joint"
    joint = ttfts.get(own)
    for name in ("auto", "joint", AUTO_REMOTE, JOINT_REMOTE):
        ttfts.pop(name, None)
    if joint and ttfts:
        best = min(ttfts, key=lambda name: fmean(ttfts[name]))
        changes = [ours / theirs - 1 for ours, theirs in zip(joint, ttfts[best], strict=True)]
        margin = f"{fmean(joint) / fmean(ttfts[best]) - 1:+.0%} ({min(changes):+.0%} to {max(changes):+.0%} by round)"
        print(f"Mean TTFT of {own} against the best other policy, {label_policy(best)}: {margin}")
