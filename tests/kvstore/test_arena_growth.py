"""Growing an arena within a fixed allowance of memory, such as a pod's huge pages."""

import contextlib
import gc
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvferry.config import DaemonConfig
from kvferry.errors import MemoryUnavailableError
from kvferry.kvstore.arena import create_arena
from kvferry.kvstore.daemon.main import serve
from tests.support.daemons import LAYOUT, Worker, eventually, worker_info

MIB = 1 << 20


def count_mapped_bytes(folder):
    lines = (line.split() for line in Path("/proc/self/maps").read_text().splitlines() if str(folder) in line)
    return sum({inode: int(span.split("-")[1], 16) - int(span.split("-")[0], 16) for span, _, _, _, inode, *_ in lines}.values())


@pytest.fixture
async def host(tmp_path, monkeypatch):
    """A sidecar with an arena of 1 MiB, on a host where the mapped arenas may total ``allowance`` bytes."""
    (folder := tmp_path / "arenas").mkdir()

    def create_within_allowance(nbytes, arena_dir, **options):
        if count_mapped_bytes(folder) + nbytes > host.allowance:
            raise MemoryUnavailableError("out of huge pages")
        return create_arena(nbytes, arena_dir, **options)

    @contextlib.asynccontextmanager
    async def attach(nbytes):
        async def is_vacant():
            return node.state.session_or_none is None

        await eventually(is_vacant, "the previous worker has left")
        info = replace(worker_info(layout=LAYOUT.sized(nbytes)), target="")
        async with Worker(config.socket_dir, info) as worker:
            yield worker

    host = SimpleNamespace(allowance=4 * MIB, attach=attach, count_bytes=lambda: count_mapped_bytes(folder))
    monkeypatch.setattr("kvferry.kvstore.daemon.pools.memory.create_arena", create_within_allowance)
    config = DaemonConfig(node="n", socket_dir=tmp_path / "n", pool_bytes=MIB, grow_pool=True, arena_dir=folder)
    gc.disable()  # The memory must not wait for a collection.
    try:
        async with serve(config) as node:
            yield host
    finally:
        gc.enable()


async def test_growing_an_arena_needs_no_more_memory_than_its_final_size(host):
    for nbytes in (2 * MIB, 4 * MIB):
        host.allowance = nbytes
        async with host.attach(nbytes) as worker:
            assert worker.arena.size == host.count_bytes() == nbytes


async def test_process_that_mapped_the_pool_before_it_grew_cannot_write_to_the_new_memory(host):
    async with host.attach(MIB) as worker:
        stale = worker.arena.array
        stale[:] = 1
    async with host.attach(2 * MIB) as worker:
        assert stale.all()
        stale[:] = 2
        assert not worker.arena.array.any()


@pytest.mark.parametrize("allowance", [4 * MIB, 0], ids=["the old size still fits", "another process took the memory"])
async def test_pool_is_still_usable_after_a_failed_attempt_to_grow_its_memory(host, allowance):
    host.allowance = allowance
    with pytest.raises(MemoryUnavailableError, match="out of huge pages"):
        async with host.attach(8 * MIB):
            pass
    assert host.count_bytes() == min(MIB, allowance)
    host.allowance = MIB
    async with host.attach(MIB) as worker:
        assert worker.arena.size == MIB
        worker.arena.array[:] = 1
        assert host.count_bytes() == MIB
