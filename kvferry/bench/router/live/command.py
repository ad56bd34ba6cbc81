"""``kvferry sim live``: runs all routers at once, each over its own mock cluster, and then simulates the same runs."""

from __future__ import annotations

import asyncio
import resource
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass

import numpy as np

from kvferry.bench.router.live.config import LiveConfig
from kvferry.bench.router.live.contenders import Contender, list_contenders
from kvferry.bench.router.live.engines import MockCluster
from kvferry.bench.router.live.replay import replay
from kvferry.launch.cluster import directory_of, run_directory
from kvferry.sim.commands.output import print_assumptions, print_json, print_progress, print_table
from kvferry.sim.inputs import build_cluster, build_objectives, load_windows
from kvferry.sim.model.spec import ClusterSpec, Request
from kvferry.sim.results import Outcome, Summary, summarize
from kvferry.sim.router import Simulation
from kvferry.sim.scenarios import DESCRIPTIONS, apply_scenario
from kvferry.sim.workload import measure_rate

__all__ = ["run"]

_SETTLE_SECONDS = 3.0  # A router serves requests before it has checked all instances.
_PROGRESS_SECONDS = 15.0


@dataclass(frozen=True, slots=True)
class _Row:
    router: str
    live: Summary
    simulated: Summary | None
    ttft_p50_error: float | None


def run(config: LiveConfig) -> int:
    """Run the routers and return exit status 0.

    Raises:
        ConfigError: An option is invalid.
        PeerUnavailableError: A router did not start.
    """
    contenders, objectives, rows = list_contenders(config), build_objectives(config), []
    base = build_cluster(config, config.prefill, config.decode, store_bytes=0)
    spec, requests = apply_scenario(config.scenario, base, load_windows(config, 1, config.requests)[0])
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))  # Each request takes up to three connections.
    outcomes, lag = asyncio.run(_measure(contenders, spec, requests))
    for contender, measured in zip(contenders, outcomes, strict=True):
        live, routing = summarize(measured, objectives), contender.routing
        simulated = summarize(Simulation(spec, routing).run(requests), objectives) if routing else None
        error = simulated.ttft_p50 / live.ttft_p50 - 1 if simulated and simulated.ttft_p50 and live.ttft_p50 else None
        rows.append(_Row(contender.name, live, simulated, error))
    if config.json:
        print_json(scenario=config.scenario, requests=len(requests), rate=measure_rate(requests), timer_lag_p99=lag, rows=rows)
        return 0
    workload = f"{len(requests):,} requests at {measure_rate(requests):.1f} per second"
    print(f"{config.prefill}P{config.decode}D, {DESCRIPTIONS[config.scenario]}: {workload}.")
    print_assumptions(spec, objectives)
    print_table("router", _list_lines(rows))
    print(f"The mock engines run the simulator's hardware model. Their timers were {1e3 * lag:.0f} ms late at p99.")
    return 0


def _list_lines(rows: Sequence[_Row]) -> Iterator[tuple[str, list[Summary]]]:
    for row in rows:
        yield row.router, [row.live]
        if row.simulated:
            yield "  simulated" + ("" if row.ttft_p50_error is None else f" (p50 {row.ttft_p50_error:+.1%})"), [row.simulated]


async def _measure(
    contenders: Sequence[Contender], spec: ClusterSpec, requests: Sequence[Request]
) -> tuple[list[list[Outcome | None]], float]:
    """Return each router's outcomes, and the 99th percentile of the mock engines' timer lag."""
    async with AsyncExitStack() as stack:
        clusters, routers = [await stack.enter_async_context(MockCluster(spec).serve()) for _ in contenders], []
        run_dirs = [stack.enter_context(run_directory(None)) for _ in contenders]
        for contender, cluster, run_dir in zip(contenders, clusters, run_dirs, strict=True):
            print_progress(f"starting {contender.name}")
            routers.append(await stack.enter_async_context(contender.start(cluster, run_dir)))
        for contender, cluster, run_dir in zip(contenders, clusters, run_dirs, strict=True):
            if not contender.executable:
                await stack.enter_async_context(cluster.serve_sidecars(directory_of(run_dir)))
        await asyncio.sleep(_SETTLE_SECONDS)
        async with asyncio.TaskGroup() as group:
            runs, elapsed = [], 0.0
            for router in routers:
                runs.append(group.create_task(replay(router.session, requests, spec.engine.block_tokens)))
                await asyncio.sleep(1 / len(routers))  # Keeps the routers' bursts from competing for the CPU.
            while (await asyncio.wait(runs, timeout=_PROGRESS_SECONDS))[1]:
                elapsed += _PROGRESS_SECONDS
                print_progress(f"{elapsed:.0f} s; the last request arrives at {requests[-1].seconds:.0f} s")
    return [each.result() for each in runs], float(np.percentile([lag for each in clusters for lag in each.clock.lags], 99))
