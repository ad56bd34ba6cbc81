"""A sidecar of an earlier release has another version of the data plane, so reads between it and this version are misses."""

import contextlib

import pytest

from kvferry.control import Lease
from kvferry.errors import Reason
from kvferry.proto.codec import api
from kvferry.types import OwnerId, Role
from tests.kvstore.daemon.local_sidecars import store
from tests.kvstore.directory.holders import draw_keys
from tests.support import released
from tests.support.daemons import Daemon, StoreDaemon, Worker, directory_server, eventually, worker_info

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("plaintext")]

INFO = worker_info(Role.STORE, context=1024)


@pytest.mark.parametrize("path", ["tcp", "shm"])
@pytest.mark.parametrize("is_source_old", [False, True], ids=["from new", "from old"])
async def test_read_between_releases_is_a_miss_whose_reason_is_the_version(tmp_path, is_source_old, path):
    within = released.check_out(tmp_path / "released", released.LATEST)
    socket = tmp_path / "directory.sock"
    keys = draw_keys("read", 20)
    flags = "--store-bytes=4MiB", f"--path={path}"
    async with directory_server(socket, knows_blocks=True) as directory, contextlib.AsyncExitStack() as stack:
        daemons = []
        for name, is_old in (("source", is_source_old), ("reader", not is_source_old)):
            kind = Daemon if is_old else StoreDaemon
            daemons.append(kind(name, tmp_path, f"unix:{socket}", *flags, pool_bytes=1 << 20, within=within if is_old else ()))
            stack.push_async_callback(daemons[-1].close)
        source, reader = daemons
        for daemon in daemons:
            await daemon.ready(directory)
        writer = await stack.enter_async_context(Worker(source.socket_dir, INFO, is_released=is_source_old))
        worker = await stack.enter_async_context(Worker(reader.socket_dir, INFO, is_released=not is_source_old))
        await store(writer, "read", keys, seed=1)

        async def is_refused():
            assert not await worker.call(api.LEASE, Lease(OwnerId("reader"), tuple(keys)))
            await worker.release(OwnerId("reader"))
            status = await reader.status()
            return any(each.outcome == Reason.VERSION_MISMATCH.value or not is_source_old for each in status.reads)

        await eventually(is_refused, "refused", 60)
        for daemon in daemons:
            assert "Traceback" not in daemon.log.read_text()
