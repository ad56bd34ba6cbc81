"""Checks that what single ranks of the releases stored comes back as whole blocks. Never re-record it to fix a failure."""

import asyncio
import contextlib
import shutil
import struct
import threading
from dataclasses import dataclass, replace
from pathlib import Path

import grpc.aio
import numpy as np
import pytest

from kvferry.config import DaemonConfig
from kvferry.control import Acquire, Empty, OpenPool, PoolPurpose
from kvferry.keys import block_keys
from kvferry.kvstore.daemon.main import serve
from kvferry.kvstore.daemon.tiers import objects
from kvferry.kvstore.daemon.tiers.shards import chains, ranks
from kvferry.kvstore.disk.inactive import InactiveFormat
from kvferry.kvstore.objects import bucket
from kvferry.kvstore.objects.runs import folder_of
from kvferry.node import ShardFormat
from kvferry.proto.codec import api, rpc
from kvferry.types import Role
from tests.compat import sharded, snapshots
from tests.support.daemons import Worker, directory_server, eventually, worker_info

GQA, MLA, REPLICATED = sharded.CASES
RELEASES = snapshots.list_releases("shards")
PACKED_TOKENS = struct.pack(f"<{len(sharded.TOKENS)}I", *sharded.TOKENS)


@pytest.fixture(autouse=True)
def patience(monkeypatch):
    """Keep slow reads on a busy machine from counting as misses."""
    monkeypatch.setattr("kvferry.kvstore.daemon.tiers.restorer.RESTORE_SECONDS", 30.0)
    for module, name in ((objects, "_READ_SECONDS"), (bucket, "_METADATA_SECONDS"), (ranks, "_DISK_SECONDS")):
        monkeypatch.setattr(module, name, 30.0)


@dataclass
class Engine:
    case: str
    worker: Worker
    control: grpc.aio.Channel

    @property
    def keys(self):
        return sharded.compute_keys(sharded.describe_whole(self.case)[1])

    async def read_status(self):
        return await rpc.call(self.control, api.GET_STATUS, Empty(), 30, "n")

    async def count_hits(self, owner="r/prefill", **changes):
        """Look up the recorded prompt, check the bytes of its hits, and return their number."""
        request = replace(Acquire(owner, self.keys, sharded.NUM_BLOCKS, sharded.NAMESPACE, token_ids=PACKED_TOKENS), **changes)
        held = await self.worker.call(api.ACQUIRE, request)
        found = sharded.view_blocks(self.worker)[list(held.blocks[: held.cached_blocks])]
        await self.worker.release(owner)
        assert np.array_equal(found, sharded.make_content(self.case)[: held.cached_blocks])
        return held.cached_blocks


@contextlib.asynccontextmanager
async def run_engine(folder, case, shards=None):
    """Run a sidecar with its tiers in ``folder``, and attach to the store that all ranks share."""
    layout, fingerprint = sharded.describe_whole(case)
    formats = tuple(ShardFormat(*rank) for rank in sharded.describe_ranks(case))
    info = replace(worker_info(Role.STORE, layout, 64, fingerprint), engine_id="e", shards=formats if shards is None else shards)
    config = DaemonConfig(
        node="n",
        socket_dir=folder / "n",
        directory=f"unix:{folder}/dir.sock",
        pool_bytes=1 << 16,
        store_bytes=1 << 14,
        disk_dir=folder / "disk",
        disk_bytes=1 << 18,
        object_url=f"file://{folder}/objects",
    )
    async with (
        directory_server(folder / "dir.sock", knows_blocks=True),
        serve(config),
        contextlib.AsyncExitStack() as stack,
    ):
        socket = await stack.enter_async_context(rpc.connect(f"unix:{folder}/n/control.sock"))
        pool = await rpc.call(socket, api.OPEN_POOL, OpenPool(PoolPurpose.STORE, 0, 0, num_ranks=len(formats)), 30, "n")
        control = await stack.enter_async_context(rpc.connect(pool.control))
        yield Engine(case, await stack.enter_async_context(Worker(folder / "n" / pool.name, info)), control)


def copy_recorded(folder, case, *tiers, release=RELEASES[-1]):
    for tier in tiers:
        shutil.copytree(snapshots.RELEASED / release / "shards" / case / tier, folder / tier)


def locate_object(folder, case, rank) -> Path:
    (path,) = (folder / "objects" / folder_of(*sharded.describe_ranks(case)[rank])).iterdir()
    return path


def flip_byte(path, offset):
    data = bytearray(path.read_bytes())
    data[offset] ^= 1
    path.write_bytes(data)


def corrupt_on_disk(folder, rank, block):
    flip_byte(sharded.locate_disk(folder, rank) / "blocks", block * 4096)


def record_calls(monkeypatch, owner, name):
    calls = []
    original = getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *args: calls.append(args) or original(*args))
    return calls


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize("case", sharded.CASES)
@pytest.mark.parametrize(("tier", "num_blocks"), [("disk", 10), ("objects", 8)])
async def test_per_rank_kv_shards_of_earlier_releases_are_joined_into_whole_blocks(tmp_path, release, case, tier, num_blocks):
    copy_recorded(tmp_path, case, tier, release=release)
    async with run_engine(tmp_path, case) as engine:
        assert await engine.count_hits() == num_blocks


@pytest.mark.parametrize("release", RELEASES)
def test_shard_fixtures_have_the_layout_and_fingerprint_recorded_from_the_vllm_connector(release):
    layout, fingerprint = sharded.describe_ranks(GQA)[1]
    recorded = snapshots.load("keys", release)["vllm second rank"]
    assert (layout.to_json(), fingerprint.to_json()) == (recorded["layout"], recorded["fingerprint"])


@pytest.mark.parametrize("case", [GQA, MLA])
async def test_kv_shards_of_an_earlier_release_are_found_when_block_hashes_include_a_lookahead_token(tmp_path, case):
    copy_recorded(tmp_path, case, "disk")
    keys = block_keys(sharded.NAMESPACE, sharded.describe_whole(case)[1], 4, sharded.TOKENS[1:], [b"lookahead" + bytes(4)])
    async with run_engine(tmp_path, case) as engine:
        assert await engine.count_hits(keys=tuple(keys), key_salt="lookahead 1;") == 9


async def test_blocks_joined_from_old_per_rank_shards_are_stored_again_as_whole_blocks(tmp_path):
    copy_recorded(tmp_path, GQA, "disk")
    async with run_engine(tmp_path, GQA) as engine:
        assert await engine.count_hits() == 10

        async def is_written():
            status = await engine.read_status()
            return status.disk and status.objects and (status.disk.written, status.objects.written) == (10, 8)

        await eventually(is_written, "both tiers have the whole blocks", 30)
    async with run_engine(tmp_path, GQA, shards=()) as engine:
        assert await engine.count_hits() == 10


@pytest.mark.parametrize(("tier", "num_blocks"), [("disk", 10), ("objects", 8)])
async def test_prefix_hit_in_memory_continues_into_blocks_that_an_earlier_release_stored_per_rank(
    tmp_path, monkeypatch, tier, num_blocks
):
    monkeypatch.setattr(chains, "_MAX_INLINE_TOKENS", 0)
    copy_recorded(tmp_path, GQA, tier)
    async with run_engine(tmp_path, GQA) as engine:
        held = await engine.worker.call(
            api.ACQUIRE, Acquire("w/prefill", engine.keys[:3], 3, sharded.NAMESPACE, skip_restore=True)
        )
        sharded.view_blocks(engine.worker)[list(held.blocks)] = sharded.make_content(GQA)[:3]
        await engine.worker.seal("w/prefill", held.blocks, engine.keys[:3])
        await engine.worker.release("w/prefill")
        assert await engine.count_hits() == num_blocks


async def test_prefix_hit_ends_at_the_first_block_that_lacks_a_ranks_shard(tmp_path):
    copy_recorded(tmp_path, GQA, "disk")
    corrupt_on_disk(tmp_path, 1, 5)
    async with run_engine(tmp_path, GQA) as engine:
        assert await engine.count_hits() == 5
        assert (await engine.read_status()).pool.cached == 5


async def test_corrupt_shard_in_the_object_store_is_a_miss_and_is_not_deleted(tmp_path):
    copy_recorded(tmp_path, GQA, "objects")
    flip_byte(path := locate_object(tmp_path, GQA, 1), 0)
    async with run_engine(tmp_path, GQA) as engine:
        assert await engine.count_hits() == 0
    assert path.exists()


async def test_missing_shard_of_a_block_is_read_from_another_rank_or_tier(tmp_path):
    copy_recorded(tmp_path, REPLICATED, "disk", "objects")
    for name in ("index", "blocks"):
        (tmp_path / "disk" / name).unlink()
    corrupt_on_disk(tmp_path, 2, 2)
    corrupt_on_disk(tmp_path, 3, 4)
    locate_object(tmp_path, REPLICATED, 2).unlink()
    async with run_engine(tmp_path, REPLICATED) as engine:
        assert await engine.count_hits() == 10


async def test_mla_kv_missing_from_the_object_store_is_found_in_another_ranks_copy_on_the_next_lookup(tmp_path):
    copy_recorded(tmp_path, MLA, "objects")
    locate_object(tmp_path, MLA, 0).unlink()
    async with run_engine(tmp_path, MLA) as engine:
        assert [await engine.count_hits(token_ids=b"") for _ in range(2)] == [0, 8]


@pytest.mark.parametrize(("tier", "num_blocks"), [("disk", 10), ("objects", 0)])
async def test_local_only_lookup_finds_per_rank_kv_of_earlier_releases_on_disk_but_not_in_the_object_store(
    tmp_path, tier, num_blocks
):
    copy_recorded(tmp_path, GQA, tier)
    async with run_engine(tmp_path, GQA) as engine:
        assert await engine.count_hits(skip_peer_fetch=True) == num_blocks


async def test_per_rank_kv_of_earlier_releases_is_not_served_for_other_weights_adapters_or_images(tmp_path):
    copy_recorded(tmp_path, GQA, "disk", "objects")
    keys = tuple(block_keys(sharded.NAMESPACE, sharded.describe_whole(GQA)[1], 4, sharded.TOKENS, [b"other"]))
    async with run_engine(tmp_path, GQA) as engine:
        assert await engine.count_hits(keys=keys) == 0  # An adapter.
        assert await engine.count_hits(keys=keys, key_salt="other") == 0  # Updated weights.
        assert await engine.count_hits(keys=engine.keys[:4] + keys[4:]) == 4  # An image in the fifth block.


async def test_per_rank_kv_stored_by_earlier_releases_is_found_only_if_the_lookup_includes_its_token_ids(tmp_path):
    copy_recorded(tmp_path, GQA, "disk")
    async with run_engine(tmp_path, GQA) as engine:
        assert await engine.count_hits(token_ids=b"") == 0
        assert await engine.count_hits(token_ids=PACKED_TOKENS[:47]) == 2


async def test_per_rank_kv_of_an_earlier_release_is_found_despite_a_concurrent_lookup_without_token_ids(tmp_path):
    copy_recorded(tmp_path, GQA, "disk")
    async with run_engine(tmp_path, GQA) as engine:
        _, num_hits = await asyncio.gather(engine.count_hits("a/prefill", token_ids=b""), engine.count_hits("b/prefill"))
        assert num_hits == 10


async def test_per_rank_stores_that_lack_some_kv_heads_are_ignored(tmp_path, caplog):
    copy_recorded(tmp_path, GQA, "disk", "objects")
    async with run_engine(tmp_path, GQA, shards=(ShardFormat(*sharded.describe_ranks(GQA)[0]),)) as engine:
        assert await engine.count_hits() == 0
    assert "cannot be converted" in caplog.text


async def test_lookup_of_kv_stored_by_earlier_releases_stops_after_a_miss_at_the_start_of_the_prompt(tmp_path, monkeypatch):
    hashed = record_calls(monkeypatch, chains, "hash_prompt")
    lookups = record_calls(monkeypatch, bucket.Bucket, "has")
    async with run_engine(tmp_path, REPLICATED) as engine:
        assert await engine.count_hits(skip_peer_fetch=True) == 0
        assert (hashed, lookups) == ([], [])
        assert await engine.count_hits() == 0
        assert [len(tokens) for _, _, _, tokens, _ in hashed] == [32]
        assert len(lookups) == 2  # The other is for the pool's own format.


async def test_hung_disk_read_of_kv_stored_by_an_earlier_release_delays_only_the_first_lookup(tmp_path, monkeypatch):
    copy_recorded(tmp_path, GQA, "disk")
    async with run_engine(tmp_path, GQA) as engine:
        assert await engine.count_hits(keys=engine.keys[:1]) == 1
        resumed = threading.Event()
        reads = []
        with monkeypatch.context() as hanging:
            hanging.setattr(InactiveFormat, "read", lambda *args: reads.append(args) or resumed.wait(30) * 0)
            hanging.setattr("kvferry.kvstore.daemon.tiers.restorer.RESTORE_SECONDS", 0.5)
            hanging.setattr(ranks, "_DISK_SECONDS", 0.01)
            assert await engine.count_hits() == 1
            num_reads = len(reads)
            assert await engine.count_hits() == 1
            assert len(reads) == num_reads
        resumed.set()
        assert await engine.count_hits() == 10
