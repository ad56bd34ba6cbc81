"""``kvferry bench vllm``: compares KV connectors and aggregated serving on real vLLM instances.

All setups start first and then run in turn. Inactive setups are paused with SIGSTOP, because some use CPU while idle. In each
round, every setup receives the same new prompts.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
from collections.abc import AsyncIterator
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from random import Random
from typing import Any

from rich.console import Console
from rich.progress import Progress

from kvferry.bench.interrupts import run_interruptibly
from kvferry.bench.validation import require_at_least, require_values
from kvferry.bench.vllm.client import run_load
from kvferry.bench.vllm.config import BenchVllmConfig, LoadClient, VllmSetup
from kvferry.bench.vllm.pairs import compare_setups, show_comparisons
from kvferry.bench.vllm.results import Round, show, summary
from kvferry.bench.vllm.setups import build_processes, describe_setup, list_prefill_urls, read_thread_settings, require_packages
from kvferry.bench.vllm.streaming import draw_prompts, stream_round
from kvferry.common.terminal import create_console
from kvferry.errors import ConfigError, PeerUnavailableError
from kvferry.launch.cluster import Cluster, free_port, run_directory
from kvferry.launch.gpus import list_gpus
from kvferry.launch.http import get
from kvferry.launch.runner import until_ready
from kvferry.launch.vllm_cluster import HOST, require_vllm
from kvferry.workers.hub import name_of
from kvferry.workers.models import resolve_model

_START_SECONDS = 600.0
_POLL_SECONDS = 0.5
_WARMUP_TOKENS = 200  # More than one block, so that KV is transferred.
_WARMUP_VOCAB_SIZE = 200  # Token IDs below this value exist in every vocabulary.
_WARMUP_REQUESTS = 3  # The router dispatches concurrently only after three consecutive responses.
_WARMUP_ATTEMPTS = 3
_WARMUP_TIMEOUT_SECONDS = 60.0  # A paused process may have been swapped out.
_LOGS_HINT = "Run again with --run-dir to keep the logs."


def run(config: BenchVllmConfig) -> int:
    """Run the vLLM benchmark and return exit status 0.

    Raises:
        ConfigError: An option is invalid or a package is missing.
        PeerUnavailableError: A setup failed to start or to serve a request.
    """
    _check_config(config)
    console = create_console(stderr=True)
    with run_directory(config.run_dir) as run_dir:
        model_dir = resolve_model(config.model)
        contenders = run_interruptibly(_measure(config, run_dir, model_dir, console))
    rounds = {contender.setup: contender.rounds[: config.rounds] for contender in contenders}
    known = {contender.setup: contender.rounds[config.rounds :] for contender in contenders if contender.rounds[config.rounds :]}
    _print_results(config, rounds, known)
    return 0


def _check_config(config: BenchVllmConfig) -> None:
    require_values(against=config.against)
    require_at_least(2, output_tokens=config.output_tokens)
    if not 0 <= config.vary < 1:
        raise ConfigError(f"--vary must be at least 0 and less than 1, got {config.vary:g}")
    require_vllm("kvferry bench vllm")
    require_packages(config)


def _print_results(
    config: BenchVllmConfig, rounds: dict[VllmSetup, list[Round]], known: dict[VllmSetup, list[Round]] | None = None
) -> None:
    """Print the results. ``known`` has the second set of rounds of ``--also-known``."""
    descriptions = {setup.value: describe_setup(setup, config) for setup in rounds}
    threads = read_thread_settings()
    if config.json:
        extra = {"known": _encode_rounds(known)} if known else {}
        print(json.dumps({**_encode_rounds(rounds), "setups": descriptions, "threads": threads, **extra}, default=asdict))
        return
    _show_rounds(rounds)
    if known:
        print("With each prompt cached on the prefill instance:")
        _show_rounds(known)
    for name, description in descriptions.items():
        print(f"{name}: {description}")
    print("Compute threads per engine:", ", ".join(f"{name}={value or '(unset)'}" for name, value in threads.items()))


def _encode_rounds(rounds: dict[VllmSetup, list[Round]]) -> dict[str, Any]:
    rows = [{"setup": setup.value, **summary(measured)} for setup, measured in rounds.items()]
    return {"rows": rows, "paired": compare_setups({setup.value: measured for setup, measured in rounds.items()})}


def _show_rounds(rounds: dict[VllmSetup, list[Round]]) -> None:
    show({setup.value: summary(measured) for setup, measured in rounds.items()})
    show_comparisons(compare_setups({setup.value: measured for setup, measured in rounds.items()}))


@dataclass
class _Contender:
    setup: VllmSetup
    cluster: Cluster
    url: str
    prefill_urls: tuple[str, ...]
    rounds: list[Round] = field(default_factory=list)

    def signal(self, number: signal.Signals) -> None:
        """Send a signal to the setup's processes and their descendants."""
        for pid in self.cluster.pids.values():
            with contextlib.suppress(ProcessLookupError):
                os.killpg(pid, number)


async def _measure(config: BenchVllmConfig, run_dir: Path, model_dir: Path, console: Console) -> list[_Contender]:
    """Alternate between the setups. On GPUs they run one after another instead, because a paused one keeps its memory."""
    setups = list(dict.fromkeys(config.against))
    batches = [[setup] for setup in setups] if list_gpus() else [setups]
    return [each for batch in batches for each in await _measure_together(batch, config, run_dir, model_dir, console)]


async def _measure_together(
    setups: list[VllmSetup], config: BenchVllmConfig, run_dir: Path, model_dir: Path, console: Console
) -> list[_Contender]:
    async with contextlib.AsyncExitStack() as running:
        contenders = []
        for setup in setups:
            with console.status(f"starting {setup.value}"):
                contenders.append(await running.enter_async_context(_start(setup, config, run_dir, model_dir, console)))
        rounds = [config] * config.rounds
        if config.also_known and not config.known:
            rounds += [replace(config, known=True)] * config.rounds
        with Progress(console=console, transient=True) as progress:
            bar = progress.add_task("", total=len(rounds) * len(contenders))
            for number, workload in enumerate(rounds):
                for contender in contenders if number % 2 else reversed(contenders):
                    progress.update(bar, description=f"round {number + 1}: {contender.setup.value}")
                    contender.signal(signal.SIGCONT)
                    log = run_dir / "logs" / f"{contender.setup.value}-{number}.log"
                    contender.rounds.append(await _run_round(contender, workload, model_dir, number, log))
                    contender.signal(signal.SIGSTOP)
                    progress.advance(bar)
    return contenders


async def _run_round(contender: _Contender, config: BenchVllmConfig, model_dir: Path, number: int, log: Path) -> Round:
    groups = contender.cluster.pids.values

    async def stream(url: str, workload: BenchVllmConfig, seed: int) -> Round:
        options = {"model": name_of(model_dir), "max_tokens": workload.output_tokens, "temperature": 0, "ignore_eos": True}
        options |= {"stream": True, "stream_options": {"include_usage": True, "continuous_usage_stats": True}}
        prompts = draw_prompts(seed, workload.prompts, workload.input_tokens, workload.vary)
        bodies = [{"prompt": prompt, **options} for prompt in prompts]
        return await stream_round(
            f"{url}/v1/completions", bodies, groups, concurrency=workload.concurrency, output_tokens=workload.output_tokens
        )

    async def send(url: str, workload: BenchVllmConfig, output: Path) -> Round:
        if config.client is LoadClient.BUILTIN:
            return await stream(url, workload, number)
        return await run_load(url, workload, model_dir, number, groups, output)

    await _warm_up(contender, model_dir, number)
    if not number:  # The first prompt of full length pays for allocations that later ones reuse.
        await stream(contender.url, replace(config, prompts=1, output_tokens=2), -1)
    for url in contender.prefill_urls if config.known else ():
        await send(url, replace(config, output_tokens=2), log.with_suffix(".first.log"))
    return await send(contender.url, config, log)


@contextlib.asynccontextmanager
async def _start(
    setup: VllmSetup, config: BenchVllmConfig, run_dir: Path, model_dir: Path, console: Console
) -> AsyncIterator[_Contender]:
    """Start a setup, wait until it is ready, and yield it paused."""
    folder = run_dir / setup.value
    port = free_port(HOST, 0)
    (folder / "logs").mkdir(parents=True, exist_ok=True)
    specs = build_processes(setup, config, folder, model_dir, port, list_gpus())
    cluster = Cluster(specs, folder, lambda event: console.print(f"{setup.value}: {event}"))
    contender = _Contender(setup, cluster, f"http://{HOST}:{port}", list_prefill_urls(specs))
    await cluster.start()
    try:
        failing = asyncio.create_task(cluster.failed())
        ready = asyncio.create_task(_wait_until_ready(contender, config.prefill + config.decode))
        await asyncio.wait({failing, ready}, return_when=asyncio.FIRST_COMPLETED)
        await (failing if failing.done() else ready)
        failing.cancel()
        contender.signal(signal.SIGSTOP)
        yield contender
    finally:
        contender.signal(signal.SIGCONT)
        await cluster.stop(asyncio.Event())


async def _warm_up(contender: _Contender, model_dir: Path, number: int) -> None:
    """Send short untimed requests before round ``number``, to restore connections that timed out during the pause.

    A stale connection can fail a request, so each one is retried. Raises PeerUnavailableError if every attempt fails.
    """
    rng = Random(number)
    for _ in range(_WARMUP_REQUESTS):
        prompt = rng.choices(range(_WARMUP_VOCAB_SIZE), k=_WARMUP_TOKENS)
        body = json.dumps({"model": name_of(model_dir), "prompt": prompt, "max_tokens": 2}).encode()
        status = None
        for _ in range(_WARMUP_ATTEMPTS):
            status = (await asyncio.to_thread(get, f"{contender.url}/v1/completions", body, _WARMUP_TIMEOUT_SECONDS))[0]
            if status == 200:
                break
        else:
            why = "no response" if status is None else f"HTTP status {status}"
            raise PeerUnavailableError(f"the {contender.setup.value} setup failed a warm-up request", why=why, hint=_LOGS_HINT)


async def _wait_until_ready(contender: _Contender, num_instances: int) -> None:
    try:
        async with asyncio.timeout(_START_SECONDS):
            if contender.setup is not VllmSetup.SINGLE:
                await until_ready(contender.url, lambda _: None, num_instances)
                return
            while (await asyncio.to_thread(get, f"{contender.url}/health"))[0] != 200:  # noqa: ASYNC110 - remote state
                await asyncio.sleep(_POLL_SECONDS)
    except TimeoutError:
        what = f"the {contender.setup.value} setup was not ready after {_START_SECONDS:g} s"
        raise PeerUnavailableError(what, hint=_LOGS_HINT) from None
