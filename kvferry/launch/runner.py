"""Runs a local cluster for the duration of a task: start-up, readiness, signal handling and shutdown."""

from __future__ import annotations

import asyncio
import contextlib
import json
import signal
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from rich.console import Console

from kvferry.common import logs
from kvferry.common.lifeline import die_with_parent
from kvferry.common.terminal import create_console, styled
from kvferry.config import UpConfig
from kvferry.launch.cluster import Cluster, ProcessSpec, directory_of, free_port, processes, run_directory
from kvferry.launch.http import get
from kvferry.launch.status import EXIT_INTERRUPTED
from kvferry.workers.models import resolve_model

_POLL_SECONDS = 0.25


@dataclass(frozen=True, slots=True)
class RunningCluster:
    """A local cluster that is ready to serve.

    Attributes:
        url: The router's base URL, without ``/v1``.
        model: Model name to use in requests.
        directory: Address of the cluster directory.
    """

    url: str
    model: str
    model_dir: Path
    directory: str
    cluster: Cluster


def format_url(host: str, port: int) -> str:
    """Return the base URL of an HTTP server, with brackets around an IPv6 host."""
    return f"http://{f'[{host}]' if ':' in host else host}:{port}"


def with_cluster(
    config: UpConfig,
    console: Console,
    use: Callable[[RunningCluster], Awaitable[int]],
    processes: Callable[[UpConfig, Path, Path, int], list[ProcessSpec]] = processes,
    interrupted: int = EXIT_INTERRUPTED,
) -> int:
    """Start a cluster, run ``use`` once it is ready, and stop the cluster.

    SIGINT, SIGTERM and SIGHUP stop it gracefully; a further SIGINT or SIGTERM kills it. No process is left behind.

    Returns:
        The result of ``use``, or ``interrupted`` if a signal arrived first.

    Raises:
        UserError: The cluster cannot run as configured.
    """
    logs.set_up("up", config.log_level, config.log_format)
    if config.die_with_parent:
        die_with_parent()
    port = free_port(config.host, config.port)
    model_dir = resolve_model(config.model)
    with run_directory(config.run_dir) as run_dir:
        specs = processes(config, run_dir, model_dir, port)
        status = asyncio.run(_supervise(specs, run_dir, format_url(config.host, port), model_dir, console, use))
        return interrupted if status is None else status


async def _supervise(
    specs: Sequence[ProcessSpec],
    run_dir: Path,
    url: str,
    model_dir: Path,
    console: Console,
    use: Callable[[RunningCluster], Awaitable[int]],
) -> int | None:
    """Run the cluster and return the result of ``use``, or None if a signal arrived first."""
    cluster = Cluster(specs, run_dir, lambda event: console.print(styled(f"{time.strftime('%H:%M:%S')} {event}")))
    force_stop = asyncio.Event()

    async def serve() -> int:
        num_instances = sum(spec.name.endswith("-daemon") for spec in specs)
        with _show_progress(console, "starting the processes") as show:
            model = await until_ready(url, show, num_instances)
        return await use(RunningCluster(url, model, model_dir, directory_of(run_dir), cluster))

    await cluster.start()
    serving = asyncio.create_task(serve())
    failing = asyncio.create_task(cluster.failed())
    try:
        with _interrupts(console) as interrupted:
            waiting: set[asyncio.Task[Any]] = {serving, failing, interrupted}
            await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        if failing.done():
            failing.result()
        return await serving if serving.done() else None
    finally:
        serving.cancel()
        failing.cancel()
        await asyncio.gather(serving, failing, return_exceptions=True)
        # A closing terminal delivers SIGHUP twice, from the shell and the kernel, so a second SIGHUP does not force the stop.
        with console.status("stopping"), _on_signal(force_stop.set, lambda: _silence(console)):
            await cluster.stop(force_stop)


@contextlib.contextmanager
def _show_progress(console: Console, first_step: str) -> Iterator[Callable[[str], None]]:
    """Yield a function that shows the current step of start-up.

    A terminal gets a spinner. Otherwise each new step is a plain line on standard error, because programs parse standard output.
    """
    if console.is_interactive:
        with console.status(first_step) as status:
            yield lambda step: status.update(styled(step))
        return
    stderr = create_console(stderr=True)
    last_step = ""

    def print_step(step: str) -> None:
        nonlocal last_step
        if step != last_step and not console.quiet:
            stderr.print(f"{time.strftime('%H:%M:%S')} {step}", soft_wrap=True)
        last_step = step

    print_step(first_step)
    yield print_step


@contextlib.contextmanager
def _interrupts(console: Console) -> Iterator[asyncio.Task[Any]]:
    """Yield a task that completes on SIGINT, SIGTERM or SIGHUP."""
    received = asyncio.Event()
    waiting = asyncio.create_task(received.wait())
    try:

        def hang_up() -> None:
            _silence(console)
            received.set()

        with _on_signal(received.set, hang_up):
            yield waiting
    finally:
        waiting.cancel()


@contextlib.contextmanager
def _on_signal(action: Callable[[], object], hang_up: Callable[[], object]) -> Iterator[None]:
    """Call ``action`` on SIGINT and SIGTERM, and ``hang_up`` on SIGHUP unless that signal is ignored."""
    loop = asyncio.get_running_loop()
    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, action)
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # nohup ignores it.
        loop.add_signal_handler(signal.SIGHUP, hang_up)
    yield


def _silence(console: Console) -> None:
    """Suppress further output, because writing to a closed terminal fails."""
    console.quiet = True


async def until_ready(url: str, show: Callable[[str], None], num_instances: int = 0) -> str:
    """Wait until the router has at least ``num_instances`` instances and all are ready, and return the model name."""
    while True:
        status, body = await asyncio.to_thread(get, f"{url}/ready")
        if status == 200 and _all_healthy(ready := json.loads(body)) and len(ready.get("instances", ())) >= num_instances:
            _, models = await asyncio.to_thread(get, f"{url}/v1/models")
            return str(json.loads(models)["data"][0]["id"])
        loading = f"loading the model{_format_problem(body)}"
        show("starting the router" if status is None else loading)
        await asyncio.sleep(_POLL_SECONDS)


def _format_problem(body: bytes) -> str:
    """Format the first probe error or warning in a ``/ready`` response for the status line, or return "" if there is none."""
    try:
        ready = json.loads(body)
    except ValueError:  # The router has not started yet.
        return ""
    problems = [pair["error"] for pair in ready.get("pairs", ()) if pair.get("error")]
    problems += ready.get("warnings", ())
    return f" ({problems[0]})" if problems else ""


def _all_healthy(ready: dict[str, Any]) -> bool:
    """Return whether a ``/ready`` response shows every instance as healthy. The router reports ready before they all are."""
    return bool(ready.get("whole", True)) and all(ok for kind in ("prefill", "decode") for ok in ready.get(kind, {}).values())
