"""Starts the router and the sidecars under test, and counts the bytes between them."""

from __future__ import annotations

import asyncio
import contextlib
import resource
import signal
import time
from asyncio.subprocess import PIPE, Process
from pathlib import Path
from typing import cast

from kvferry.common.children import kill_child, signal_child
from kvferry.common.installation import build_module_command
from kvferry.common.options import environment_of_children
from kvferry.errors import PeerUnavailableError

_READ_BYTES = 1 << 20


class ProbedProcess:
    """A router or a sidecar that runs under ``probe.py``."""

    def __init__(self, name: str, process: Process, log: Path) -> None:
        self.name = name
        self._process = process
        self._log = log

    @classmethod
    async def start(cls, stack: contextlib.AsyncExitStack, run_dir: Path, name: str, *arguments: str) -> ProbedProcess:
        """Run ``kvferry`` with ``arguments``. Closing ``stack`` kills the process."""
        command = build_module_command("kvferry.bench.scale.probe", *arguments, "--die-with-parent")
        log = run_dir / "logs" / f"{name}.log"
        with log.open("wb") as output:
            process = await asyncio.create_subprocess_exec(
                *command, stdin=PIPE, stdout=PIPE, stderr=output, env=environment_of_children(), start_new_session=True
            )
        stack.push_async_callback(kill_child, process)
        return cls(name, process, log)

    async def read_line(self) -> bytes:
        """Return its next line of output. Raises PeerUnavailableError if it has exited."""
        if line := await cast("asyncio.StreamReader", self._process.stdout).readline():
            return line
        last_lines = self._log.read_text(errors="replace").splitlines()[-3:]
        raise PeerUnavailableError(f"the {self.name} has exited", why=" ".join(last_lines))

    async def take_max_stall(self) -> float:
        """Return the longest stall of its event loop since the previous call, in seconds."""
        cast("asyncio.StreamWriter", self._process.stdin).write(b"\n")
        return float(await self.read_line())

    def read_cpu_seconds(self) -> float:
        return time.clock_gettime(~self._process.pid << 3 | 2)  # What clock_getcpuclockid(3) returns on Linux.

    def read_heap_bytes(self) -> int:
        """Return its private resident memory."""
        status = Path(f"/proc/{self._process.pid}/status").read_text()
        return 1024 * int(status.partition("RssAnon:")[2].split()[0])

    def limit_memory(self, nbytes: int) -> None:
        """Make a sidecar's stores stop growing before its resident size reaches ``nbytes``."""
        resource.prlimit(self._process.pid, resource.RLIMIT_RSS, (nbytes, nbytes))

    async def stop(self) -> None:
        """Let it leave the directory and exit."""
        signal_child(self._process, signal.SIGTERM)
        await self._process.wait()


class CountingRelay:
    """Forwards connections to the Unix socket ``target``. ``num_bytes`` counts what has passed in either direction."""

    def __init__(self, target: Path) -> None:
        self.num_bytes = 0
        self._target = target
        self._connections: set[asyncio.Task[None]] = set()

    async def listen(self, stack: contextlib.AsyncExitStack, path: Path) -> None:
        server = await asyncio.start_unix_server(self._accept, path)
        stack.push_async_callback(self._close_connections)
        stack.callback(server.close)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._connections.add(asyncio.create_task(self._relay(reader, writer)))

    async def _close_connections(self) -> None:
        for task in self._connections:
            task.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)

    async def _relay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer):
            target_reader, target_writer = await asyncio.open_unix_connection(self._target)
            await asyncio.gather(self._copy(reader, target_writer), self._copy(target_reader, writer))

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            while data := await reader.read(_READ_BYTES):
                self.num_bytes += len(data)
                writer.write(data)
                await writer.drain()
