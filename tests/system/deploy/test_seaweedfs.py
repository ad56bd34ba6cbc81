"""The object tier against SeaweedFS, which verifies signatures and permissions. The credentials may not list the bucket."""

import numpy as np
import pytest

from kvferry.clock import SystemClock
from kvferry.errors import PeerUnavailableError
from kvferry.kvstore.objects import bucket as bucket_module
from kvferry.kvstore.objects.bucket import Bucket, BucketOperation
from kvferry.kvstore.objects.runs import RUN_BLOCKS
from tests.kvstore.daemon.tiers.bucket_sidecars import KEYS, daemon, found, store
from tests.support.daemons import LAYOUT, eventually
from tests.system.deploy import seaweedfs

URL = f"s3://{seaweedfs.BUCKET}/some/prefix"


@pytest.fixture(scope="module", autouse=True)
def server():
    with seaweedfs.running(), pytest.MonkeyPatch.context() as patch:
        patch.setattr(bucket_module, "_METADATA_SECONDS", 60.0)
        yield


async def test_second_daemon_restores_what_the_first_uploaded(tmp_path):
    async with daemon(tmp_path, "p", URL) as (running, worker):
        content = await store(worker, KEYS)

        async def is_uploaded():
            use = (await running.status()).objects
            return use is not None and use.written == 2 * RUN_BLOCKS

        await eventually(is_uploaded, "the upload", 90)
    async with daemon(tmp_path, "q", URL) as (_, worker):

        async def is_restored():
            return np.array_equal(await found(worker), content[:, :, : 2 * RUN_BLOCKS * LAYOUT.block_tokens])

        await eventually(is_restored, "the restore", 90)


async def test_large_object_is_written_read_and_removed():
    bucket = Bucket(URL, SystemClock())
    content = np.random.default_rng(1).bytes(16 << 20)
    assert not await bucket.has("large")
    await bucket.write("large", [content, b"trailer"])
    assert np.array_equal(await bucket.read("large", 60), np.frombuffer(content + b"trailer", np.uint8))
    await bucket.remove("large")
    assert await bucket.read("large", 60) is None
    assert bucket.works(*BucketOperation)


async def test_wrong_secret_is_reported_but_not_logged(monkeypatch, caplog):
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "mistyped-secret")
    bucket = Bucket(URL, SystemClock())
    with pytest.raises(PeerUnavailableError, match="403"):
        await bucket.write("denied", [b"content"])
    assert not bucket.works(BucketOperation.WRITE)
    assert "403" in caplog.text
    assert "mistyped-secret" not in caplog.text
