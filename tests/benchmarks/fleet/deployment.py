"""Starts Redis, the mock instances and a router."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
from asyncio.subprocess import DEVNULL, PIPE, Process
from collections.abc import Awaitable, Callable
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, cast

from kvferry.bench.router.engine import HOST, listen
from kvferry.common.children import kill_child
from kvferry.common.installation import build_module_command
from kvferry.common.options import environment_of_children
from kvferry.errors import ConfigError, PeerUnavailableError
from kvferry.kvstore.daemon.membership.directory_client import open_directory
from kvferry.kvstore.directory import Directory
from kvferry.launch.cluster import free_port
from kvferry.security import PeerRole
from kvferry.security.members import use_local_credentials
from tests.benchmarks.fleet.engines import MockEngines
from tests.benchmarks.fleet.sidecars import MockSidecar

TTL_SECONDS = 3600.0
"""Nodes are announced once. Renewals would take the benchmark a core, and never reach a router."""

_START_SECONDS = 180.0


class Deployment:
    """Closing ``stack`` stops everything that was started."""

    directory: Directory
    engines: MockEngines
    redis: Process
    router: Process

    def __init__(self, stack: contextlib.AsyncExitStack) -> None:
        self._stack = stack
        self._folder = stack.enter_context(TemporaryDirectory(prefix="kvferry-bench-"))
        self._redis_url = f"unix://{self._folder}/redis.sock?socket_timeout=30"
        self._engine_port = 0
        self.url = ""

    async def start_redis(self) -> None:
        if shutil.which("redis-server") is None:
            raise ConfigError("redis-server is not installed", hint="On Debian, run: apt-get install redis-server")
        self.directory = directory = open_directory(self._redis_url)
        flags = ("--port", "0", "--unixsocket", f"{self._folder}/redis.sock", "--save", "", "--dir", self._folder)
        self.redis = await self._spawn("redis-server", *flags, stdout=DEVNULL)
        self._stack.push_async_callback(directory.close)

        async def is_up() -> bool:
            with contextlib.suppress(PeerUnavailableError):
                return not await directory.nodes()
            return False

        await wait_until(is_up, "Redis did not start")

    async def start_instances(self, num_instances: int, cache_tokens: int) -> None:
        use_local_credentials(PeerRole.SIDECAR)
        self.engines = MockEngines(num_instances, cache_tokens)
        self._engine_port = await self._stack.enter_async_context(listen(self.engines.application))
        self._stack.callback(asyncio.create_task(self.engines.change_caches()).cancel)
        for index in range(num_instances):
            await self.add_instance(index)

    async def add_instance(self, index: int) -> None:
        sidecar = MockSidecar(index, f"http://{HOST}:{self._engine_port}/{index}")
        await sidecar.start(self._stack)
        for node in sidecar.nodes:
            await self.directory.announce(node, TTL_SECONDS)

    async def start_router(self) -> None:
        port = free_port(HOST, 0)
        self.url = f"http://{HOST}:{port}"
        program = build_module_command("tests.benchmarks.fleet.probe", "router")
        flags = (f"--host={HOST}", f"--port={port}", f"--directory={self._redis_url}", "--log-level=error", "--die-with-parent")
        self.router = await self._spawn(*program, *flags, stdin=PIPE, stdout=PIPE, env=environment_of_children())

    async def probe(self, command: str) -> float:
        """Return the response to one of the commands in ``probe.py``."""
        cast("asyncio.StreamWriter", self.router.stdin).write(f"{command}\n".encode())
        if not (line := await cast("asyncio.StreamReader", self.router.stdout).readline()):
            raise PeerUnavailableError("the router has exited")
        return float(line)

    def read_router_bytes(self) -> int:
        return int(Path(f"/proc/{self.router.pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")

    async def _spawn(self, *command: str, **options: Any) -> Process:
        process = await asyncio.create_subprocess_exec(*command, **options)
        self._stack.push_async_callback(kill_child, process)
        return process


async def wait_until(condition: Callable[[], Awaitable[bool]], failure: str) -> None:
    try:
        async with asyncio.timeout(_START_SECONDS):
            while not await condition():  # noqa: ASYNC110 - another process changes this
                await asyncio.sleep(0.1)
    except TimeoutError:
        raise PeerUnavailableError(f"{failure} within {_START_SECONDS:g} s") from None
