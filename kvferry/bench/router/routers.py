"""Starts the routers under test and sends requests to them."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import signal
import time
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from functools import partial
from os.path import expanduser
from pathlib import Path

import aiohttp

from kvferry.bench.load import send_request
from kvferry.bench.router.engine import HOST, TOKEN
from kvferry.bench.router.workload import Turn
from kvferry.common.children import kill_child
from kvferry.common.installation import build_module_command
from kvferry.common.lifeline import die_with_parent
from kvferry.common.options import environment_of_children
from kvferry.errors import ConfigError, PeerUnavailableError
from kvferry.launch.cluster import directory_of, free_port

# cache_aware routes by prompt, like kvferry, and has every possible hit here. sticky_least_loaded is the best of the policies
# that need clients to name their session in a header.
_PEER_POLICIES = ("cache_aware", "sticky_least_loaded")
_START_SECONDS = 60.0
_MAX_QUOTED = 500
_CPUCLOCK_SCHED = 2


@dataclass(frozen=True, slots=True)
class RouterProcess:
    """A running router and the client session for it."""

    name: str
    pid: int
    session: aiohttp.ClientSession

    def read_cpu_seconds(self) -> float:
        """Return the user and kernel time of all its threads, from the clock that clock_getcpuclockid(3) names."""
        return time.clock_gettime(~self.pid << 3 | _CPUCLOCK_SCHED)

    async def complete(self, turn: Turn, session_id: int = 0, *, stream: bool = False) -> None:
        """Send a chat request. Raises PeerUnavailableError unless every output token arrives."""
        body = {**turn.to_body(), "stream": stream}
        headers = {"x-session-id": str(session_id)}
        response = await send_request(self.session, "/v1/chat/completions", body, self.name, headers)
        response.require(response.text.count(TOKEN) == turn.max_tokens)


def find_executable(name: str, command: str) -> str | None:
    """Resolve the value of the flag ``--name``, or return None if it is empty. Raises ConfigError."""
    path = shutil.which(expanduser(command))  # noqa: PTH111 - Path would drop a leading ./
    if command and not path:
        raise ConfigError(f"--{name} {command} is not an executable", hint=f"Run pip install {name}.")
    return path


def build_own_command(prefills: Sequence[str], decodes: Sequence[str], run_dir: Path) -> list[str]:
    """Return the command line of kvferry's router without its port."""
    directory = f"--directory-listen={directory_of(run_dir)}"
    return build_module_command("kvferry.cli", "router", directory, *_list_common_flags(prefills, decodes))


def build_peer_command(executable: str, prefills: Sequence[str], decodes: Sequence[str], *flags: str) -> list[str]:
    """Return the command line of vllm-router or sglang-router without its port."""
    metrics = f"--prometheus-host={HOST}", f"--prometheus-port={free_port(HOST, 0)}"
    return [executable, *flags, "--worker-startup-check-interval=1", *metrics, *_list_common_flags(prefills, decodes)]


def build_commands(
    vllm_router: str | None, prefills: Sequence[str], decodes: Sequence[str], run_dir: Path
) -> dict[str, list[str]]:
    """Return each router's command line without its port. All keep their default tuning, and none logs requests."""
    commands = {"kvferry": build_own_command(prefills, decodes, run_dir)}
    if vllm_router:
        for policy in _PEER_POLICIES:
            flags = "--vllm-pd-disaggregation", f"--policy={policy}"
            commands[f"vllm-router {policy}"] = build_peer_command(vllm_router, prefills, decodes, *flags)
    return commands


def _list_common_flags(prefills: Sequence[str], decodes: Sequence[str]) -> list[str]:
    return [
        f"--host={HOST}",
        "--log-level=error",
        *(f"--prefill={url}" for url in prefills),
        *(f"--decode={url}" for url in decodes),
    ]


@contextlib.asynccontextmanager
async def spawn(command: Sequence[str], log: Path) -> AsyncIterator[asyncio.subprocess.Process]:
    """Run a process with its output in ``log``, and kill it on exit."""
    with log.open("wb") as output:
        try:
            process = await asyncio.create_subprocess_exec(
                *command,
                env=environment_of_children() | {"NO_PROXY": HOST, "no_proxy": HOST},
                stdin=asyncio.subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                preexec_fn=partial(die_with_parent, signal.SIGKILL),
            )
        except OSError as error:
            raise PeerUnavailableError(f"cannot run {command[0]}", why=error.strerror or str(error)) from error
    try:
        yield process
    finally:
        await kill_child(process)


@contextlib.asynccontextmanager
async def start_router(name: str, command: Sequence[str], run_dir: Path) -> AsyncIterator[RouterProcess]:
    """Yield a router once it has served a disaggregated request. Raises PeerUnavailableError if it does not start."""
    port = free_port(HOST, 0)
    log = run_dir / f"{name}.log"
    deadline = time.monotonic() + _START_SECONDS
    async with (
        spawn([*command, f"--port={port}"], log) as process,
        aiohttp.ClientSession(f"http://{HOST}:{port}", connector=aiohttp.TCPConnector(limit=0)) as session,
    ):
        router = RouterProcess(name, process.pid, session)
        while True:
            try:
                await router.complete(Turn([{"role": "user", "content": "hello"}], 1))
                break
            except PeerUnavailableError as error:
                if process.returncode is not None or time.monotonic() > deadline:
                    why = log.read_text(errors="replace")[-_MAX_QUOTED:].strip() or error.why
                    raise PeerUnavailableError(f"{name} did not start", why=why) from error
            await asyncio.sleep(0.1)
        yield router
