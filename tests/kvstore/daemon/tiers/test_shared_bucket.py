"""Real daemons and an object store: what one has computed another one finds, and a store that fails costs nothing else."""

from __future__ import annotations

import re
import socket
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import numpy as np
import numpy.typing as npt
import obstore
import pytest
from obstore.store import from_url

from kvferry.kvstore.objects.runs import RUN_BLOCKS
from kvferry.node import TierUse
from tests.kvstore.daemon.tiers.bucket_sidecars import KEYS, daemon, found, store
from tests.support import released
from tests.support.daemons import FINGERPRINT, LAYOUT, Daemon, Worker, all_free, eventually


@pytest.fixture(params=["folder", pytest.param("S3", marks=(pytest.mark.slow, pytest.mark.extended))])
def url(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Of a store that is there."""
    if request.param == "folder":
        yield f"file://{tmp_path}/objects"
        return
    log = tmp_path / "s3.log"
    command = (sys.executable, "-m", "moto.server", "--host=127.0.0.1", "--port=0")
    with log.open("wb") as output, subprocess.Popen(command, stdout=output, stderr=output) as server:
        try:
            while (told := re.search(r"http://127.0.0.1:\d+", log.read_text())) is None:
                assert server.poll() is None, log.read_text()
                time.sleep(0.05)
            use_endpoint(monkeypatch, told.group())
            with urllib.request.urlopen(urllib.request.Request(f"{told.group()}/bucket", method="PUT"), timeout=60):  # noqa: S310
                yield "s3://bucket/some/prefix"
        finally:
            server.kill()


def use_endpoint(monkeypatch: pytest.MonkeyPatch, url: str) -> None:
    """S3 is there, for the processes that start from now on, and this one."""
    variables = {"ENDPOINT_URL": url, "ALLOW_HTTP": "true", "ACCESS_KEY_ID": "k", "SECRET_ACCESS_KEY": "s", "REGION": "us-east-1"}
    for name, value in variables.items():
        monkeypatch.setenv(f"AWS_{name}", value)


async def copied(url: str) -> None:
    """Wait until all whole runs of KEYS are in the store."""

    async def there() -> bool:
        return sum(map(len, obstore.list(from_url(url)))) == len(KEYS) // RUN_BLOCKS

    await eventually(there, "copied", 60)  # a store that was slow once is left alone for half of that


async def test_one_node_finds_the_blocks_that_another_has_computed(tmp_path: Path, url: str) -> None:
    async with daemon(tmp_path, "p", url) as (running, worker):
        content = await store(worker, KEYS)
        await copied(url)

        async def told() -> bool:
            return (await running.status()).objects == TierUse(written=2 * RUN_BLOCKS, restored=0, damaged=0)

        await eventually(told, "written")
    async with daemon(tmp_path, "q", url) as (running, worker):

        async def has_come() -> bool:
            return np.array_equal(await found(worker), content[:, :, : 2 * RUN_BLOCKS * LAYOUT.block_tokens])

        await eventually(has_come, "found", 60)
        assert await all_free(running)
        assert (await running.status()).objects == TierUse(written=0, restored=2 * RUN_BLOCKS, damaged=0)


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.parametrize("commit", released.COMMITS)
async def test_earlier_release_shares_a_bucket_with_the_current_one_and_reads_the_objects_that_it_knows(
    tmp_path: Path, commit: str
) -> None:
    url = f"file://{tmp_path}/objects"
    of_sglang = replace(FINGERPRINT, dtype="float32, HiCache page_first")
    within = released.check_out(tmp_path / "released", commit)

    async def wait_for_objects(count: int) -> None:
        async def are_there() -> bool:
            return sum(map(len, obstore.list(from_url(url)))) == count

        await eventually(are_there, "uploaded", 60)

    async def wait_for_hit(worker: Worker, content: npt.NDArray[np.float32]) -> None:
        async def hits() -> bool:
            return np.array_equal(await found(worker), content)

        await eventually(hits, "restored", 60)

    async with daemon(tmp_path, "old", url, of_sglang, within) as (_, old):
        first_run = await store(old, KEYS[:RUN_BLOCKS])
        await wait_for_objects(1)
    async with daemon(tmp_path, "new", url, of_sglang) as (_, new):
        await wait_for_hit(new, first_run)
        content = np.concatenate((first_run, await store(new, KEYS[RUN_BLOCKS:])), axis=2)
        await wait_for_objects(3)
    # A sidecar that has timed this test's instant prefill would find the bucket too slow.
    async with daemon(tmp_path, "old2", url, of_sglang, within) as (_, old):
        whole_runs = content[:, :, : 2 * RUN_BLOCKS * LAYOUT.block_tokens]
        await wait_for_hit(old, whole_runs if commit in released.COMMITS[:4] else content)
    async with daemon(tmp_path, "other", url, of_sglang) as (_, other):
        await wait_for_hit(other, content)


async def test_unresponsive_bucket_is_logged_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        use_endpoint(monkeypatch, f"http://127.0.0.1:{silent.getsockname()[1]}")
        async with daemon(tmp_path, "p", "s3://bucket") as (running, worker):
            content = await store(worker, KEYS)
            assert np.array_equal(await found(worker), content)
            assert await all_free(running)

            async def told() -> bool:
                return running.log.read_text().count("object store request failed") == 1

            await eventually(told, "the warning")
            assert await running.stop() == 0


async def test_sidecar_exits_at_start_if_its_object_store_url_is_invalid(tmp_path: Path) -> None:
    running = Daemon("p", tmp_path, f"unix:{tmp_path / 'd.sock'}", "--object-url=s4://bucket")
    assert running.process.wait(60) == 2
    assert "--object-url cannot be 's4://bucket'" in running.log.read_text()
