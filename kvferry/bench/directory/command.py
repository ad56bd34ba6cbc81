"""``kvferry bench directory``: measures lookup latency, memory per block and the time of a full inventory report."""

from __future__ import annotations

import asyncio
import ctypes
import gc
import itertools
import json
import os
import re
import secrets
import shutil
import subprocess
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from random import Random
from statistics import quantiles
from tempfile import TemporaryDirectory

from rich import box
from rich.progress import BarColumn, Progress, TextColumn, TimeRemainingColumn
from rich.table import Table

from kvferry.bench.directory.config import BACKENDS, BenchDirectoryConfig
from kvferry.bench.interrupts import run_interruptibly
from kvferry.bench.validation import require_values
from kvferry.clock import SystemClock
from kvferry.common.installation import build_module_command
from kvferry.common.printable import escape_unprintable
from kvferry.common.redact import redact
from kvferry.common.terminal import create_console
from kvferry.errors import ConfigError, InternalError, PeerUnavailableError
from kvferry.handoff import DataEndpoint
from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.membership.directory_client import GrpcDirectory, open_directory
from kvferry.kvstore.directory import Directory, EmbeddedDirectory, InventoryReport
from kvferry.kvstore.directory.placements import NOTHING
from kvferry.kvstore.directory.sparse_contents import SparseContents
from kvferry.kvstore.pool import BlockPool
from kvferry.node import NodeInfo
from kvferry.proto.codec import api
from kvferry.security import PeerRole
from kvferry.security.members import use_local_credentials
from kvferry.types import Incarnation, NodeAddress, NodeId, OwnerId

_CHAIN_BLOCKS = 512
_NUM_LOOKUPS = 1000
_RESYNC_BLOCKS = 100_000
_NODE_TTL_SECONDS = 3600.0
_START_SECONDS = 60.0
_CALL_SECONDS = 60.0  # Long enough that a stalled machine slows a call instead of aborting the benchmark.


@dataclass(frozen=True, slots=True)
class DirectoryRow:
    """Results for one directory backend.

    Attributes:
        lookup_p50_ms: Median latency of looking up a chain of 512 keys that one node stores.
        bytes_per_block: Memory growth of the process that holds the placements, per block.
        report_seconds: Time for an additional node to report an inventory of 100,000 blocks.
        report_bytes_per_block: Size of the reports as gRPC messages, per stored block. Redis also gets the names of its keys.
    """

    against: str
    blocks: int
    nodes: int
    lookup_p50_ms: float
    lookup_p99_ms: float
    bytes_per_block: float
    report_seconds: float
    report_bytes_per_block: float = 0.0


@dataclass(frozen=True, slots=True)
class _Backend:
    """A directory under test. ``process`` is the PID that holds its data, or None if the Redis at ``url`` does."""

    directory: Directory
    process: int | None
    url: str = ""

    async def used_bytes(self) -> int:
        return await _read_redis_memory(self.url) if self.process is None else _read_rss(self.process)


def run(config: BenchDirectoryConfig) -> int:
    """Measure each backend in turn and return exit status 0. Raises ConfigError for invalid options or a missing Redis."""
    _check_config(config)
    console = create_console(stderr=True)
    columns = (
        TextColumn("{task.description}", markup=False),
        BarColumn(),
        TextColumn("{task.percentage:.0f}%"),
        TimeRemainingColumn(),
    )
    with Progress(*columns, console=console, transient=True) as progress:
        rows = []
        for against in config.against:
            bar = progress.add_task(escape_unprintable(redact(against)), total=config.nodes + _NUM_LOOKUPS)
            rows.append(run_interruptibly(_measure(config, against, lambda bar=bar: progress.advance(bar))))  # type: ignore[misc]
    if config.json:
        print(json.dumps({"rows": [asdict(row) for row in rows]}))
    else:
        _show(rows)
    return 0


def _check_config(config: BenchDirectoryConfig) -> None:
    require_values(against=config.against)
    if config.blocks < _CHAIN_BLOCKS * config.nodes:
        raise ConfigError(
            f"--blocks {config.blocks} is too few for {config.nodes} nodes",
            why=f"each node needs at least {_CHAIN_BLOCKS} blocks",
        )
    if "redis" in config.against and shutil.which("redis-server") is None:
        raise ConfigError("redis-server is not installed", hint="Install it, or pass --against embedded,grpc.")
    for against in config.against:
        if against not in BACKENDS:
            open_directory(against)  # Validates the URL without connecting.


async def _measure(config: BenchDirectoryConfig, against: str, step: Callable[[], None]) -> DirectoryRow:
    async with _open_backend(against) as backend:
        directory = backend.directory
        nodes = [_make_node(number) for number in range(config.nodes)]
        # Reports are built beforehand, so that the pools' memory is not counted as the embedded directory's.
        reports = [_build_reports(node.address, number, config.blocks // config.nodes) for number, node in enumerate(nodes)]
        before = await backend.used_bytes()
        for node, own_reports in zip(nodes, reports, strict=True):
            await directory.announce(node, _NODE_TTL_SECONDS)
            for report in own_reports:
                await directory.report(report)
            step()
        used = await backend.used_bytes() - before
        seconds = []
        random = Random(0)
        for _ in range(_NUM_LOOKUPS):
            number = random.randrange(config.nodes)
            chain = _generate_keys(number, _CHAIN_BLOCKS)
            start = time.perf_counter()
            found = await directory.locate(chain)
            seconds.append(time.perf_counter() - start)
            if [(replica.address, replica.blocks) for replica in found] != [(nodes[number].address, _CHAIN_BLOCKS)]:
                raise InternalError("a lookup returned wrong placements", why=f"expected {nodes[number].address}, got {found}")
            step()
        another = _make_node(config.nodes)
        await directory.announce(another, _NODE_TTL_SECONDS)
        pool = _fill_pool(config.nodes, _RESYNC_BLOCKS)
        start = time.perf_counter()
        await _resync(directory, another.address, pool)
        resync_seconds = time.perf_counter() - start
        for node in (*nodes, another):
            await directory.withdraw(node.address)
    percentiles = quantiles(seconds, n=100)
    blocks = config.blocks // config.nodes * config.nodes
    report_bytes = sum(api.REPORT_INVENTORY.request.write(report).ByteSize() for report in itertools.chain(*reports))
    latencies = percentiles[49] * 1e3, percentiles[98] * 1e3
    return DirectoryRow(redact(against), blocks, config.nodes, *latencies, used / blocks, resync_seconds, report_bytes / blocks)


def _generate_keys(number: int, blocks: int) -> list[BlockKey]:
    """Generate a node's block keys deterministically. A shorter list is a prefix of a longer one."""
    random = Random(number)
    return [BlockKey(random.randbytes(16)) for _ in range(blocks)]


def _fill_pool(number: int, num_blocks: int) -> BlockPool:
    """Return a node's pool, which is full of prefixes of _CHAIN_BLOCKS."""
    pool = BlockPool(num_blocks)
    keys = _generate_keys(number, num_blocks)
    owner = OwnerId("bench")
    for first in range(0, num_blocks, _CHAIN_BLOCKS):
        chain = keys[first : first + _CHAIN_BLOCKS]
        pool.seal(owner, pool.acquire(owner, (), len(chain), None, 0.0).blocks, chain)
        pool.release(owner)
    return pool


def _build_reports(address: NodeAddress, number: int, num_blocks: int) -> list[InventoryReport]:
    """Return the reports that a sidecar sends for a full pool."""
    pool = _fill_pool(number, num_blocks)
    contents = SparseContents(address, pool, pool, None)
    reports: list[InventoryReport] = []
    while contents.has_work or contents.inventory.num_unreported:
        contents.step()
        report = contents.inventory.report()
        contents.inventory.confirm(report, NOTHING)
        reports.append(replace(report, anew=not reports))
    return reports


async def _resync(directory: Directory, address: NodeAddress, pool: BlockPool) -> None:
    """List a pool's blocks and report them, as a sidecar does."""
    contents = SparseContents(address, pool, pool, None)
    while contents.has_work or not contents.inventory.is_reported:
        contents.step()
        report = contents.inventory.report()
        if not contents.inventory.confirm(report, await directory.report(report)):
            raise InternalError("the directory lost an inventory report", hint="Check that no other benchmark is using it.")


def _make_node(number: int) -> NodeInfo:
    address = NodeAddress(NodeId(f"bench-{number}"), Incarnation(secrets.token_hex(8)))
    return NodeInfo(address, "127.0.0.1:1", DataEndpoint("bench", "/nowhere", "127.0.0.1:1"), None)


@asynccontextmanager
async def _open_backend(against: str) -> AsyncIterator[_Backend]:
    """Open a directory backend. If it needs a server process, start one and kill it on exit."""
    use_local_credentials(PeerRole.SIDECAR)
    if against == "embedded":
        yield _Backend(EmbeddedDirectory(SystemClock()), os.getpid())
        return
    with TemporaryDirectory(prefix="kvferry-bench-") as folder:
        match against:
            case "grpc":
                target = f"unix:{folder}/directory.sock"
                command = build_module_command("kvferry.cli", "router", "--port=0", f"--directory-listen={target}")
            case "redis":
                target = f"unix://{folder}/redis.sock?socket_timeout={_CALL_SECONDS}"
                command = ["redis-server", "--port", "0", "--unixsocket", f"{folder}/redis.sock", "--save", "", "--dir", folder]
            case _:
                target = against
                command = []
        directory = GrpcDirectory(target, _CALL_SECONDS) if against == "grpc" else open_directory(target)
        process = _spawn(command) if command else None
        try:
            await _wait_until_ready(directory, _START_SECONDS if command else 0)
            yield _Backend(directory, process.pid if process is not None and against == "grpc" else None, target)
        finally:
            await directory.close()
            if process is not None:
                process.kill()
                process.wait()


def _spawn(command: list[str]) -> subprocess.Popen[bytes]:
    return subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)


async def _wait_until_ready(directory: Directory, seconds: float) -> None:
    deadline = time.monotonic() + seconds
    while True:
        try:
            await directory.nodes()
            return
        except PeerUnavailableError:
            if time.monotonic() > deadline:
                raise
            await asyncio.sleep(0.05)


def _read_rss(process: int) -> int:
    while gc.collect():  # A pool takes more than one pass.
        pass
    # The embedded directory would otherwise reuse, or cause the release of, memory that this process has freed.
    if trim := getattr(ctypes.CDLL(None), "malloc_trim", None):
        trim(0)
    found = re.search(r"VmRSS:\s+(\d+) kB", Path(f"/proc/{process}/status").read_text())
    return int(found[1]) * 1024 if found else 0


async def _read_redis_memory(url: str) -> int:
    """Return the bytes of memory in use, summed over all Redis servers that hold placements."""
    from kvferry.kvstore.directory.redis_link import RedisLink, Script  # The Redis client is an optional dependency.

    link = RedisLink(url)
    try:
        script = "return redis.call('INFO', 'server') .. redis.call('INFO', 'memory')"
        replies = await link.run([Script(script, (f"{{{number}}}",)) for number in range(64 if link.is_cluster else 1)])
    finally:
        await link.close()
    servers = {}
    for reply in replies:
        fields = dict(_parse_info(reply.decode()))
        servers[fields["run_id"]] = int(fields["used_memory"])
    return sum(servers.values())


def _parse_info(info: str) -> Iterator[tuple[str, str]]:
    for line in info.splitlines():
        name, colon, value = line.partition(":")
        if colon:
            yield name, value


def _show(rows: list[DirectoryRow]) -> None:
    table = Table(box=box.SIMPLE, title=f"Placement directory, {_CHAIN_BLOCKS} keys per lookup", title_justify="left")
    table.add_column("directory")
    resync = f"{_RESYNC_BLOCKS:,}-block resync, s"
    for name in ("blocks", "nodes", "lookup p50 ms", "p99 ms", "bytes per block", resync, "reported bytes per block"):
        table.add_column(name, justify="right")
    for row in rows:
        figures = (row.lookup_p50_ms, row.lookup_p99_ms, row.bytes_per_block, row.report_seconds, row.report_bytes_per_block)
        table.add_row(row.against, f"{row.blocks:,}", str(row.nodes), *(f"{figure:.2f}" for figure in figures))
    create_console().print(table)
