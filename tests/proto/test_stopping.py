"""Stopping a gRPC server while it has open calls."""

import asyncio
from dataclasses import replace

import grpc
import pytest

from kvferry.proto.codec import rpc
from kvferry.proto.codec.api import LIST_ERASES


@pytest.mark.parametrize(
    ("streams_in", "streams_out"), [(False, False), (False, True), (True, True)], ids=["unary", "streaming", "in turn"]
)
@pytest.mark.usefixtures("plaintext")
async def test_stopped_server_leaves_no_task_for_the_event_loop_to_cancel(monkeypatch, streams_in, streams_out):
    monkeypatch.setattr(rpc, "_CLEANUP_SECONDS", 60)
    method = replace(LIST_ERASES, streams_in=streams_in, streams_out=streams_out)
    has_arrived = asyncio.Event()

    async def respond(*_):
        has_arrived.set()
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.01)

    async def stream(*_):
        yield await respond()

    server = await rpc.new_server([[(method, stream if streams_out and not streams_in else respond)]])
    target = rpc.bind(server, "127.0.0.1:0")
    await server.start()
    with grpc.insecure_channel(target, [("grpc.enable_http_proxy", 0)]) as channel:  # A blocking client has no tasks of its own.
        call = channel.unary_stream(method.path)(b"")
        await has_arrived.wait()
        await rpc.stop(server, 0)
        assert asyncio.all_tasks() == {asyncio.current_task()}
        assert call.code() is grpc.StatusCode.UNAVAILABLE
