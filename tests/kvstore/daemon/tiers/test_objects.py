"""An object store beside pools: what of one reaches the other, and what happens to those who wait for it."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
from collections.abc import AsyncIterator
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import pytest

from kvferry.clock import ManualClock
from kvferry.errors import ConfigError, PeerUnavailableError
from kvferry.kvstore.daemon.blocks.slots import SlotBuffer
from kvferry.kvstore.daemon.blocks.store import PoolGeneration
from kvferry.kvstore.daemon.tiers import object_pool
from kvferry.kvstore.daemon.tiers import objects as tier_module
from kvferry.kvstore.objects import bucket as bucket_module
from kvferry.kvstore.objects.bucket import Bucket, BucketOperation
from kvferry.kvstore.objects.runs import RUN_BLOCKS
from kvferry.node import TierUse
from tests.kvstore.daemon.tiers.object_rig import BLOCKS, KEYS, LAYOUT, W, World, copying


@contextlib.asynccontextmanager
async def world(url: str, model: str = "m") -> AsyncIterator[World]:
    made = World(url)
    await made.attach(model)
    try:
        yield made
    finally:
        await made.tier.close()


def objects(folder: Path) -> dict[str, Path]:
    """By the key of their last block."""
    return {path.name: path for path in folder.glob("*/*")}


async def copied(folder: Path, runs: int) -> None:
    """Wait for them. What is being written has a # in its name."""
    async with asyncio.timeout(10):
        while sum("#" not in name for name in objects(folder)) < runs:  # noqa: ASYNC110  the library's threads write them
            await asyncio.sleep(0.01)


@pytest.fixture(autouse=True)
def patience(monkeypatch: pytest.MonkeyPatch) -> None:
    """A store that was late once would be left alone for good: the clock stands still."""
    monkeypatch.setattr(bucket_module, "_METADATA_SECONDS", 60.0)
    monkeypatch.setattr(tier_module, "_READ_SECONDS", 60.0)


@pytest.fixture
async def kept(tmp_path: Path) -> bytes:
    """What is in the store at ``tmp_path``: the first three runs of KEYS."""
    async with world(f"file://{tmp_path}") as first:
        content = first.keep(3 * RUN_BLOCKS + 1)
        async with copying(first):
            await copied(tmp_path, 3)
    return content


def first_blocks(content: bytes, blocks: int) -> bytes:
    """Of the content of ``3 * RUN_BLOCKS + 1`` blocks."""
    pages = np.frombuffer(content, np.uint8).reshape(LAYOUT.layers, LAYOUT.tensors, -1, LAYOUT.page_bytes)
    return pages[:, :, :blocks].tobytes()


async def test_node_extends_its_prefix_with_blocks_that_another_uploaded(tmp_path: Path, kept: bytes) -> None:
    async with world(f"file://{tmp_path}") as other:
        assert await other.tier.bring(KEYS[: 2 * RUN_BLOCKS - 1], 0) == RUN_BLOCKS, "only whole runs are there"
        assert other.found(BLOCKS) == first_blocks(kept, RUN_BLOCKS)
        held = other.store.acquire(W, KEYS, RUN_BLOCKS + 3)  # computes some itself
        other.store.seal(W, held.blocks, KEYS[: RUN_BLOCKS + 3])
        assert await other.tier.bring(KEYS, RUN_BLOCKS + 3) == 3 * RUN_BLOCKS
        other.store.release(W)
        later = np.frombuffer(other.found(BLOCKS), np.uint8).reshape(LAYOUT.layers, LAYOUT.tensors, -1, LAYOUT.page_bytes)
        wanted = np.frombuffer(kept, np.uint8).reshape(LAYOUT.layers, LAYOUT.tensors, -1, LAYOUT.page_bytes)
        assert np.array_equal(later[:, :, RUN_BLOCKS + 3 :], wanted[:, :, RUN_BLOCKS + 3 : 3 * RUN_BLOCKS])
        assert other.store.counts().free == BLOCKS


async def test_object_store_lookup_does_not_hit_blocks_uploaded_for_another_model(tmp_path: Path, kept: bytes) -> None:
    async with world(f"file://{tmp_path}", model="n") as other:
        assert await other.tier.bring(KEYS, 0) == 0
        assert not other.arena.any()


async def test_damaged_object_is_not_cached_and_is_uploaded_again(tmp_path: Path, kept: bytes) -> None:
    damaged = objects(tmp_path)[KEYS[2 * RUN_BLOCKS - 1].hex()]
    whole = damaged.read_bytes()
    damaged.write_bytes(whole[:100] + b"torn" + whole[104:])
    async with world(f"file://{tmp_path}") as other:
        assert await other.tier.bring(KEYS, 0) == RUN_BLOCKS
        assert not damaged.exists()
        assert other.tier.use() == TierUse(written=0, restored=RUN_BLOCKS, damaged=RUN_BLOCKS)
        other.keep(3 * RUN_BLOCKS + 1)
        async with copying(other):
            await copied(tmp_path, 3)


@pytest.mark.slow
async def test_flipped_bit_in_any_byte_of_an_object_is_a_miss(tmp_path: Path, kept: bytes) -> None:
    path = objects(tmp_path)[KEYS[RUN_BLOCKS - 1].hex()]
    whole = path.read_bytes()
    for position in range(len(whole)):
        damaged = bytearray(whole)
        damaged[position] ^= 1 << position % 8
        path.write_bytes(damaged)
        async with world(f"file://{tmp_path}") as other:
            assert await other.tier.bring(KEYS[:RUN_BLOCKS], 0) == 0, position
            assert other.tier.use().damaged
            assert not other.arena.any()


@pytest.mark.parametrize("during", ["has", "read"])
@pytest.mark.parametrize("next_model", [None, "n"])
async def test_download_is_discarded_if_the_worker_detaches_or_changes_model_meanwhile(
    tmp_path: Path, kept: bytes, monkeypatch: pytest.MonkeyPatch, during: str, next_model: str | None
) -> None:
    monkeypatch.setattr(PoolGeneration, "close", lambda _: None)
    answer = getattr(Bucket, during)
    async with world(f"file://{tmp_path}") as other:

        async def worker_leaves(*asked: object) -> object:
            monkeypatch.setattr(Bucket, during, answer)
            other.node.detach(other.attendance)
            if next_model is not None:
                await other.attach(next_model)
            return await answer(*asked)

        monkeypatch.setattr(Bucket, during, worker_leaves)
        assert await other.tier.bring(KEYS, 0) == 0
        assert not other.arena.any()


async def test_blocks_of_a_previous_model_in_the_arena_are_not_uploaded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its worker came while a run was being copied out."""
    copying_out = threading.Event()
    go = threading.Event()
    fill = SlotBuffer.fill

    def late(*copied: Any) -> None:
        copying_out.set()
        assert go.wait(10)
        fill(*copied)

    monkeypatch.setattr(SlotBuffer, "fill", late)
    monkeypatch.setattr(PoolGeneration, "close", lambda _: None)
    async with world(f"file://{tmp_path}") as first:
        first.keep(RUN_BLOCKS)
        async with copying(first):
            assert await asyncio.to_thread(copying_out.wait, 10)
            first.node.detach(first.attendance)
            await first.attach("n")
            first.arena[:] = 1
            go.set()
            async with asyncio.timeout(10):
                while first.tier._pool is None or first.tier._pool.store is not first.store:  # noqa: ASYNC110  it tells nobody
                    await asyncio.sleep(0.01)
    assert not objects(tmp_path)


async def test_blocks_are_not_downloaded_if_computing_is_faster(tmp_path: Path, kept: bytes) -> None:
    async with world(f"file://{tmp_path}") as other:
        for _ in range(30):
            other.node.costs.begin(W, 0.0)
            other.node.costs.computed(W, 1000, 1.0)
        assert await other.tier.bring(KEYS, 0) == 0


async def test_unresponsive_bucket_is_skipped_for_a_while(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(bucket_module, "_METADATA_SECONDS", 0.05)
    answer = Bucket._request
    asked = list[socket.socket]()
    with socket.create_server(("127.0.0.1", 0)) as silent:
        silent.settimeout(60)

        async def once_connected(*call: Any) -> Any:
            """The store's time begins when it is reached."""
            asked.append((await asyncio.to_thread(silent.accept))[0])
            return await answer(*call)

        monkeypatch.setattr(Bucket, "_request", once_connected)
        for name, value in {"ENDPOINT_URL": f"http://127.0.0.1:{silent.getsockname()[1]}", "ALLOW_HTTP": "true"}.items():
            monkeypatch.setenv(f"AWS_{name}", value)
        monkeypatch.setenv("AWS_SKIP_SIGNATURE", "true")
        async with world("s3://bucket") as lonely:
            for _ in range(2):
                assert await lonely.tier.bring(KEYS, 0) == 0
                assert await lonely.tier.bring(KEYS, 0) == 0, "at once"
                silent.setblocking(False)
                with pytest.raises(BlockingIOError):
                    silent.accept()
                silent.settimeout(60)
                lonely.clock.advance(31.0)
            assert lonely.store.counts().free == BLOCKS
    assert len(asked) == 2
    for connection in asked:
        connection.close()
    assert len([record for record in caplog.records if record.levelname == "WARNING"]) == 1


async def test_objects_that_are_downloaded_before_the_timeout_are_kept(
    tmp_path: Path, kept: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tier_module, "_READ_SECONDS", 0.3)
    get = Bucket._get
    read = Bucket.read
    first = KEYS[RUN_BLOCKS - 1].hex()

    async def first_alone(bucket: Bucket, name: str) -> object:
        if not name.endswith(first):
            await asyncio.Event().wait()
        return await get(bucket, name)

    async def first_in_time(bucket: Bucket, name: str, seconds: float) -> object:
        return await read(bucket, name, 60.0 if name.endswith(first) else seconds)

    monkeypatch.setattr(Bucket, "_get", first_alone)
    monkeypatch.setattr(Bucket, "read", first_in_time)
    async with world(f"file://{tmp_path}") as other:
        assert await other.tier.bring(KEYS, 0) == RUN_BLOCKS
        assert other.found(BLOCKS) == first_blocks(kept, RUN_BLOCKS)


class DenyingStore(BaseHTTPRequestHandler):
    """As S3 to who may not list a bucket: what is not there is denied. What is put below ``locked`` is, too."""

    objects: ClassVar[dict[str, bytes]] = {}
    protocol_version = "HTTP/1.1"

    def do_PUT(self) -> None:
        content = self.rfile.read(int(self.headers["Content-Length"]))
        if "locked" in self.path:
            self._answer(HTTPStatus.FORBIDDEN)
        else:
            self.objects[self.path] = content
            self._answer(HTTPStatus.OK)

    def do_GET(self) -> None:
        content = self.objects.get(self.path)
        self._answer(HTTPStatus.FORBIDDEN if content is None else HTTPStatus.OK, content or b"")

    do_HEAD = do_GET  # noqa: N815

    def _answer(self, status: HTTPStatus, content: bytes = b"") -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(content)))
        self.send_header("ETag", "e")
        self.send_header("Last-Modified", "Mon, 01 Jan 2024 00:00:00 GMT")
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(content)

    def log_message(self, *_: object) -> None:
        """Nothing."""


async def test_s3_access_denied_counts_as_a_miss_for_reads_and_as_an_error_for_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    with ThreadingHTTPServer(("127.0.0.1", 0), DenyingStore) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        for name, value in {"ENDPOINT_URL": f"http://127.0.0.1:{server.server_port}", "ALLOW_HTTP": "true"}.items():
            monkeypatch.setenv(f"AWS_{name}", value)
        monkeypatch.setenv("AWS_SKIP_SIGNATURE", "true")
        bucket = Bucket("s3://bucket", ManualClock())
        assert not await bucket.has("a")
        assert await bucket.read("a", 60.0) is None
        assert bucket.works(*BucketOperation)
        await bucket.write("a", [b"content"])
        assert await bucket.has("a")
        found = await bucket.read("a", 60.0)
        assert found is not None
        assert found.tobytes() == b"content"
        with pytest.raises(PeerUnavailableError, match="cannot be used"):
            await bucket.write("locked", [b"content"])
        server.shutdown()


def test_malformed_object_store_url_is_refused() -> None:
    for url in ("bucket", "s4://bucket", "s3:bucket"):
        with pytest.raises(ConfigError, match="--object-url cannot be"):
            Bucket(url, ManualClock())


async def test_object_store_tier_limits_its_concurrent_worker_threads(tmp_path: Path) -> None:
    """However many objects are read: the cores are the engine's."""
    tier = World(tmp_path.as_uri()).tier
    go = threading.Event()
    work = [asyncio.create_task(tier._threads.run(go.wait)) for _ in range(8)]
    await asyncio.sleep(0)  # all of them begin, or wait for their turn
    assert len(tier._threads._threads._working) == object_pool._THREADS
    go.set()
    assert await asyncio.gather(*work) == [True] * 8
