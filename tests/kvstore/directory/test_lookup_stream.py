"""A sidecar looks prefixes up on one stream, and makes a unary call whenever that stream cannot answer."""

import asyncio
import contextlib
import logging
from collections import Counter
from types import SimpleNamespace

import pytest

from kvferry.errors import DeadlineExceededError, OverloadedError, PeerUnavailableError
from kvferry.kvstore.daemon.membership.directory_client import GrpcDirectory
from kvferry.kvstore.directory import Replica
from kvferry.proto.codec import api, rpc
from kvferry.types import NodeAddress

KEY = bytes(16)


@contextlib.asynccontextmanager
async def serve(folder, methods=(api.LOCATE, api.LOCATE_IN_TURN)):
    """A directory that finds all keys. It fails for three of them, and answers for four only once ``go`` is set."""
    rig = SimpleNamespace(calls=Counter(), streams=set(), go=asyncio.Event(), waits=asyncio.Event(), refusals=[])

    def create_handler(method):
        async def locate(keys, call):
            rig.calls[method.method] += 1
            if method.streams_in:
                rig.streams.add(call)
            if len(keys) == 3:
                raise OverloadedError("the directory is full")
            if len(keys) == 4:
                rig.waits.set()
                await rig.go.wait()
            return (Replica(NodeAddress("a", "1"), len(keys)),)

        return method, locate

    async def count(num_keys):
        return (await rig.client.locate([KEY] * num_keys))[0].blocks

    rig.count = count
    rig.server = await rpc.new_server([list(map(create_handler, methods))], rig.refusals.append)
    rig.client = GrpcDirectory(rpc.bind(rig.server, f"unix:{folder}/d.sock"), 60, keeps_stream=True)
    await rig.server.start()
    try:
        yield rig
    finally:
        await rig.client.close()
        await rig.server.stop(None)


async def test_lookups_share_one_stream_and_errors_keep_their_type(tmp_path):
    async with serve(tmp_path) as rig:
        assert [await rig.count(each) for each in (1, 2, 5)] == [1, 2, 5]
        assert (rig.calls, len(rig.streams)) == ({"LocateInTurn": 3}, 1)
        with pytest.raises(OverloadedError, match="full"):
            await rig.count(3)
        assert await rig.count(2) == 2
        assert (rig.calls["Locate"], len(rig.streams)) == (1, 2)
        await rig.server.stop(None)
        with pytest.raises(PeerUnavailableError):
            await rig.count(1)
        await rig.client.close()
        with pytest.raises(PeerUnavailableError):
            await rig.count(1)


async def test_slow_lookup_delays_no_other_and_its_late_answer_goes_to_no_other(tmp_path):
    async with serve(tmp_path) as rig:
        slow = asyncio.create_task(rig.count(4))
        await rig.waits.wait()
        assert await rig.count(1) == 1
        slow.cancel()
        with pytest.raises(asyncio.CancelledError):
            await slow
        rig.client._call_seconds = 0.01
        with pytest.raises(DeadlineExceededError):
            await rig.count(4)
        rig.client._call_seconds = 60
        rig.go.set()
        assert await rig.count(2) == 2
        assert rig.calls["Locate"] == 1


async def test_server_ends_an_old_stream(tmp_path, monkeypatch):
    monkeypatch.setattr(rpc, "STREAM_SECONDS", 0)
    async with serve(tmp_path) as rig:
        assert await rig.count(2) == 2
        assert rig.calls == {"Locate": 1}


async def test_stream_that_outlives_its_server_logs_no_error(tmp_path, caplog):
    """On a busy host, a server can stop before gRPC has cancelled the handlers of its open streams."""
    has_started = asyncio.Event()
    has_stopped = asyncio.Event()
    tasks = []

    async def locate(keys, call):
        tasks.append(asyncio.current_task())
        has_started.set()
        with contextlib.suppress(asyncio.CancelledError):
            await has_stopped.wait()
        await has_stopped.wait()
        return ()

    server = await rpc.new_server([[(api.LOCATE_IN_TURN, locate)]])
    client = GrpcDirectory(rpc.bind(server, f"unix:{tmp_path}/d.sock"), 60, keeps_stream=True)
    await server.start()
    lookup = asyncio.create_task(client.locate([KEY]))
    await has_started.wait()
    await server.stop(None)
    has_stopped.set()
    await asyncio.wait(tasks)
    with pytest.raises(PeerUnavailableError):
        await lookup
    await client.close()
    assert [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR] == []
