"""One sidecar serves all ranks of an engine. The ranks are real transfer agents without vLLM."""

import asyncio
import gc
import json
import mmap
import socket
import threading
from dataclasses import replace
from pathlib import Path as FilePath

import pytest

from kvferry.cli import blocks
from kvferry.common.options import parse
from kvferry.config import DEFAULT_POOL_BYTES, Common, DaemonConfig, PathPolicy
from kvferry.control import Drain, Empty, FindBlocks
from kvferry.errors import NotFoundError, PeerUnavailableError, StaleGrantError
from kvferry.kvstore.daemon.pools import lifecycle
from kvferry.kvstore.directory.node_json import node_from_json, node_to_json
from kvferry.proto.codec import api, rpc
from kvferry.transfer.regions import Regions
from kvferry.types import Role
from kvferry.workers.vllm.settings import settings_of
from tests.kvstore.daemon.cluster import POOL_BYTES, call, cluster_in, hand_off, offer, wait_for_release
from tests.support.daemons import (
    FINGERPRINT,
    LAYOUT,
    eventually,
    find_store,
    workers_listed,
)


@pytest.mark.parametrize(("sizes", "path"), [((2, 2), "tcp"), ((2, 4), "tcp"), ((2, 1), "shm")])
async def test_ranks_share_one_control_and_data_address(sizes, path, tmp_path):
    async with cluster_in(tmp_path) as cluster:
        node, _ = [await cluster.sidecar(name, path=PathPolicy.parse(path), directory="") for name in "pd"]
        prefill, decode = [await cluster.engine(name, size) for name, size in zip("pd", sizes, strict=True)]
        assert {agent.address for agent, _ in prefill} == {node.control}
        nbytes = await hand_off(prefill, decode)
        report = await call(node.control, api.GET_HANDOFF, "r")
        assert (report.bytes, report.path.value) == (nbytes, path)
        offer(prefill, "declined")
        await call(node.control, api.DECLINE, "declined")
        await wait_for_release(prefill)
        with pytest.raises(StaleGrantError):
            await call(node.control, api.GET_HANDOFF, "declined")


async def test_sidecar_status_describes_its_attached_engine_and_each_ranks_store_pool(tmp_path):
    async with cluster_in(tmp_path) as cluster:
        node = await cluster.sidecar(
            "p", role=Role.PREFILL, engine_url="8100", store_bytes=POOL_BYTES, disk_dir=tmp_path / "disk-{rank}"
        )
        assert node.describe().engine is None
        (agent, _), _ = await cluster.engine("p", 2)
        info = (await call(node.control, api.GET_STATUS, Empty())).info
        assert (info.worker, info.engine.url, info.engine.tp_size) == (None, "http://127.0.0.1:8100", 2)
        assert info.engine.worker.role is Role.PREFILL
        store = (await call(f"{node.control}#store1", api.GET_STATUS, Empty())).info
        assert (store.address.node, store.sidecar, store.endpoint.tcp) == ("p.store1", "p", info.endpoint.tcp)
        assert [node_from_json(node_to_json(each)) for each in (info, store)] == [info, store]
        assert (tmp_path / "disk-1").is_dir()
        with pytest.raises(PeerUnavailableError, match="has no pool 'store2'"):
            await call(f"{node.control}#store2", api.GET_STATUS, Empty())
        await asyncio.to_thread(agent.change_fingerprint, replace(FINGERPRINT, revision="r2"))
        assert node.describe().engine.worker.fingerprint.revision == "r2"


async def test_engine_shutdown_closes_the_descriptors_of_the_shared_memory_arena(tmp_path):
    def list_arenas():
        gc.collect()
        return {fd.stat().st_ino for fd in FilePath("/proc/self/fd").iterdir() if "kvferry-arena" in str(fd.resolve())}

    async def run_engine():
        async with cluster_in(tmp_path) as cluster:
            await cluster.sidecar("p")
            await cluster.engine("p", 2)
            assert list_arenas() - before

    before = list_arenas()
    await run_engine()
    await eventually(lambda: asyncio.sleep(0, list_arenas() <= before), "the arenas are closed", 30)


async def test_sidecar_registers_its_memory_on_a_background_thread_and_not_again_after_an_engine_restart(tmp_path, monkeypatch):
    threads = []
    register = Regions.register

    def record(*args, **kwargs):
        threads.append(threading.current_thread())
        return register(*args, **kwargs)

    monkeypatch.setattr(Regions, "register", record)
    async with cluster_in(tmp_path) as cluster:
        await cluster.sidecar("p")
        await cluster.sidecar("d")
        for name in ("first", "restarted"):
            prefill = await cluster.engine("p", 1)
            decode = await cluster.engine("d", 1)
            await hand_off(prefill, decode, name)
            for agent, _ in (*prefill, *decode):
                await asyncio.to_thread(agent.close)
    assert len(threads) == 2
    assert threading.current_thread() not in threads


async def test_sidecars_default_pool_memory_starts_at_one_page_and_grows_to_fit_the_engines_kv_cache(tmp_path):
    large = replace(LAYOUT, heads=4, blocks=200)
    async with cluster_in(tmp_path) as cluster:
        node, _ = [await cluster.sidecar(name, pool_bytes=DEFAULT_POOL_BYTES, disk_dir=tmp_path / name / "disk") for name in "pd"]
        assert node.arena_bytes == mmap.PAGESIZE
        await hand_off(*[await cluster.engine(name, 2, layout=large) for name in "pd"])
        assert node.arena_bytes >= large.pool_bytes // 2 > POOL_BYTES


@pytest.mark.parametrize("is_rank_first", [False, True])
async def test_required_store_takes_the_pool_bytes_unless_a_rank_has_them(tmp_path, is_rank_first):
    async with cluster_in(tmp_path) as cluster:
        node, _ = [await cluster.sidecar(name) for name in "pd"]
        prefill = await cluster.engine("p", 1) if is_rank_first else None
        store = await find_store(node, tmp_path / "p")
        assert (store.arena_bytes, node.arena_bytes) == (POOL_BYTES, POOL_BYTES if is_rank_first else mmap.PAGESIZE)
        await hand_off(prefill or await cluster.engine("p", 1), await cluster.engine("d", 1))


async def test_drain_waits_for_running_requests_and_migrates_every_ranks_cached_blocks(tmp_path, monkeypatch):
    monkeypatch.setattr(lifecycle, "SETTLED_SECONDS", 0.0)
    async with cluster_in(tmp_path) as cluster:
        leaving, staying = [
            await cluster.sidecar(
                name, store_bytes=POOL_BYTES, path=PathPolicy.TCP, disk_dir=tmp_path / f"disk-{name}", disk_bytes=1 << 20
            )
            for name in "ab"
        ]
        engine, other = [await cluster.engine(name, 2) for name in "ab"]
        stored = []
        for rank in range(2):
            await cluster.store(other[rank][0], rank)
            store, keys = await cluster.store(engine[rank][0], rank)
            await store.seal("r/prefill", (await store.acquire("r/prefill", 3)).blocks, keys)
            await store.release("r/prefill")
            stored.append(keys)
        await workers_listed(tmp_path, 4)
        engine[0][0].num_requests = 2
        async with rpc.connect(leaving.control) as channel:
            waits = 0
            async for progress in rpc.stream(channel, api.DRAIN, Drain(60), 90, "a"):
                assert waits >= 3 or progress.holders == 2
                waits += (progress.handed_over, progress.holders) == (6, 2)
                if waits == 3:
                    engine[0][0].num_requests = 0
        assert waits >= 3
        assert (progress.done, progress.holders) == (True, 0)
        for rank, keys in enumerate(stored):
            assert await call(f"{staying.control}#store{rank}", api.FIND_BLOCKS, FindBlocks(keys)) == 3


async def test_blocks_command_accepts_sidecar_names_and_vllm_response_ids(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(Common, "set_up_tool", lambda *_: None)
    async with cluster_in(tmp_path) as cluster:
        node, other = [await cluster.sidecar(name, store_bytes=POOL_BYTES) for name in ("p", "p.example")]
        recorded = {"cmpl-c5": "cmpl-c5-0-83222783", "chatcmpl-d6": "chatcmpl-d6-9a0b1c2d", "e7": "1_cmpl-e7-0-9a0b1c2d"}
        for rank, (agent, _) in enumerate(await cluster.engine("p", 2)):
            store, keys = await cluster.store(agent, rank)
            for name in recorded.values():
                await store.acquire(f"{name}/prefill", 3, keys)
                await store.release(f"{name}/prefill")
            await store.seal("r/prefill", (await store.acquire("r/prefill", 3)).blocks, keys)
            await store.release("r/prefill")
        targets = ",".join([other.control, *(node.control + pool for pool in ("", "#rank1", "#store0", "#store1"))])

        async def run(*arguments, name="p"):
            assert await asyncio.to_thread(blocks.run, [*arguments, "--daemon", targets, "--node", name, "--json"]) == 0
            return json.loads(capsys.readouterr().out)

        assert [each["node"] for each in await run()] == ["p", "p.rank1", "p.store0", "p.store1"]
        assert [each["total"] for each in await run("list")] == [1]
        assert [each["node"] for each in await run("list", name="p.store1")] == ["p.store1"]
        for given, name in [*recorded.items(), ("cmpl-c5-0-ffffffff", recorded["cmpl-c5"])]:
            explained = await run("explain", given)
            assert [each["request"] for each in explained] == [name]
        for partial in ("cmpl-c", "cmpl", "5"):
            with pytest.raises(NotFoundError, match="no node has a record"):
                await run("explain", partial)
        for action in ("pin", "unpin", "evict"):
            assert [each["blocks"] for each in await run(action, keys[-1].hex(), name="p.store1")] == [3]


async def test_bad_handshakes_do_not_block_the_shared_data_port(tmp_path):
    async with cluster_in(tmp_path) as cluster:
        _, node = [await cluster.sidecar(name, path=PathPolicy.TCP) for name in "pd"]
        engines = [await cluster.engine(name, 2) for name in "pd"]
        for data in (b"", b"k", b"GET / HTTP/1.1\r\n\r\n" * 4):
            cluster.stack.enter_context(socket.create_connection(tuple(node.endpoint.tcp.split(":")))).sendall(data)
        await hand_off(*engines)

        async def is_counted():
            return any(refusal.reason == "protocol" for refusal in node.status().refusals)

        await eventually(is_counted, "counted")


def test_sidecar_and_connector_have_the_same_default_socket_directory():
    assert parse(DaemonConfig, [], {}, prog="daemon").socket_dir == settings_of({}, ranks=8).socket_dir
