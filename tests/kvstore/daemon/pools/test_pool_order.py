"""A store pool is ordered for device copies in memory, and keeps the released order on disks, in objects and for old engines."""

import asyncio
import contextlib
import struct
from dataclasses import replace

import numpy as np
import pytest

from kvferry.config import DaemonConfig
from kvferry.control import Empty
from kvferry.errors import PeerUnavailableError, ProtocolError
from kvferry.kvstore.daemon.main import serve
from kvferry.kvstore.disk.records import DESCRIPTION_BYTES, read_records
from kvferry.layout import Axis
from kvferry.proto.codec import api
from kvferry.types import Role, Verify
from kvferry.workers.session.sharing import Share
from tests.kvstore.daemon.cluster import call, cluster_in
from tests.support import released
from tests.support.daemons import Daemon, Worker, eventually, worker_info
from tests.workers.vllm.store import bench_descriptors as bench
from tests.workers.vllm.store.store_rig import LATENT, SIZE, STORE_BYTES, WHOLE, Engine, wait_for_counts

PROMPT = range(8 * SIZE)
BLOCKS = [3, 9, 4, 17, 1, 30, 31, 2]
OTHER_BLOCKS = list(range(10, 18))


@contextlib.contextmanager
def released_engines():
    """Make engines attach as released ones do, which ask for no order and can only use their own."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Share, "pool_order", ())
        yield


async def require_hit(reader, writer):
    async def has_hit():
        return await reader.load(PROMPT, [OTHER_BLOCKS]) == len(PROMPT)

    await eventually(has_hit, "a hit", 60)
    assert np.array_equal(reader.get(OTHER_BLOCKS), writer.get(BLOCKS))


@pytest.mark.parametrize(
    ("model", "order"),
    [
        (name, order)
        for name, model in bench.MODELS.items()
        for order in (bench.LAYER_MAJOR, bench.BLOCK_MAJOR)[: 2 - bool(model.layer_dims)]
    ],
)
async def test_storing_gpu_blocks_takes_at_most_twice_as_many_dma_copies_as_staging_them_for_a_handoff(model, order, monkeypatch):
    monkeypatch.setattr(bench.CountingDevice, "pin_chunk_bytes", 1 << 60)  # One edge would outweigh so small a copy.
    layout = bench.MODELS[model]
    layout = replace(layout, layers=4, layer_dims=layout.layer_dims[:4], layer_order=layout.layer_order[:4])
    stored, staged = await bench.measure(layout, order, 24 * layout.block_bytes)
    assert stored <= 2 * staged


@pytest.mark.parametrize("tier", ["disk_dir", "object_url"])
async def test_disk_and_object_tiers_are_readable_by_pools_with_another_axis_order(tmp_path, tier):
    place = tmp_path / "tier"
    place.mkdir()
    options = {"disk_dir": place, "disk_bytes": STORE_BYTES} if tier == "disk_dir" else {"object_url": place.as_uri()}
    config = DaemonConfig(socket_dir=tmp_path / "s", pool_bytes=4096, store_bytes=STORE_BYTES, **options)
    async with serve(config) as node, Engine(config.socket_dir, 2) as writer:
        await writer.compute(PROMPT, [BLOCKS])
        await wait_for_counts(node, len(BLOCKS))
    with released_engines():
        async with serve(config), Engine(config.socket_dir, 2) as reader:
            await require_hit(reader, writer)
    async with serve(config), Engine(config.socket_dir, 4) as reader:
        await require_hit(reader, writer)


async def test_engine_of_an_earlier_release_attaches_only_to_a_pool_with_the_same_kv_axis_order(tmp_path):
    old = replace(worker_info(Role.STORE, WHOLE), target="engine", engine_id="old")
    async with cluster_in(tmp_path) as cluster:
        node = await cluster.sidecar("a", store_bytes=STORE_BYTES)
        async with Engine(tmp_path / "a", 2) as first:
            assert first.workers[0].pool._pool_layout.order[0] is Axis.HEAD
            assert (await call(f"{node.control}#store0", api.GET_STATUS, Empty())).info.worker.layout.order == WHOLE.order
            with pytest.raises(PeerUnavailableError, match="arranges it differently"):
                async with Worker(tmp_path / "a" / "store0", old):
                    pass
        with pytest.raises(ProtocolError, match="pool_order is invalid"):
            async with Worker(tmp_path / "a", replace(old, pool_order=(Axis.HEAD,))):
                pass
        with released_engines():
            async with Engine(tmp_path / "a", 2) as writer:
                assert writer.workers[0].pool._pool_layout.order == WHOLE.order
                await writer.compute(PROMPT, [BLOCKS])
                await wait_for_counts(node, len(BLOCKS))
        async with Engine(tmp_path / "a", 4) as reader:  # It keeps the blocks in the order in which it finds them.
            await require_hit(reader, writer)


@pytest.mark.parametrize(("whole", "sizes"), [(WHOLE, (1, 4)), (WHOLE, (8, 1)), (LATENT, (2, 4))])
async def test_peers_with_different_axis_orders_exchange_verified_blocks(tmp_path, whole, sizes):
    async with cluster_in(tmp_path) as cluster:
        for name in "ab":
            await cluster.sidecar(name, store_bytes=STORE_BYTES, verify=Verify.FULL)
        async with Engine(tmp_path / "a", sizes[0], whole) as writer, Engine(tmp_path / "b", sizes[1], whole) as reader:
            await writer.compute(PROMPT, [BLOCKS])
            await require_hit(reader, writer)


async def test_sidecar_without_store_bytes_serves_as_an_engines_store_dir(tmp_path):
    config = DaemonConfig(socket_dir=tmp_path / "s", pool_bytes=STORE_BYTES, disk_dir=tmp_path / "disk", disk_bytes=STORE_BYTES)
    async with serve(config) as node, Engine(config.socket_dir, is_separate=True) as writer:
        await writer.compute(PROMPT, [BLOCKS], prefill_seconds=0.4)
        await wait_for_counts(node, len(BLOCKS))
    async with serve(config), Engine(config.socket_dir, is_separate=True) as reader:
        await require_hit(reader, writer)


def use_protocol_of_0_3(monkeypatch):
    """Let this process's ranks write through a sidecar of release 0.3, whose calls have a number of shards and a route."""
    wire = api.OPEN_RANK.request

    def write_with_one_shard(request):
        return wire.message.FromString(wire.write(request).SerializeToString() + b"\x28\x01")

    monkeypatch.setattr(api, "OPEN_RANK", replace(api.OPEN_RANK, request=replace(wire, write=write_with_one_shard)))
    monkeypatch.setattr("kvferry.proto.codec.framed._Context.encode", lambda timeout: struct.pack("<dHH", timeout, 0, 0))
    monkeypatch.setattr("kvferry.kvstore.arena._VERSION", 2)


@pytest.mark.slow
async def test_blocks_on_the_disk_of_an_earlier_release_are_hits(tmp_path, monkeypatch):
    use_protocol_of_0_3(monkeypatch)
    within = await asyncio.to_thread(released.check_out, tmp_path / "released", "fed1a3c")
    flags = (
        f"--store-bytes={STORE_BYTES}",
        f"--disk-dir={tmp_path / 'disk'}",
        f"--disk-bytes={STORE_BYTES}",
        "--disk-write=through",
    )
    async with cluster_in(tmp_path) as cluster:
        old = Daemon("old", tmp_path, cluster.target, *flags, within=within)
        cluster.stack.push_async_callback(old.close)
        await old.ready(cluster.directory)
        async with Engine(old.socket_dir, 2) as old_engine:
            await old_engine.compute(PROMPT, [BLOCKS], prefill_seconds=0.4)

            async def is_on_disk():
                indexes = (tmp_path / "disk").rglob("index")
                return sum(len(list(read_records(path.read_bytes()[DESCRIPTION_BYTES:]))) for path in indexes) >= len(BLOCKS)

            await eventually(is_on_disk, "written", 60)
        assert await old.stop() == 0
    monkeypatch.undo()
    options = {"store_bytes": STORE_BYTES, "disk_dir": tmp_path / "disk", "disk_bytes": STORE_BYTES, "pool_bytes": 4096}
    async with serve(DaemonConfig(socket_dir=tmp_path / "s", **options)), Engine(tmp_path / "s", 2) as reader:
        await require_hit(reader, old_engine)
