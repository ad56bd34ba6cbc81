"""Sidecars of release 0.7 and of this version list their prefixes in the same directory, of either kind."""

import contextlib
import shutil

import pytest

from kvferry.config import PathPolicy
from kvferry.kvstore.daemon.membership import announcer
from kvferry.kvstore.redis_directory import RedisDirectory
from kvferry.types import Role
from tests.kvstore.daemon.local_sidecars import store
from tests.kvstore.daemon.replication.peers import patient  # noqa: F401 (an autouse fixture)
from tests.kvstore.directory.holders import draw_keys
from tests.kvstore.directory.redis_rig import SingleRig
from tests.support import released
from tests.support.daemons import Daemon, LocalDaemon, Worker, directory_server, eventually, worker_info

pytestmark = pytest.mark.slow

POOL_BYTES = 1 << 20
INFO = worker_info(Role.BOTH, context=1024)


@pytest.fixture(params=["embedded", "redis"])
async def shared(request, tmp_path):
    """A directory and its address."""
    if request.param == "embedded":
        async with directory_server(tmp_path / "directory.sock", knows_blocks=True) as directory:
            yield directory, f"unix:{tmp_path}/directory.sock"
        return
    if shutil.which("redis-server") is None:
        pytest.skip("redis-server is not installed (apt-get install redis-server)")
    with contextlib.ExitStack() as stack:
        url = SingleRig(tmp_path, stack).url
        directory = RedisDirectory(url)
        yield directory, url
        await directory.close()


async def wait_for_keys(directory, keys, is_enough):
    async def check():
        return is_enough(sum(len(holder.keys) for holder in await directory.locate_each(keys)))

    await eventually(check, "reported", 60)


async def test_released_sidecar_that_joins_later_makes_both_list_every_key(tmp_path, shared, monkeypatch):
    monkeypatch.setattr(announcer, "_REPORT_SECONDS", 0.05)
    monkeypatch.setattr(announcer, "CHECK_SECONDS", 0.2)
    directory, target = shared
    ours = draw_keys("ours", 60)
    theirs = draw_keys("theirs", 60)
    async with contextlib.AsyncExitStack() as stack:
        new = LocalDaemon("new", tmp_path, target, PathPolicy.AUTO, POOL_BYTES)
        await new.start()
        stack.push_async_callback(new.close)
        new_worker = await stack.enter_async_context(Worker(new.socket_dir, INFO))
        await store(new_worker, "ours", ours, seed=1)
        await wait_for_keys(directory, ours, lambda count: 0 < count < 15)

        within = released.check_out(tmp_path / "released", "97bb76ba")
        old = Daemon("old", tmp_path, target, pool_bytes=POOL_BYTES, within=within)
        stack.push_async_callback(old.close)
        await old.ready(directory)
        old_worker = await stack.enter_async_context(Worker(old.socket_dir, INFO))
        await wait_for_keys(directory, ours, lambda count: count == len(ours))
        await store(old_worker, "theirs", theirs, seed=2)
        await wait_for_keys(directory, theirs, lambda count: count == len(theirs))
