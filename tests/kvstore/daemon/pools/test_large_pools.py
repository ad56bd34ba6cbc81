"""Engines and probes wait for a sidecar that is allocating, and its pools go to the NUMA nodes of their GPUs."""

import asyncio
import os
import threading
import time
from dataclasses import replace
from types import SimpleNamespace

import httpx
import pytest

from kvferry import Client
from kvferry.config import DaemonConfig
from kvferry.control import OpenRank
from kvferry.errors import DeadlineExceededError, MemoryUnavailableError, Stage, Where
from kvferry.kvstore import progress
from kvferry.kvstore.arena import create_arena
from kvferry.kvstore.daemon.main import serve
from kvferry.kvstore.daemon.pools import memory
from kvferry.kvstore.numa import NumaNode
from kvferry.proto.codec import api
from kvferry.workers import attachment
from kvferry.workers.attachment import keep_attached, request_pool
from kvferry.workers.vllm.handoff.agent import TransferAgent
from kvferry.workers.vllm.settings import Settings
from tests.fakes.vllm import free_port
from tests.router.conftest import patient_router  # noqa: F401
from tests.support.daemons import LAYOUT, Worker, eventually, worker_info

MIB = 1 << 20
ENGINE = replace(worker_info(layout=replace(LAYOUT, blocks=9), context=8), target="")


@pytest.fixture
def slow_host(monkeypatch):
    """Arenas of 2 MiB take until ``finish`` is set. The waiters' clock stands at the last progress, plus ``idle_seconds``."""
    host = SimpleNamespace(finish=threading.Event(), idle_seconds=0.0, num_checks=0, reported_at=0.0)

    def create_slowly(nbytes, arena_dir, *, on_progress, **options):
        if nbytes == 2 * MIB:
            on_progress(MIB)
            host.reported_at = time.time()
            assert host.finish.wait(120)
        return create_arena(nbytes, arena_dir, **options)

    class Now:
        def __sub__(self, _):
            host.num_checks += 1
            return host.idle_seconds

    async def wait_for_checks():
        await eventually(lambda: asyncio.sleep(0, host.num_checks >= 3), "the timeout has passed three times", 60)

    host.wait_for_checks = wait_for_checks
    monkeypatch.setattr(memory, "create_arena", create_slowly)
    monkeypatch.setattr(memory, "_try_sparse", lambda *_: None)  # As on a host without file locks.
    monkeypatch.setattr(progress, "time", SimpleNamespace(**{**vars(time), "time": Now}))
    yield host
    host.finish.set()


@pytest.mark.parametrize("pool", ["primary", "store"])
async def test_vllm_waits_and_the_sidecar_is_healthy_but_not_ready_while_it_allocates_its_pool(tmp_path, slow_host, pool):
    sizes = {"pool_bytes": 2 * MIB} if pool == "primary" else {"pool_bytes": MIB, "store_bytes": 2 * MIB}
    config = DaemonConfig(node="n", socket_dir=tmp_path / "s", metrics_listen=f"127.0.0.1:{free_port()}", **sizes)
    stop = asyncio.Event()

    async def run_sidecar():
        async with serve(config):
            await stop.wait()

    sidecar = asyncio.create_task(run_sidecar())
    config.socket_dir.mkdir(0o700)
    (config.socket_dir / "progress").touch()
    agent = TransferAgent(Settings(config.socket_dir, attach_seconds=0.02), ENGINE, wants_store=True)
    starting = asyncio.create_task(asyncio.to_thread(agent.start))
    try:
        await eventually(lambda: asyncio.sleep(0, slow_host.reported_at), "the allocation has begun", 60)
        await slow_host.wait_for_checks()
        url = f"http://{config.metrics_listen}"
        async with httpx.AsyncClient(base_url=url, trust_env=False, verify=False, timeout=60) as http:  # noqa: S501
            health, ready, metrics = [await http.get(route) for route in ("/health", "/ready", "/metrics")]
        assert (health.status_code, ready.status_code, metrics.status_code) == (200, 503, 200)
        assert health.json()["progress"] == [f"allocating 0.0 GiB for {'n' if pool == 'primary' else 'n.store0'}: 50%"]
        assert not starting.done()
        slow_host.finish.set()
        await starting
        assert agent.connection.select_session() is not None
    finally:
        slow_host.finish.set()
        slow_host.idle_seconds = 1.0
        await starting
        await asyncio.to_thread(agent.close)
        stop.set()
        await sidecar
    assert not (config.socket_dir / "progress").exists()


@pytest.mark.parametrize("stalls", [False, True])
async def test_client_waits_past_its_timeout_only_while_the_sidecar_makes_allocation_progress(tmp_path, slow_host, stalls):
    config = DaemonConfig(socket_dir=tmp_path / "s", pool_bytes=MIB, store_bytes=2 * MIB)
    async with serve(config):
        (config.socket_dir / "progress").touch()
        client = Client(None, config.socket_dir, timeout=0.02)
        putting = asyncio.create_task(asyncio.to_thread(client.put_value, "key", b"value"))
        try:
            await slow_host.wait_for_checks()
            assert not putting.done()
            if stalls:
                slow_host.idle_seconds = 1.0
                with pytest.raises(DeadlineExceededError):
                    await putting
            else:
                slow_host.finish.set()
                await putting
                assert await asyncio.to_thread(client.get_value, "key", timeout=60) == b"value"
        finally:
            slow_host.finish.set()
            await asyncio.to_thread(client.close)


def test_timeout_for_the_sidecar_counts_from_its_last_progress_report(tmp_path):
    assert progress.extend_wait(tmp_path, 3600) == 0
    progress.Progress(tmp_path).report(None, "working")
    assert 3000 < progress.extend_wait(tmp_path, 3600) <= 3600
    for offset in (-4000, 4000):
        os.utime(tmp_path / "progress", (0, time.time() + offset))
        assert progress.extend_wait(tmp_path, 3600) == 0


def test_long_memory_registration_is_reported_as_progress_while_it_uses_cpu_time(tmp_path, monkeypatch):
    monkeypatch.setattr(progress, "_POLL_SECONDS", 0.001)
    shown = progress.Progress(tmp_path)
    deadline = time.monotonic() + 60
    with shown.track(1), shown.watch_thread(1, "registering"):
        while shown.describe() != ["registering"]:
            assert time.monotonic() < deadline
    assert shown.describe() == []
    assert (tmp_path / "progress").exists()


async def test_engine_retries_while_a_restarted_sidecar_lacks_memory(tmp_path, monkeypatch):
    """Its ranks may still be unpinning the previous sidecar's arenas."""
    monkeypatch.setattr(attachment, "_MEMORY_RETRY_SECONDS", 0.001)
    config = DaemonConfig(socket_dir=tmp_path / "s", pool_bytes=4096, grow_pool=True)
    sessions = asyncio.Queue()
    refusals = []

    def create(nbytes, arena_dir, **options):
        if nbytes > 4096 and refusals:
            raise refusals.pop()
        return create_arena(nbytes, arena_dir, **options)

    async def on_lost(_):
        session.arena.close()

    monkeypatch.setattr(memory, "create_arena", create)
    engine = asyncio.create_task(
        keep_attached(config.socket_dir, replace(ENGINE, layout=LAYOUT.sized(MIB)), sessions.put, on_lost)
    )
    try:
        for _ in range(2):
            async with serve(config), asyncio.timeout(60):
                session = await sessions.get()
                assert not refusals
            refusals += [MemoryUnavailableError("no memory", where=Where(stage=Stage.START))] * 2
    finally:
        engine.cancel()


@pytest.fixture
def full_stores(monkeypatch):
    """Give stores all their memory at once, as on a host that cannot grow them."""
    monkeypatch.setattr(memory, "_try_sparse", lambda *_: None)


@pytest.mark.usefixtures("full_stores")
@pytest.mark.parametrize("options", [{"pool_bytes": MIB}, {"pool_bytes": 4096, "grow_pool": True}])
@pytest.mark.parametrize("num_store_ranks", [1, 4])
async def test_pools_use_the_numa_node_of_their_gpu_and_a_shared_store_uses_all_nodes(
    tmp_path, monkeypatch, options, num_store_ranks
):
    nodes = [NumaNode(each, frozenset({each})) for each in range(2)]
    placed = []
    gpus = {f"0000:{rank}b:00.0": SimpleNamespace(numa_node=rank // 2, path=()) for rank in range(4)}

    def create(nbytes, arena_dir, *, nodes, **_):
        placed.append((nbytes, [node.number for node in nodes]))
        return create_arena(nbytes, arena_dir)

    for name, replacement in (("list_nodes", lambda: nodes), ("locate_pci_device", gpus.get), ("create_arena", create)):
        monkeypatch.setattr(memory, name, replacement)
    config = DaemonConfig(socket_dir=tmp_path / "s", store_bytes=2 * MIB, **options)
    layout = LAYOUT.sized(MIB)
    async with serve(config):
        placed.clear()
        for rank, address in enumerate(gpus):
            first = rank - rank % num_store_ranks
            opening = OpenRank("vllm", rank, rank, 4, True, 1, 0, num_store_ranks, first, pci_address=address)
            opening = replace(opening, is_store_block_major=True)
            pools = await request_pool(config.socket_dir, api.OPEN_RANK, opening)
            async with Worker(config.socket_dir / pools.transfer, replace(ENGINE, layout=layout, pci_address=address)):
                pass
    assert [each for size, each in placed if 4096 < size <= MIB] == [[0], [0], [1], [1]]
    assert [each for size, each in placed if size > MIB] == ([[0, 1]] if num_store_ranks > 1 else [[0], [0], [1], [1]])


@pytest.mark.usefixtures("full_stores")
@pytest.mark.parametrize(
    ("gpu_nodes", "fields", "expected"),
    [
        ("0011", {}, "00001111"),
        ("1010", {}, "11001100"),
        ("1111", {}, "11111111"),
        ("0--1", {}, "00001111"),  # Two ranks are late.
        ("1---", {}, "01010101"),
        ("0011", {"is_store_block_major": True}, "01010101"),
        ("01", {"tp_size": 2}, "01010101"),  # Two engines share the pool.
    ],
)
async def test_each_ranks_part_of_a_shared_store_is_on_its_numa_node(tmp_path, monkeypatch, gpu_nodes, fields, expected):
    thread = threading.local()
    placed = {}
    monkeypatch.setattr(memory, "list_nodes", lambda: [NumaNode(each, frozenset()) for each in range(2)])
    monkeypatch.setattr(memory, "locate_pci_device", lambda address: address and SimpleNamespace(numa_node=int(address)))
    monkeypatch.setattr("kvferry.kvstore.populating.prefer_node", lambda node: setattr(thread, "node", node.number))
    monkeypatch.setattr("kvferry.kvstore.arena._CHUNK_BYTES", MIB)
    if "-" in gpu_nodes:
        monkeypatch.setattr("kvferry.kvstore.daemon.pools.placement._MAX_WAIT_SECONDS", 0.01)

    def record(fd, start, _):
        if os.fstat(fd).st_size == 8 * MIB:
            placed[start] = str(thread.node)

    monkeypatch.setattr(os, "posix_fallocate", record)
    config = DaemonConfig(socket_dir=tmp_path / "s", store_bytes=2 * MIB, pool_bytes=4096)
    ranks = [OpenRank("vllm", rank, rank, 4, True, num_store_ranks=4, pci_address=node) for rank, node in enumerate(gpu_nodes)]
    requests = [replace(each, **fields) for each in ranks if each.pci_address != "-"]
    async with serve(config):
        await asyncio.gather(*(request_pool(config.socket_dir, api.OPEN_RANK, each) for each in requests))
    assert "".join(placed[start] for start in sorted(placed)) == expected
