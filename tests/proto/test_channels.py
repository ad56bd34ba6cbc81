"""The cache of gRPC channels, against a real server."""

import asyncio
from types import SimpleNamespace

from kvferry.control import Empty
from kvferry.proto.codec import api, rpc
from kvferry.proto.codec.channels import Channels


async def test_channel_is_idle_only_from_the_end_of_its_last_call():
    has_arrived = asyncio.Event()
    may_respond = asyncio.Event()
    now = 0.0

    async def list_erases(*_):
        has_arrived.set()
        await may_respond.wait()
        return ()

    server = await rpc.new_server([[(api.LIST_ERASES, list_erases)]])
    target = rpc.bind(server, "127.0.0.1:0")
    await server.start()
    channels = Channels(SimpleNamespace(now=lambda: now), 60.0)
    try:
        channel = channels.to(target)
        call = asyncio.create_task(rpc.call(channel, api.LIST_ERASES, Empty(), 60.0, "server"))
        await has_arrived.wait()
        now = 1000.0
        await channels.close_idle(())
        may_respond.set()
        assert await call == ()
        now += 59.0
        await channels.close_idle(())
        assert await rpc.call(channel, api.LIST_ERASES, Empty(), 60.0, "server") == ()
        now += 61.0
        await channels.close_idle(())
        assert channels.to(target) is not channel
    finally:
        await channels.close()
        await server.stop(0)
