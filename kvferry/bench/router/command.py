"""``kvferry bench router``: runs the routers in turn over the same mock engines, then kvferry's with a large fleet."""

from __future__ import annotations

import asyncio
import json
import resource
import sys
from contextlib import AsyncExitStack
from dataclasses import asdict
from itertools import islice, product
from pathlib import Path
from statistics import median

from rich import box
from rich.console import Console
from rich.table import Table

from kvferry.bench.interrupts import run_interruptibly
from kvferry.bench.router.config import BenchRouterConfig
from kvferry.bench.router.decisions import DecisionResult, measure_decisions
from kvferry.bench.router.engine import MockEngine
from kvferry.bench.router.fleet import FleetResult
from kvferry.bench.router.long_prompts import PublishingEngine, generate_turns, time_turns
from kvferry.bench.router.routers import build_commands, build_own_command, find_executable, spawn, start_router
from kvferry.bench.router.serving import Round, measure_round
from kvferry.bench.router.workload import Turn, compute_best_hit_ratio, generate_chats
from kvferry.bench.validation import require_at_least
from kvferry.common.installation import build_module_command
from kvferry.config import Placement
from kvferry.errors import ConfigError, PeerUnavailableError
from kvferry.launch.cluster import run_directory

_NUM_PREFILLS = 4
_NUM_DECODES = 2
_SMALL_FLEET = 64
_MAX_LONG_TOKENS = 1_000_000
_OWN_DIRECTORY = "--directory-listen=127.0.0.1:0"
_METRICS = {
    "hit_ratio": ("prefix hit ratio", ".3f"),
    "busiest_share": ("share of busiest prefill", ".2f"),
    "request_cpu_ms": ("CPU per request, ms", ".2f"),
    "token_cpu_us": ("CPU per streamed token, µs", ".1f"),
}


def run(config: BenchRouterConfig) -> int:
    """Run the router benchmark and return exit status 0.

    Raises:
        ConfigError: An option is invalid.
        PeerUnavailableError: A router failed to start or to serve a request.
    """
    require_at_least(2, output_tokens=config.output_tokens, instances=config.instances or 2)
    if config.long_tokens > _MAX_LONG_TOKENS:
        raise ConfigError(f"--long-tokens must be at most {_MAX_LONG_TOKENS:,}")
    peer = find_executable("vllm-router", config.vllm_router)
    decisions = _time_decisions(config)
    if config.only_decisions:
        if config.json:
            print(json.dumps({"decisions": list(map(asdict, decisions))}))
        else:
            _show_decisions(decisions)
        return 0
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))  # Each instance takes a connection.
    workloads = [list(islice(generate_chats(seed), config.chats)) for seed in range(config.rounds)]
    with run_directory(None) as run_dir:
        rounds = run_interruptibly(_compare_routers(config, peer, workloads, run_dir))
        long_turns = run_interruptibly(_compare_long_turns(config, peer, run_dir)) if config.long_tokens else {}
        fleet = run_interruptibly(_measure_fleet(config, run_dir)) if config.instances else None
    best = [compute_best_hit_ratio(chats) for chats in workloads]
    if config.json:
        rows = [{"router": name, "seed": seed, **asdict(each)} for name in rounds for seed, each in enumerate(rounds[name])]
        print(
            json.dumps(
                {
                    "rows": rows,
                    "best_hit_ratios": best,
                    "long_turn_cpu_ms": long_turns,
                    "fleet": fleet and asdict(fleet),
                    "decisions": list(map(asdict, decisions)),
                }
            )
        )
    else:
        _show(rounds, median(best), fleet)
        _show_long_turns(long_turns, config.long_tokens)
        _show_decisions(decisions)
    return 0


async def _compare_routers(
    config: BenchRouterConfig, peer: str | None, workloads: list[list[list[Turn]]], run_dir: Path
) -> dict[str, list[Round]]:
    async with AsyncExitStack() as stack:
        handoffs: dict[str, int] = {}
        prefills = [await stack.enter_async_context(MockEngine(handoffs).serve()) for _ in range(_NUM_PREFILLS)]
        decodes = [await stack.enter_async_context(MockEngine(handoffs).serve()) for _ in range(_NUM_DECODES)]
        commands = build_commands(peer, [each.url for each in prefills], [each.url for each in decodes], run_dir)
        routers = [await stack.enter_async_context(start_router(name, command, run_dir)) for name, command in commands.items()]
        rounds: dict[str, list[Round]] = {name: [] for name in commands}
        for number, chats in enumerate(workloads, 1):
            for router in routers if number % 2 else reversed(routers):
                print(f"round {number} of {config.rounds}: {router.name}", file=sys.stderr)
                rounds[router.name].append(await measure_round(router, prefills, chats, config.streams, config.output_tokens))
    return rounds


async def _compare_long_turns(config: BenchRouterConfig, peer: str | None, run_dir: Path) -> dict[str, list[float]]:
    """Return each router's CPU time per turn in milliseconds, for each round."""
    async with AsyncExitStack() as stack:
        handoffs: dict[str, int] = {}

        async def start_pool(kind: type[MockEngine], size: int) -> list[str]:
            return [(await stack.enter_async_context(kind(handoffs).serve())).url for _ in range(size)]

        decodes = await start_pool(MockEngine, _NUM_DECODES)
        publishers = await start_pool(PublishingEngine, _NUM_PREFILLS)
        commands = build_commands(peer, await start_pool(MockEngine, _NUM_PREFILLS), decodes, run_dir)
        commands["kvferry with exact routing"] = [*build_own_command(publishers, decodes, run_dir), _OWN_DIRECTORY]
        routers = [await stack.enter_async_context(start_router(name, command, run_dir)) for name, command in commands.items()]
        rounds: dict[str, list[float]] = {name: [] for name in commands}
        for seed in range(config.rounds):
            print(f"round {seed + 1} of {config.rounds}: a long conversation", file=sys.stderr)
            turns = generate_turns(seed, config.long_tokens)
            for router in routers:
                rounds[router.name].append(await time_turns(router, turns))
    return rounds


async def _measure_fleet(config: BenchRouterConfig, run_dir: Path) -> FleetResult:
    print(f"{config.instances:,} instances: kvferry", file=sys.stderr)
    result = run_dir / "fleet.json"
    log = run_dir / "fleet.log"
    async with MockEngine({}).serve() as engine:
        arguments = map(str, (result, engine.url, config.instances))
        async with spawn(build_module_command(FleetResult.__module__, *arguments), log) as process:
            if status := await process.wait():
                why = log.read_text(errors="replace").strip().rpartition("\n")[2] or f"exit status {status}"
                hint = "Lower --instances, or raise the limit on open files."
                raise PeerUnavailableError(f"the router failed with {config.instances} instances", why=why, hint=hint)
    return FleetResult(**json.loads(result.read_text()))


def _time_decisions(config: BenchRouterConfig) -> list[DecisionResult]:
    results = []
    for size in sorted({_SMALL_FLEET, config.instances or _SMALL_FLEET}):
        print(f"{size:,} instances: decisions", file=sys.stderr)
        for placement, has_stores in ((Placement.PREFIX, False), *product((Placement.AUTO, Placement.JOINT), (False, True))):
            results.append(asyncio.run(measure_decisions(placement, size, config.decisions, has_stores=has_stores)))
    return results


def _show_long_turns(rounds: dict[str, list[float]], num_tokens: int) -> None:
    if rounds:
        table = Table(f"{num_tokens:,}-token conversation", "CPU per turn in ms, median (range)", box=box.SIMPLE_HEAD)
        for name, each in rounds.items():
            table.add_row(name, f"{median(each):.1f} ({min(each):.1f}-{max(each):.1f})")
        Console().print(table)


def _show_decisions(results: list[DecisionResult]) -> None:
    table = Table("CPU per decision", "instances", "p50, ms", "p99, ms", box=box.SIMPLE_HEAD)
    for each in results:
        name = f"{each.placement}, with KV stores" if each.has_stores else each.placement
        table.add_row(name, f"{each.instances:,}", f"{each.p50_ms:.2f}", f"{each.p99_ms:.2f}")
    Console().print(table)


def _show(rounds: dict[str, list[Round]], best_hit_ratio: float, fleet: FleetResult | None) -> None:
    table = Table(f"{_NUM_PREFILLS}P{_NUM_DECODES}D, median (range)", *rounds, box=box.SIMPLE_HEAD)
    for key, (heading, spec) in _METRICS.items():
        columns = [[getattr(each, key) for each in measured] for measured in rounds.values()]
        table.add_row(heading, *(f"{median(each):{spec}} ({min(each):{spec}}-{max(each):{spec}})" for each in columns))
    console = Console(width=None if sys.stdout.isatty() else 120)
    console.print(table)
    print(f"  One unbounded cache would have a hit ratio of {best_hit_ratio:.3f}.")
    if fleet:
        table = Table(f"{fleet.instances:,} instances", "kvferry", box=box.SIMPLE_HEAD)
        table.add_row("CPU per join, ms", f"{fleet.join_ms:.1f}")
        table.add_row("CPU while idle, cores", f"{fleet.idle_cores:.2f}")
        table.add_row("peak memory, MB", f"{fleet.peak_mb:.0f}")
        console.print(table)
