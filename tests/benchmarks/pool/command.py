"""``benchmarks pool``: fills a real sidecar's store and turns it over, while the sidecar reports to a directory."""

from __future__ import annotations

import asyncio
import json
import time
from asyncio.subprocess import PIPE, Process
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from statistics import median

from kvferry.bench.interrupts import run_interruptibly
from kvferry.clock import SystemClock
from kvferry.common.children import kill_child
from kvferry.common.installation import build_module_command
from kvferry.common.options import to_arguments
from kvferry.config import DaemonConfig
from kvferry.control import Empty
from kvferry.errors import ConfigError, InternalError, PeerUnavailableError
from kvferry.launch.cluster import run_directory
from kvferry.proto.codec import api, rpc
from kvferry.proto.codec.channels import Channels
from kvferry.router.main import DirectoryService
from kvferry.security import PeerRole
from kvferry.security.members import use_local_credentials
from tests.benchmarks.pool.config import BenchPoolConfig
from tests.benchmarks.pool.traffic import LAYOUT, MAX_PROMPT_BLOCKS, CountingDirectory, Engine, draw_requests

_NUM_TURNS = 21
_TURN_BLOCKS = 8
_MIN_BLOCKS = 8192  # The agent's conversation must fit.
_STATUS_SECONDS = 1.0
_CALL_SECONDS = 60.0
_SETTLE_SECONDS = 0.02  # Lets the work that follows a response finish, so that it is counted.


@dataclass(frozen=True, slots=True)
class Result:
    """The last two are the sidecar's median CPU times for an agent turn."""

    blocks: int
    blocks_per_second: float
    max_stall_seconds: float
    max_stall_cpu_seconds: float
    heap_bytes_per_block: float
    lookup_seconds: float
    save_seconds: float


def run(config: BenchPoolConfig) -> int:
    """Run the benchmark. Raises InternalError if an agent turn misses its prefix."""
    if config.blocks < _MIN_BLOCKS:
        raise ConfigError(f"--blocks must be at least {_MIN_BLOCKS}")
    with run_directory(None) as run_dir:
        result = run_interruptibly(_measure(config, run_dir))
    if config.json:
        print(json.dumps(asdict(result)))
        return 0
    print(f"{result.blocks:,} blocks, stored at {result.blocks_per_second:,.0f} per second")
    print(f"Longest stall: {1e3 * result.max_stall_seconds:.1f} ms ({1e3 * result.max_stall_cpu_seconds:.1f} ms in CPU time)")
    print(f"Heap: {result.heap_bytes_per_block:.0f} bytes per block")
    print(f"Agent turn: {1e3 * result.lookup_seconds:.1f} ms of CPU to look up, {1e3 * result.save_seconds:.1f} ms to save")
    return 0


class _Sidecar:
    """Talks to the process of the ``sidecar`` module."""

    def __init__(self, process: Process) -> None:
        self._process = process

    def toggle_timing(self) -> None:
        if self._process.stdin:
            self._process.stdin.write(b"\n")

    async def read_line(self) -> bytes:
        if not (self._process.stdout and (line := await self._process.stdout.readline())):
            raise PeerUnavailableError("the sidecar has exited")
        return line

    def read_heap_bytes(self) -> int:
        """Return its private resident memory. That includes the native core's, but not the arena, which is shared."""
        status = Path(f"/proc/{self._process.pid}/status").read_text()
        return 1024 * int(status.partition("RssAnon:")[2].split()[0])

    async def read_cpu_seconds(self) -> float:
        await asyncio.sleep(_SETTLE_SECONDS)
        return time.clock_gettime(~self._process.pid << 3 | 2)  # What clock_getcpuclockid(3) returns on Linux.

    async def stop(self) -> None:
        await kill_child(self._process)


async def _measure(config: BenchPoolConfig, run_dir: Path) -> Result:
    use_local_credentials(PeerRole.ROUTER)
    async with AsyncExitStack() as stack:
        directory = CountingDirectory()
        server = await rpc.new_server([DirectoryService(directory).handlers()])
        target = rpc.bind(server, "127.0.0.1:0", flag="the directory")
        await server.start()
        stack.push_async_callback(rpc.stop, server, 0)
        flags = DaemonConfig(
            socket_dir=run_dir / "s", store_bytes=config.blocks * LAYOUT.block_bytes, eviction=config.eviction, directory=target
        )
        command = build_module_command("tests.benchmarks.pool.sidecar", *to_arguments(flags))
        sidecar = _Sidecar(await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE, start_new_session=True))
        stack.push_async_callback(sidecar.stop)
        await sidecar.read_line()
        heap_before = sidecar.read_heap_bytes()
        engine = Engine()
        stack.push_async_callback(engine.detach)
        control = await engine.open(flags.socket_dir)
        channels = Channels(SystemClock(), _CALL_SECONDS)
        stack.push_async_callback(channels.close)
        sidecar.toggle_timing()
        rate = await _turn_over(
            engine, config, partial(rpc.call, channels.to(control), api.GET_STATUS, Empty(), timeout=_CALL_SECONDS, peer=control)
        )
        await directory.wait_until_quiet()
        sidecar.toggle_timing()
        stall, stall_cpu = json.loads(await sidecar.read_line())
        heap = (sidecar.read_heap_bytes() - heap_before) / config.blocks
        return Result(config.blocks, rate, stall, stall_cpu, heap, *await _time_turns(engine, sidecar))


async def _turn_over(engine: Engine, config: BenchPoolConfig, get_status: Callable[[], Awaitable[object]]) -> float:
    """Serve requests and poll the status as a router does. Return the blocks stored per second."""
    requests = draw_requests(config.blocks, config.new_blocks)
    started = time.monotonic()
    next_status = started
    num_stored = 0
    while num_stored < (1 + config.turnovers) * config.blocks:
        request, acquired = await engine.look_up(*next(requests))
        if time.monotonic() >= next_status:
            next_status = time.monotonic() + _STATUS_SECONDS
            await get_status()
        await engine.save(request, acquired)
        num_stored += request.blocks - acquired.cached_blocks
    return num_stored / (time.monotonic() - started)


async def _time_turns(engine: Engine, sidecar: _Sidecar) -> tuple[float, float]:
    lookups = []
    saves = []
    for turn in range(1 + _NUM_TURNS):
        started = await sidecar.read_cpu_seconds()
        request, acquired = await engine.look_up(-1, MAX_PROMPT_BLOCKS + turn * _TURN_BLOCKS)
        looked_up = await sidecar.read_cpu_seconds()
        await engine.save(request, acquired)
        lookups.append(looked_up - started)
        saves.append(await sidecar.read_cpu_seconds() - looked_up)
        if turn and acquired.cached_blocks != request.blocks - _TURN_BLOCKS:
            raise InternalError("the store has lost the previous turn")
    return median(lookups[1:]), median(saves[1:])
