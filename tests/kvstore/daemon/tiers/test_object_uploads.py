"""The uploader's concurrency."""

import asyncio
import json

import pytest

from kvferry.keys import BlockKey, Fingerprint
from kvferry.kvstore.daemon.tiers import object_uploads, objects
from kvferry.kvstore.objects import bucket, window
from kvferry.kvstore.objects.runs import RUN_BLOCKS
from tests.benchmarks.objects import command
from tests.benchmarks.objects.config import BenchObjectsConfig
from tests.kvstore.daemon.tiers.object_rig import LAYOUT, W, copying


@pytest.mark.parametrize(("object_bytes", "expected"), [(1 << 20, 64), (16 << 20, 16), (1 << 30, 4)])
def test_upload_concurrency_grows_to_its_memory_limit_and_shrinks_after_slow_or_failed_uploads(object_bytes, expected):
    uploads = window.UploadWindow(object_bytes)
    for _ in range(100):
        uploads.record_success(0.1)
    assert uploads.size == expected
    uploads.record_success(3.0)
    assert uploads.size == max(4, expected - 1)
    uploads.record_failure()
    assert uploads.size == 4


async def test_next_upload_starts_as_soon_as_one_finishes_even_if_an_earlier_one_is_stalled(monkeypatch):
    monkeypatch.setattr(object_uploads, "_POLL_SECONDS", 3600.0)
    monkeypatch.setattr(window, "_TARGET_SECONDS", 3600.0)
    names = []
    is_full = asyncio.Event()

    class StallingBucket:
        """Completes the 100 writes after the first, and no others."""

        def works(self, *_):
            return True

        def close(self):
            pass

        async def inspect(self, _):
            return None

        async def write(self, name, _):
            names.append(name)
            if len(names) == 100 + 64:
                is_full.set()
            if not 1 < len(names) <= 101:
                await asyncio.Event().wait()

    layout = LAYOUT.sized(200 * RUN_BLOCKS * LAYOUT.block_bytes)
    host = command._Host(layout, Fingerprint("m", "r", "float32"), StallingBucket(), seed=1)
    keys = [BlockKey((index + 1).to_bytes(16)) for index in range(layout.blocks)]
    host.store.seal(W, host.store.acquire(W, (), layout.blocks).blocks, keys)
    async with copying(host):
        await asyncio.wait_for(is_full.wait(), 60)
        await asyncio.sleep(0.05)
    await host.tier.close()
    assert len(set(names)) == len(names) == 100 + 64


def test_object_store_benchmark_reports_results_for_small_and_large_kv_and_deletes_its_objects(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(bucket, "_METADATA_SECONDS", 60.0)
    monkeypatch.setattr(objects, "_READ_SECONDS", 60.0)
    assert command.run(BenchObjectsConfig(object_url=tmp_path.as_uri(), total=16 << 20, rounds=1, json=True)) == 0
    assert [row["bytes_per_token"] for row in json.loads(capsys.readouterr().out)["rows"]] == [16 << 10, 128 << 10]
    assert not list(tmp_path.glob("*/*"))
