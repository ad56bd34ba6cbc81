"""Sidecars of earlier releases, which know no pulls on the hand-off channel, exchange cached blocks with this version."""

import asyncio
import contextlib

import numpy as np
import pytest

from kvferry.control import Drain, Lease
from kvferry.proto.codec import api, rpc
from kvferry.types import OwnerId, Role
from kvferry.workers.client import AsyncClient
from tests.kvstore.daemon.local_sidecars import store
from tests.kvstore.directory.holders import draw_keys
from tests.support import released
from tests.support.daemons import Daemon, Worker, directory_server, eventually, worker_info

pytestmark = pytest.mark.slow

INFO = worker_info(Role.STORE, context=1024)
VALUES = {f"key {number}": bytes([number]) * 1000 * number for number in range(1, 5)}


async def require_prefix(worker, keys, pages):
    """Wait until a lookup finds all ``keys``, and check their contents."""

    async def look_up():
        found = await worker.call(api.LEASE, Lease(OwnerId("reader"), tuple(keys)))
        if len(found) == len(keys):
            assert np.array_equal(worker.tokens(found, pages.shape[2]), pages)
        await worker.release(OwnerId("reader"))
        return len(found) == len(keys)

    await eventually(look_up, "read", 60)


@pytest.mark.parametrize("is_source_old", [False, True], ids=["from new", "from old"])
@pytest.mark.parametrize("commit", [pytest.param("45f9c3b9", marks=pytest.mark.extended), "97bb76ba"])
async def test_prefixes_values_and_a_drained_cache_pass_between_releases(tmp_path, commit, is_source_old):
    within = released.check_out(tmp_path / "released", commit)
    socket = tmp_path / "directory.sock"
    read = draw_keys("read", 20)
    drained = draw_keys("drained", 20)
    async with directory_server(socket, knows_blocks=True) as directory, contextlib.AsyncExitStack() as stack:
        daemons = []
        for name, is_old in (("source", is_source_old), ("reader", not is_source_old)):
            options = {"within": within} if is_old else {}
            daemons.append(Daemon(name, tmp_path, f"unix:{socket}", "--store-bytes=4MiB", pool_bytes=1 << 20, **options))
            stack.push_async_callback(daemons[-1].close)
        source, reader = daemons
        for daemon in daemons:
            await daemon.ready(directory)
        async with AsyncClient(None, source.socket_dir) as writing, AsyncClient(None, reader.socket_dir) as reading:
            await writing.put_values(list(VALUES), list(VALUES.values()))

            async def has_values():
                return await reading.get_values(list(VALUES)) == list(VALUES.values())

            await eventually(has_values, "read", 60)

        writer = await stack.enter_async_context(Worker(source.socket_dir, INFO))
        worker = await stack.enter_async_context(Worker(reader.socket_dir, INFO))
        await require_prefix(worker, read, await store(writer, "read", read, seed=1))
        pages = await store(writer, "drained", drained, seed=2)

        async def are_listed():
            return sum(node.worker is not None and "#" not in node.control for node in await directory.nodes()) == 2

        await eventually(are_listed, "listed", 60)
        progress = [each async for each in rpc.stream(source.channel(), api.DRAIN, Drain(30), 60, "source")]
        assert progress[-1].handed_over == len(drained)
        assert await asyncio.to_thread(source.process.wait, 60) == 0
        await require_prefix(worker, drained, pages)
        for daemon in daemons:
            assert "invalid message" not in daemon.log.read_text()
