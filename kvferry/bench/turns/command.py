"""``kvferry bench turns``: times an agent's turns on one engine, on kvferry and on the engine's own disaggregation."""

from __future__ import annotations

import asyncio
import sys
import time
from pathlib import Path

import aiohttp
from tokenizers import Tokenizer

from kvferry.bench.interrupts import run_interruptibly
from kvferry.bench.turns.apis import Codec
from kvferry.bench.turns.config import BenchTurnsConfig
from kvferry.bench.turns.contender import Contender
from kvferry.bench.turns.report import Report
from kvferry.bench.turns.runner import Runner, estimate_context
from kvferry.bench.turns.setups import Deployment, require_packages
from kvferry.bench.turns.workload import Script
from kvferry.bench.validation import require_at_least, require_values
from kvferry.errors import ConfigError, ModelFilesError, PeerUnavailableError
from kvferry.launch.cluster import Cluster, run_directory
from kvferry.workers.hub import name_of
from kvferry.workers.models import resolve_model

_START_SECONDS = 1800.0
_REQUEST_SECONDS = 900.0
_MIN_NEW_TOKENS = 128
_MIN_CACHED_TOKENS = 2000  # Hits are whole blocks, so a shorter prefix would look like a miss.
_LOGS_HINT = "Run again with --run-dir to keep the logs."


def run(config: BenchTurnsConfig) -> int:
    """Run the benchmark. If it fails or is interrupted, the cases that have ended are still reported.

    Raises:
        ConfigError: An option is invalid or a package is missing.
        PeerUnavailableError: A process failed to start, or exited.
    """
    require_values(against=config.against, apis=config.apis, cached_tokens=config.cached_tokens, decode_cache=config.decode_cache)
    require_at_least(_MIN_NEW_TOKENS, new_tokens=config.new_tokens)
    require_at_least(_MIN_CACHED_TOKENS, cached_tokens=min(config.cached_tokens))
    require_packages(config)
    model_dir = resolve_model(config.model)
    report = Report(config)
    _write_json(report)  # A bad path should fail before the engines start.
    try:
        with run_directory(config.run_dir) as run_dir:
            run_interruptibly(_supervise(report, model_dir, run_dir))
    finally:
        if report.cases:
            report.show()
            _write_json(report)
    return 0


def _write_json(report: Report) -> None:
    if path := report.config.json_file:
        try:
            path.write_bytes(report.encode())
        except OSError as error:
            raise ConfigError(f"cannot write --json-file {path}", why=error.strerror or str(error)) from error


def _load_tokenizer(model_dir: Path) -> Tokenizer:
    path = model_dir / "tokenizer.json"
    try:
        tokenizer = Tokenizer.from_file(str(path))
    except Exception as error:  # The library raises no narrower type.
        raise ModelFilesError(f"cannot load {path}", why=str(error)) from error
    tokenizer.no_truncation()
    tokenizer.no_padding()
    return tokenizer


async def _supervise(report: Report, model_dir: Path, run_dir: Path) -> None:
    """Run all setups while they are measured. A process that exits ends the run, because its caches are lost."""
    deployment = Deployment(report.config, model_dir, estimate_context(report.config))
    exits: asyncio.Queue[str] = asyncio.Queue()
    cluster = Cluster(deployment.specs, run_dir, exits.put_nowait)
    measuring = asyncio.create_task(_measure(report, model_dir, deployment, cluster))
    tasks = {measuring, asyncio.create_task(exits.get()), asyncio.create_task(cluster.failed())}
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        if measuring not in done:
            raise PeerUnavailableError("a process of the benchmark exited", why=str(done.pop().result()), hint=_LOGS_HINT)
        await measuring
    finally:
        for task in tasks:
            task.cancel()
        await cluster.stop(asyncio.Event())


async def _measure(report: Report, model_dir: Path, deployment: Deployment, cluster: Cluster) -> None:
    started = time.monotonic()

    def show_progress(text: str) -> None:
        print(f"{time.monotonic() - started:4.0f} s  {text}", file=sys.stderr)

    tokenizer = _load_tokenizer(model_dir)
    codec = Codec(report.config.engine, name_of(model_dir), tokenizer)
    show_progress("starting the engines")
    await cluster.start()
    connector = aiohttp.TCPConnector(force_close=True)  # A server could close an idle connection just as a turn starts.
    async with aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(_REQUEST_SECONDS)) as session:
        contenders = [Contender(setup, urls, report.config, codec, session) for setup, urls in deployment.endpoints.items()]
        for contender in contenders:
            try:
                await asyncio.wait_for(contender.wait_until_ready(), _START_SECONDS)
            except TimeoutError:
                what = f"the {contender.setup.value} setup was not ready after {_START_SECONDS:g} s"
                raise PeerUnavailableError(what, hint=_LOGS_HINT) from None
            contender.watch_processes(cluster.pids)
        await Runner(report.config, contenders, Script(tokenizer), codec).run(report, show_progress)
