"""``kvferry sim live``: runs all routers at once, each over its own mock cluster, and then simulates the same runs."""

from __future__ import annotations

import asyncio
import multiprocessing
import resource
import signal
import time
from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from kvferry.bench.router.live.config import LiveConfig
from kvferry.bench.router.live.contenders import Contender, list_contenders
from kvferry.bench.router.live.engines import MockCluster
from kvferry.bench.router.live.replay import replay
from kvferry.common.lifeline import die_with_parent
from kvferry.errors import PeerUnavailableError
from kvferry.launch.cluster import directory_of, run_directory
from kvferry.sim.assumptions import list_assumptions
from kvferry.sim.commands.output import print_assumptions, print_json, print_progress, print_table
from kvferry.sim.inputs import build_cluster, build_objectives, load_workload
from kvferry.sim.model.spec import ClusterSpec, Request
from kvferry.sim.results import Outcome, Summary, summarize
from kvferry.sim.router import Simulation
from kvferry.sim.scenarios import DESCRIPTIONS, apply_scenario
from kvferry.sim.workload import measure_rate, set_rate

_SETTLE_SECONDS = 3.0  # A router serves requests before it has checked all instances.
_PROGRESS_SECONDS = 15.0
_STAGGER_SECONDS = 0.7  # Keeps the routers' bursts from competing for the CPU.
_GRACE_SECONDS = 480.0  # Covers a router's start and the HTTP client's timeout for the last request.

_Run = tuple[list[Outcome | None], float]
"""The outcomes of the requests, and the 99th percentile of the mock engines' timer lag."""


@dataclass(frozen=True, slots=True)
class _Row:
    router: str
    live: Summary
    simulated: Summary | None
    ttft_p50_error: float | None
    timer_lag_p99: float


def run(config: LiveConfig) -> int:
    """Run the routers and return exit status 0.

    Raises:
        ConfigError: An option is invalid.
        PeerUnavailableError: A router did not start.
    """
    contenders = list_contenders(config)
    objectives = build_objectives(config)
    rows = []
    base = build_cluster(config, config.prefill, config.decode, store_bytes=0)
    loaded = load_workload(config, 1, config.requests)
    spec, requests = apply_scenario(config.scenario, base, loaded.windows[0])
    if config.pool:
        spec = _form_pool(spec)
    if config.rate:
        spec = replace(spec, grows_at=spec.grows_at * measure_rate(requests) / config.rate)
        requests = set_rate(requests, config.rate)
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))  # Each request takes up to three connections.
    for contender, (measured, lag) in zip(contenders, _measure_all(contenders, spec, requests), strict=True):
        live = summarize(measured, objectives)
        routing = contender.routing
        simulated = summarize(Simulation(spec, routing).run(requests), objectives) if routing else None
        error = simulated.ttft_p50 / live.ttft_p50 - 1 if simulated and simulated.ttft_p50 and live.ttft_p50 else None
        rows.append(_Row(contender.name, live, simulated, error, lag))
    if config.json:
        assumptions = list_assumptions(config, spec, loaded)
        print_json(
            scenario=config.scenario, requests=len(requests), rate=measure_rate(requests), assumptions=assumptions, rows=rows
        )
        return 0
    workload = f"{len(requests):,} requests at {measure_rate(requests):.1f} per second"
    cluster = f"One pool of {spec.num_pooled}" if config.pool else f"{config.prefill}P{config.decode}D"
    print(f"{cluster}, {DESCRIPTIONS[config.scenario]}: {workload}.")
    print_assumptions(config, spec, objectives, loaded)
    print_table("router", _list_lines(rows))
    lag = max(row.timer_lag_p99 for row in rows)
    print(f"The mock engines run the simulator's hardware model. Their timers were up to {1e3 * lag:.0f} ms late at p99.")
    return 0


def _form_pool(spec: ClusterSpec) -> ClusterSpec:
    """Give all instances the role ``both``."""
    pool = replace(spec, num_prefills=0, num_decodes=0, num_pooled=len(spec.roles))
    names = dict(zip(spec.roles, pool.roles, strict=True))
    slow_nics = tuple((names[name], fraction) for name, fraction in spec.slow_nics)
    return replace(pool, slow_nics=slow_nics, late_instances=tuple(map(names.__getitem__, spec.late_instances)))


def _list_lines(rows: Sequence[_Row]) -> Iterator[tuple[str, list[Summary]]]:
    for row in rows:
        yield row.router, [row.live]
        if row.simulated:
            yield "  simulated" + ("" if row.ttft_p50_error is None else f" (p50 {row.ttft_p50_error:+.1%})"), [row.simulated]


def _measure_all(contenders: Sequence[Contender], spec: ClusterSpec, requests: Sequence[Request]) -> list[_Run]:
    """Give each router's clients and engines a process, so that one router's traffic does not delay another's responses."""
    with (
        run_directory(None) as run_dir,
        multiprocessing.get_context("spawn").Pool(len(contenders), _set_up_worker) as pool,
    ):
        started = time.monotonic()
        pending = []
        for number, contender in enumerate(contenders):
            print_progress(f"starting {contender.name}")
            (run_dir / str(number)).mkdir()
            pending.append(pool.apply_async(_measure, (contender, spec, requests, run_dir / str(number))))
            pending[-1].wait(_STAGGER_SECONDS)
        while len(runs := [each.get() for each in pending if each.ready()]) < len(pending):
            elapsed = time.monotonic() - started
            duration = requests[-1].seconds
            if elapsed > duration + _GRACE_SECONDS:
                raise PeerUnavailableError("a live run did not finish", hint="Check whether its process was killed.")
            print_progress(f"{elapsed:.0f} s: {len(runs)} of {len(pending)} routers are done; arrivals last {duration:.0f} s")
            min(pending, key=lambda each: each.ready()).wait(_PROGRESS_SECONDS)
    return runs


def _set_up_worker() -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The parent ends the pool.
    die_with_parent(signal.SIGKILL)


def _measure(contender: Contender, spec: ClusterSpec, requests: Sequence[Request], run_dir: Path) -> _Run:
    async def serve() -> _Run:
        async with (
            MockCluster(spec).serve() as cluster,
            contender.start(cluster, run_dir) as router,
            nullcontext() if contender.executable else cluster.serve_sidecars(directory_of(run_dir)),
        ):
            await asyncio.sleep(_SETTLE_SECONDS)
            return await replay(router.session, requests, spec.engine.block_tokens), float(np.percentile(cluster.clock.lags, 99))

    return asyncio.run(serve())
