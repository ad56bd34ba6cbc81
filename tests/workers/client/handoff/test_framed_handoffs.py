"""Calls with a context keep gRPC's deadlines, streams and cancellation on the framed socket."""

import asyncio
from contextlib import aclosing, asynccontextmanager, closing

import pytest

from kvferry import errors
from kvferry.control import Acquire, Empty
from kvferry.proto.codec import api, framed, places
from kvferry.proto.codec.framed import FramedChannel, serve_framed

ACQUIRE = Acquire("r", (), 1)


@asynccontextmanager
async def connected(directory, endings=()):
    """Yield a channel, and a queue of what its handlers see. Each stream ends as the next of ``endings`` says."""
    endings = iter(endings)
    seen = asyncio.Queue()

    async def stall(_, call):
        seen.put_nowait(call.remaining_seconds())
        try:
            await asyncio.Event().wait()
        finally:
            seen.put_nowait("cancelled")

    async def stream(request, call):
        ending = next(endings)
        yield ()
        if ending == "fails":
            raise errors.StaleGrantError("revoked")
        if ending == "stalls":
            await stall(request, call)

    async with serve_framed(directory, [(api.ACQUIRE, stall), (api.AWAIT_EVICTIONS, stream)]):
        channel = await FramedChannel.connect(directory)
        with closing(channel.transport):
            yield channel, seen


async def test_rpc_over_the_local_socket_honors_deadline_concurrency_limit_and_cancellation(tmp_path, monkeypatch):
    monkeypatch.setattr(places, "_MAX_PER_CALLER", 1)
    async with connected(tmp_path) as (channel, seen):
        call = asyncio.create_task(channel.call(api.ACQUIRE, ACQUIRE, 600, "peer"))
        assert 500 < await seen.get() < 600
        with pytest.raises(errors.OverloadedError):
            await channel.call(api.ACQUIRE, ACQUIRE, 600, "peer")
        call.cancel()
        assert await seen.get() == "cancelled"


async def test_streaming_rpc_to_the_sidecar_ends_cleanly_only_if_its_handler_completes(tmp_path):
    async with connected(tmp_path, ["completes", "fails", "stalls", "stalls"]) as (channel, seen):

        async def open_stream():
            responses = channel.stream(api.AWAIT_EVICTIONS, Empty(), "sidecar")
            assert await anext(responses) == ()
            return responses

        assert await anext(await open_stream(), None) is None
        with pytest.raises(errors.StaleGrantError):
            await anext(await open_stream())
        async with aclosing(await open_stream()):
            assert await seen.get() is None
        assert await seen.get() == "cancelled"
        stalled = await open_stream()
    with pytest.raises(errors.PeerUnavailableError):
        await anext(stalled)


async def test_invalid_rpc_over_the_unix_socket_fails_without_closing_the_connection(tmp_path, monkeypatch):
    assert await FramedChannel.try_connect(tmp_path) is None
    async with connected(tmp_path) as (channel, _):
        monkeypatch.setattr(framed._Context, "encode", lambda *_: framed._CONTEXT.pack(1, 1) + b"7")
        with pytest.raises(errors.ProtocolError, match="context"):
            await channel.call(api.ACQUIRE, ACQUIRE, 60, "peer")
        with pytest.raises(errors.ProtocolError, match="does not serve"):
            await channel.call(api.RELEASE, "owner", 60, "peer")
