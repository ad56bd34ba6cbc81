"""``kvferry bench sglang``: compares transfer backends on real SGLang instances.

All setups start first and sleep while idle. In each round they get the same new prompts, in alternating order.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import shlex
from dataclasses import asdict, replace
from importlib.util import find_spec
from pathlib import Path

from rich.console import Console

from kvferry.bench.interrupts import run_interruptibly
from kvferry.bench.sglang.config import BenchSglangConfig, TransferBackend
from kvferry.bench.sglang.schedulers import ThreadSeconds, read_thread_seconds, show_threads, summarize_threads
from kvferry.bench.validation import require_at_least, require_values
from kvferry.bench.vllm.pairs import compare_setups, show_comparisons
from kvferry.bench.vllm.results import Round, show, summary
from kvferry.bench.vllm.streaming import draw_prompts, stream_round
from kvferry.config import PathPolicy
from kvferry.errors import ConfigError, PeerUnavailableError
from kvferry.launch.cluster import Cluster, ProcessSpec, free_port, run_directory
from kvferry.launch.runner import until_ready
from kvferry.launch.sglang_cluster import build_sglang_processes, build_sglang_server, require_sglang
from kvferry.launch.vllm_cluster import HOST, router_over
from kvferry.types import Role
from kvferry.workers.models import resolve_model

_START_SECONDS = 900.0
_LOGS_HINT = "Run again with --run-dir to keep the logs."


def run(config: BenchSglangConfig) -> int:
    """Run the benchmark. Raises ConfigError for a missing package, and PeerUnavailableError if a setup fails."""
    require_values(against=config.against)
    require_at_least(2, output_tokens=config.output_tokens)
    require_sglang("kvferry bench sglang")
    if TransferBackend.MOONCAKE_TCP in config.against and find_spec("mooncake") is None:
        raise ConfigError("cannot measure mooncake_tcp", hint="Install mooncake-transfer-engine, or pass --against kvferry.")
    if config.path == PathPolicy.AUTO:
        config = replace(config, path=PathPolicy.TCP)
    with run_directory(config.run_dir) as run_dir:
        rounds, threads = run_interruptibly(_measure(config, run_dir, resolve_model(config.model)))
    results = {name: summary(each) for name, each in rounds.items()}
    if config.json:
        rows = [{"setup": name, **metrics, "scheduler_seconds": threads[name]} for name, metrics in results.items()]
        print(json.dumps({"rows": rows, "paired": compare_setups(rounds)}, default=asdict))
    else:
        show(results)
        show_comparisons(compare_setups(rounds))
        show_threads(threads)
    return 0


def _build_processes(
    backend: TransferBackend, config: BenchSglangConfig, folder: Path, model: Path, port: int
) -> list[ProcessSpec]:
    if backend in (TransferBackend.KVFERRY, TransferBackend.KVFERRY_CONTROL):
        return build_sglang_processes(config, folder, model, port, config.sglang_args)
    prefill, decode = ([free_port(HOST, 0) for _ in range(count)] for count in (config.prefill, config.decode))
    router = router_over(config, port, prefill, decode)
    flags = [f"--disaggregation-transfer-backend={backend.value}", *shlex.split(config.sglang_args)]
    return [replace(router, arguments=(*router.arguments, "--engine=sglang"))] + [
        build_sglang_server(config, f"{role.value}-{index}", role, model, engine_port, flags, MC_TCP_BIND_ADDRESS=HOST)
        for role, ports in ((Role.PREFILL, prefill), (Role.DECODE, decode))
        for index, engine_port in enumerate(ports)
    ]


async def _measure(
    config: BenchSglangConfig, run_dir: Path, model_dir: Path
) -> tuple[dict[str, list[Round]], dict[str, ThreadSeconds]]:
    setups: dict[str, tuple[Cluster, str]] = {}
    exits: asyncio.Queue[str] = asyncio.Queue()
    async with contextlib.AsyncExitStack() as stack:
        status = stack.enter_context(Console(stderr=True).status("starting SGLang"))
        for backend in dict.fromkeys(config.against):
            folder = run_dir / backend.value
            port = free_port(HOST, 0)
            (folder / "logs").mkdir(parents=True, exist_ok=True)
            cluster = Cluster(_build_processes(backend, config, folder, model_dir, port), folder, exits.put_nowait)
            await cluster.start()
            stack.push_async_callback(cluster.stop, asyncio.Event())
            setups[backend.value] = cluster, f"http://{HOST}:{port}"
        for cluster, url in setups.values():
            await _wait_until_ready(cluster, url, config.prefill + config.decode, exits)
            await _run_round(cluster, url, replace(config, prompts=2 * config.concurrency), seed=config.rounds)  # Warm-up.
        rounds: dict[str, list[Round]] = {name: [] for name in setups}
        samples: dict[str, list[tuple[ThreadSeconds, ThreadSeconds]]] = {name: [] for name in setups}
        for number in range(config.rounds):
            for name in reversed(setups) if number % 2 else setups:
                status.update(f"round {number + 1}: {name}")
                before = read_thread_seconds(setups[name][0].pids)
                rounds[name].append(await _run_round(*setups[name], config, seed=number))
                samples[name].append((before, read_thread_seconds(setups[name][0].pids)))
    return rounds, {name: summarize_threads(each, config.prompts, config.output_tokens) for name, each in samples.items()}


async def _wait_until_ready(cluster: Cluster, url: str, num_instances: int, exits: asyncio.Queue[str]) -> None:
    ready = asyncio.create_task(until_ready(url, lambda _: None, num_instances))
    waiting = {ready, asyncio.create_task(exits.get()), asyncio.create_task(cluster.failed())}
    done, pending = await asyncio.wait(waiting, timeout=_START_SECONDS, return_when=asyncio.FIRST_COMPLETED)
    for task in pending:
        task.cancel()
    if ready not in done:
        why = str(done.pop().result()) if done else f"it was not ready after {_START_SECONDS:g} s"
        raise PeerUnavailableError("a setup failed to start", why=why, hint=_LOGS_HINT)


async def _run_round(cluster: Cluster, url: str, config: BenchSglangConfig, seed: int) -> Round:
    sampling = {"temperature": 0, "max_new_tokens": config.output_tokens, "ignore_eos": True}
    prompts = draw_prompts(seed, config.prompts, config.input_tokens)
    bodies = [{"input_ids": prompt, "sampling_params": sampling, "stream": True} for prompt in prompts]
    return await stream_round(
        f"{url}/generate", bodies, cluster.pids.values, concurrency=config.concurrency, output_tokens=config.output_tokens
    )
