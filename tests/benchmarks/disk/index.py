"""Measures the disk tier's index alone. It needs only an index file, and so 64 bytes of disk space per block."""

from __future__ import annotations

import asyncio
import mmap
import time
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from kvferry.errors import InternalError
from kvferry.kvstore.disk.formats import scan_index
from kvferry.kvstore.disk.index import DiskIndex
from kvferry.kvstore.disk.lifetimes import Lifetimes
from kvferry.kvstore.disk.records import DESCRIPTION_BYTES
from kvferry.kvstore.disk.rows import CHUNK_SLOTS, KEY, PARENT, ROW_WORDS, TENANT, TURN, compute_seals, list_keys
from kvferry.kvstore.eviction.adaptive.history import SHAPE
from kvferry.kvstore.pool.journal import Stored

_PREFIX_BLOCKS = 64
_NUM_PREFIXES = 200
_TICK_SECONDS = 0.001


@dataclass(frozen=True, slots=True)
class IndexFigures:
    """The cost of a full index.

    Attributes:
        lookup_seconds: Time until every record can be looked up.
        open_seconds: Time until blocks can also be written and deleted.
        max_stall_ms: The event loop's longest delay until then.
        max_call_ms: The longest time to find, delete or replace a prefix of 64 blocks.
    """

    blocks: int
    bytes_per_block: float
    lookup_seconds: float
    open_seconds: float
    max_stall_ms: float
    max_call_ms: float


async def measure_index(folder: Path, num_blocks: int) -> IndexFigures:
    """Write an index file in ``folder``, and load it on a thread as a sidecar does. The file is in the page cache."""
    _write_index(folder / "index", num_blocks)
    before = _measure_resident_bytes()
    started = time.perf_counter()

    def load() -> tuple[DiskIndex, float, float]:
        index = DiskIndex(num_blocks, allocated=(), lifetimes=Lifetimes(SHAPE, num_blocks, 0))
        for slots, rows in scan_index(folder):
            index.slots.load(slots, rows)
        lookup_seconds = time.perf_counter() - started
        index.link()
        return index, lookup_seconds, time.perf_counter() - started

    loading = asyncio.create_task(asyncio.to_thread(load))
    max_stall = 0.0
    while not loading.done():
        due = time.perf_counter() + _TICK_SECONDS
        await asyncio.sleep(_TICK_SECONDS)
        max_stall = max(max_stall, time.perf_counter() - due)
    index, lookup_seconds, open_seconds = loading.result()
    if len(index) != num_blocks:
        raise InternalError(f"the index has {len(index)} of {num_blocks} blocks")
    max_call = _time_calls(index)
    bytes_per_block = (_measure_resident_bytes() - before) / num_blocks
    return IndexFigures(num_blocks, bytes_per_block, lookup_seconds, open_seconds, 1e3 * max_stall, 1e3 * max_call)


def _write_index(path: Path, num_blocks: int) -> None:
    rng = np.random.default_rng(1)
    with path.open("wb") as file:
        file.write(bytes(DESCRIPTION_BYTES))
        for first in range(0, num_blocks, CHUNK_SLOTS):
            words = rng.integers(0, 1 << 64, (min(CHUNK_SLOTS, num_blocks - first), ROW_WORDS + 1), np.uint64)
            words[1:, PARENT : PARENT + 2] = words[:-1, KEY : KEY + 2]
            words[::_PREFIX_BLOCKS, PARENT : PARENT + 2] = words[:, TENANT] = 0
            words[:, TURN] = np.arange(len(words)) + first + 1
            words[:, ROW_WORDS] = compute_seals(words)
            file.write(words.data)


def _time_calls(index: DiskIndex) -> float:
    """Return the seconds of the slowest call on prefixes all over the index. Half of the placements evict a block."""
    rng = np.random.default_rng(2)
    longest = 0.0
    for slot in rng.integers(0, len(index), _NUM_PREFIXES) // _PREFIX_BLOCKS * _PREFIX_BLOCKS:
        keys = list_keys(index.slots.rows[slot : slot + _PREFIX_BLOCKS])
        new = list_keys(rng.integers(0, 1 << 64, (2 * _PREFIX_BLOCKS, 2), np.uint64))
        times = [time.perf_counter()]
        index.find(keys)
        times.append(time.perf_counter())
        index.forget_from(keys[:1])
        times.append(time.perf_counter())
        for prefix in (new[:_PREFIX_BLOCKS], new[_PREFIX_BLOCKS:]):
            for key, parent in zip(prefix, (None, *prefix), strict=False):
                index.place(Stored(key, parent), 0)
            times.append(time.perf_counter())
        longest = max(longest, *np.diff(times).tolist())
    return longest


def _measure_resident_bytes() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * mmap.PAGESIZE
