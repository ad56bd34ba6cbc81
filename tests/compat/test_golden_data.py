"""Checks that data written by the releases still produces cache hits. Never re-record it to fix a failure."""

import contextlib
import shutil
import time
from types import SimpleNamespace

import numpy as np
import pytest

from kvferry.config import DaemonConfig
from kvferry.keys import namespace_label
from kvferry.kvstore.daemon.main import serve
from kvferry.kvstore.directory.placements import InventoryReport, Replica
from kvferry.kvstore.disk.records import DESCRIPTION_BYTES, read_records, tenant_of
from kvferry.kvstore.redis_directory import RedisDirectory
from kvferry.workers.reference.scheduler import PAGE_TOKENS, Sequence
from kvferry.workers.reference.store import PrefixStore
from tests.compat import golden, snapshots
from tests.kvstore.directory.redis_rig import SingleRig
from tests.support.daemons import eventually


@pytest.fixture(params=snapshots.RELEASES)
def release(request):
    return request.param


@pytest.mark.parametrize("engine", golden.ENGINES)
def test_block_keys_equal_those_of_each_release(release, engine):
    worker = golden.load_worker(engine)
    assert golden.describe_identity(worker.layout, worker.fingerprint) == snapshots.load("keys", release)[engine]


def test_hashed_label_of_a_namespace_equals_that_of_earlier_releases():
    assert namespace_label(golden.NAMESPACE) == "c27a50c5"


@pytest.mark.parametrize("engine", golden.ENGINES)
@pytest.mark.parametrize("tier", ["disk", "objects"])
async def test_daemon_restores_blocks_that_earlier_releases_stored(tmp_path, release, engine, tier):
    shutil.copytree(snapshots.RELEASED / release / engine / tier, tmp_path / tier)
    keys = golden.compute_keys(engine)
    async with golden.run_daemon(tmp_path, engine) as (daemon, worker):

        async def is_hit():
            held = await worker.acquire("r/prefill", len(keys), keys)
            content = golden.view_blocks(worker)[list(held.blocks[: held.cached_blocks])].tobytes()
            await worker.release("r/prefill")
            assert golden.make_content(worker.layout).startswith(content)
            return held.cached_blocks == golden.NUM_BLOCKS

        # On a busy machine, a slow read counts as a miss and can start a 30 s cooldown.
        await eventually(is_hit, "all blocks are cache hits", 45)
        use = getattr(await daemon.status(), tier)
        assert use.restored > 0
        assert use.damaged == 0


@pytest.mark.parametrize("tier", ["disk", "objects"])
async def test_reference_engine_loads_all_blocks_that_it_stored_in_the_latest_release(tmp_path, tier):
    """Its sidecar has the flags that it had then, without ``--store-bytes``."""
    shutil.copytree(snapshots.RELEASED / snapshots.LATEST / "reference" / tier, tmp_path / tier)
    worker = golden.load_worker("reference")
    layout = worker.layout
    spec = SimpleNamespace(layout=layout, fingerprint=worker.fingerprint)
    stored = np.frombuffer(golden.make_content(layout), np.int32).reshape(golden.NUM_BLOCKS, *layout.pool_shape[:2], -1)
    expected = np.moveaxis(stored, 0, 2).reshape(*layout.pool_shape[:2], -1, layout.heads, layout.head_dim)
    num_tokens = expected.shape[2]
    sequence = Sequence(golden.TOKENS)
    sequence.blocks = list(range(num_tokens // PAGE_TOKENS))
    kv = np.zeros((*expected.shape[:2], len(sequence.blocks), PAGE_TOKENS, *expected.shape[3:]), np.int32)
    tiers = {"disk_dir": tmp_path / "disk", "disk_bytes": golden.NUM_BLOCKS * 4160, "object_url": f"file://{tmp_path}/objects"}
    async with serve(DaemonConfig(node="n", socket_dir=tmp_path / "n", pool_bytes=64 << 10, **tiers)):
        store = PrefixStore(SimpleNamespace(name=worker.model, spec=spec), layout.block_tokens, tmp_path / "n")
        await store.open()

        async def is_hit():
            return await store.load(kv, sequence, golden.NAMESPACE, "r") == num_tokens

        try:
            await eventually(is_hit, "all blocks are cache hits", 45)
        finally:
            await store.shut_down()
    assert np.array_equal(kv.reshape(expected.shape), expected)


@pytest.mark.slow
@pytest.mark.parametrize("tier", ["disk", "objects"])
@pytest.mark.parametrize("release", snapshots.list_releases("client"))
def test_client_restores_blocks_that_earlier_releases_stored(tmp_path, release, tier):
    shutil.copytree(snapshots.RELEASED / release / "client" / tier, tmp_path / tier)
    deadline = time.monotonic() + 45
    with golden.open_client(tmp_path) as client:
        while client.lookup(golden.TOKENS) < 4 * golden.NUM_BLOCKS:
            assert time.monotonic() < deadline, "the blocks are not cache hits"
            time.sleep(0.05)
        assert np.array_equal(client.get(golden.TOKENS), golden.make_client_kv())


@pytest.mark.parametrize("engine", golden.ENGINES)
def test_disk_records_of_earlier_releases_are_readable(release, engine):
    data = (snapshots.RELEASED / release / engine / "disk/index").read_bytes()[DESCRIPTION_BYTES:]
    records = list(read_records(data))
    keys = golden.compute_keys(engine)
    assert [(record.parent, record.key) for record in records] == list(zip((None, *keys), keys, strict=False))
    turns = [record.turn - records[0].turn for record in records]
    has_counters = release in snapshots.RELEASES[:4]  # Later releases write timestamps, whose values disk_indexes.json has.
    assert turns == (list(range(len(keys))) if has_counters else sorted(set(turns)))
    assert {record.tenant for record in records} == {tenant_of(golden.NAMESPACE)}
    assert b"".join(record.packed() for record in records) == data


async def test_redis_entries_of_earlier_releases_are_readable(tmp_path, release):
    async with contextlib.AsyncExitStack() as stack:
        url = SingleRig(tmp_path, stack).url
        golden.restore_redis(url, snapshots.load("redis", release))
        directory = RedisDirectory(url)
        stack.push_async_callback(directory.close)
        assert await directory.nodes() == tuple(map(golden.make_node, golden.ENGINES))
        for engine in golden.ENGINES:
            address = golden.make_node(engine).address
            keys = golden.compute_keys(engine)
            assert await directory.locate(keys) == (Replica(address, len(keys)),)
            digest = await directory.report(InventoryReport(address, (), keys[1:]))
            assert (digest.blocks, digest.xor) == (1, int.from_bytes(keys[0][:4], "little"))
            assert await directory.locate(keys) == (Replica(address, 1),)
