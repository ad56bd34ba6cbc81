"""Times reads of prefixes from a second sidecar's store, in turn with a plain socket that moves the same bytes.

The timed call is ``lookup_blocks``, which asks the directory, allocates blocks in a full store and fetches them. The socket is
one open loopback connection for every path, with one request and no framing. The run fails unless every byte is right and each
block came from the peer exactly once, over the chosen path.
"""

from __future__ import annotations

import json
import os
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack, closing
from dataclasses import asdict, dataclass
from functools import partial
from itertools import product
from pathlib import Path as FilePath
from statistics import median

import numpy as np
from rich import box
from rich.console import Console
from rich.progress import track
from rich.table import Table

from kvferry.bench.transfer.memory import Region
from kvferry.bench.transfer.processes import PairError
from kvferry.bench.validation import require_memory, require_values
from kvferry.common.values import format_size
from kvferry.errors import ConfigError, InternalError, PeerUnavailableError
from kvferry.kvstore.arena import create_arena
from kvferry.types import Path
from kvferry.workers.device.pages import Bytes
from tests.benchmarks.store.config import BenchStoreConfig
from tests.benchmarks.store.prefix_sources import BLOCK_UNIT_BYTES, PlainSocket, Sidecars

_WARM_UP_ROUNDS = 1  # It opens the connections, and touches the memory.
# A round repeats a small size, whose timings are noisier, until it has this many prefixes or bytes.
_MAX_REPEATS = 8
_REPEATED_BYTES = 16 << 20
# Lets the work that follows a read finish, such as its report, so that the next one does not compete with it.
_SETTLE_SECONDS = 0.01
_NUM_COPIES = 6  # A round's prefixes are in the source, in the target, and twice in each store.


@dataclass(frozen=True, slots=True)
class PrefixRow:
    """The median time and throughput in GB/s (10⁹ bytes) of ``kvferry`` and ``socket``, for prefixes of one size."""

    op: str
    path: str
    block_bytes: int
    total_bytes: int
    gbps: dict[str, float]
    microseconds: dict[str, float]


def run_prefixes(config: BenchStoreConfig) -> int:
    """Run the benchmark. Raises InternalError if a read misses, returns wrong data or takes another path."""
    require_values(sizes=config.sizes, totals=config.totals)
    for block_bytes in config.sizes:
        _check_size(config, block_bytes)
    setups = list(product(config.paths, config.sizes))
    rows = []
    for path, block_bytes in track(setups, "measuring", console=Console(stderr=True), transient=True, auto_refresh=False):
        try:
            rows += _measure(config, path, block_bytes)
        except PairError as error:
            raise PeerUnavailableError("the plain socket's server did not start", why=str(error)) from error
    if config.json:
        print(json.dumps([asdict(row) for row in rows], indent=2))
    else:
        Console().print(_tabulate(rows))
    return 0


def _check_size(config: BenchStoreConfig, block_bytes: int) -> None:
    if block_bytes % BLOCK_UNIT_BYTES:
        raise ConfigError(
            f"with --paths, --sizes must be multiples of {format_size(BLOCK_UNIT_BYTES)}",
            why=f"{block_bytes} bytes is not",
            hint="Give a size such as 64KiB.",
        )
    num_blocks = _plan_prefixes(config.totals, block_bytes)[-1].stop + 1
    require_memory(_NUM_COPIES * num_blocks * block_bytes, "Lower --totals or --sizes.")


def _tabulate(rows: list[PrefixRow]) -> Table:
    table = Table("path", "block", "prefix", "kvferry", "socket", "difference", box=box.SIMPLE, caption="ms per prefix (GB/s)")
    for row in rows:
        cells = [f"{row.microseconds[name] / 1e3:.2f} ({gbps:.2f})" for name, gbps in row.gbps.items()]
        difference = (row.microseconds["kvferry"] - row.microseconds["socket"]) / 1e3
        table.add_row(row.path, format_size(row.block_bytes), format_size(row.total_bytes), *cells, f"{difference:+.2f}")
    return table


def _plan_prefixes(totals: tuple[int, ...], block_bytes: int) -> list[slice]:
    """Return the blocks of each prefix of a round. No two prefixes share memory, so none is in the CPU's cache from another."""
    prefixes = []
    first = 0
    for total in totals:
        num_blocks = -(-total // block_bytes)
        num_repeats = max(1, min(_MAX_REPEATS, _REPEATED_BYTES // (num_blocks * block_bytes)))
        for _ in range(num_repeats):
            prefixes.append(slice(first, first + num_blocks))
            first += num_blocks
    return prefixes


def _measure(config: BenchStoreConfig, path: Path, block_bytes: int) -> list[PrefixRow]:
    prefixes = _plan_prefixes(config.totals, block_bytes)
    nbytes = (prefixes[-1].stop + 1) * block_bytes  # One block more leaves the stores room for a round's marker.
    seconds: dict[int, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    with ExitStack() as stack:
        folder = FilePath(stack.enter_context(tempfile.TemporaryDirectory()))
        with closing(create_arena(nbytes, None)) as arena:
            region = Region(os.dup(arena.fd), nbytes)
        stack.callback(os.close, region.fd)
        source = region.pages(block_bytes)
        words = source.view(np.uint64)
        words[:] = np.random.default_rng(0).integers(0, 1 << 64, words.shape, np.uint64)
        target = np.ones_like(source)
        sidecars = Sidecars(stack, config, path, folder, source)
        plain = PlainSocket(stack, folder, region)
        for number in range(_WARM_UP_ROUNDS + config.rounds):
            words[:, 0] = number  # An earlier round's block must not pass for this one's.
            keys = [f"{number}-{block}" for block in range(len(source))]
            for rows in prefixes:
                sidecars.store(keys[rows], rows)
            sidecars.wait_for_directory()
            for rows in prefixes:
                by_name = seconds[source[rows].nbytes]
                by_name["kvferry"].append(_time(partial(sidecars.fetch, keys[rows])))
                by_name["socket"].append(_time(partial(plain.fetch, rows.start * block_bytes, target[rows])))
                _verify("the socket", source[rows], target[rows])
                sidecars.copy_out(keys[rows], target[rows])
                _verify("kvferry", source[rows], target[rows])
            sidecars.check_path()
            if number < _WARM_UP_ROUNDS:
                seconds.clear()
    return [_summarize(path, block_bytes, total_bytes, by_name) for total_bytes, by_name in seconds.items()]


def _time(call: Callable[[], None]) -> float:
    time.sleep(_SETTLE_SECONDS)
    started = time.perf_counter()
    call()
    return time.perf_counter() - started


def _verify(name: str, sent: Bytes, received: Bytes) -> None:
    """Raise InternalError if the bytes differ, and clear ``received`` for the next read."""
    if not all(map(np.array_equal, sent, received)):
        raise InternalError(f"{name} returned other data than was stored")
    received.fill(0)


def _summarize(path: Path, block_bytes: int, total_bytes: int, seconds: dict[str, list[float]]) -> PrefixRow:
    medians = {name: median(each) for name, each in seconds.items()}
    gbps = {name: total_bytes / each / 1e9 for name, each in medians.items()}
    microseconds = {name: each * 1e6 for name, each in medians.items()}
    return PrefixRow("prefix", path.value, block_bytes, total_bytes, gbps, microseconds)
