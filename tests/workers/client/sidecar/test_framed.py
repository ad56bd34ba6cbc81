import asyncio
from contextlib import closing

import pytest

from kvferry import errors
from kvferry.control import FindBlocks, Lease
from kvferry.proto.codec import api, rpc
from kvferry.proto.codec.framed import FramedChannel, serve_framed
from kvferry.transfer.exchange.loop import ChannelLoop
from kvferry.workers.attachment import SidecarChannel


async def lease(request, _):
    if request.owner == "stalls":
        await asyncio.Event().wait()
    if request.owner == "fails":
        raise errors.OutOfBlocksError("the pool is full", hint="Retry.")
    return (len(request.keys),)


async def test_failed_rpc_does_not_affect_others_but_a_closed_connection_fails_them_all(tmp_path):
    def call(owner, keys=(), timeout=60):
        return channel.call(api.LEASE, Lease(owner, keys), timeout, "pool")

    async with serve_framed(tmp_path, [(api.LEASE, lease)]):
        channel = await FramedChannel.connect(tmp_path)
        with closing(channel.transport):
            stalled = asyncio.create_task(call("stalls"))
            assert await asyncio.gather(call("large", (bytes(16),) * 100_000), call("small")) == [(100_000,), (0,)]
            with pytest.raises(errors.OutOfBlocksError, match=r"full\. Retry"):
                await call("fails")
            with pytest.raises(errors.ProtocolError, match="16 bytes"):
                await call("invalid", (b"short",))
            with pytest.raises(errors.DeadlineExceededError):
                await call("stalls", timeout=0.01)
            for ended in call("oversized", (bytes(5 << 20),)), stalled, call("late"):
                with pytest.raises(errors.PeerUnavailableError):
                    await ended
    assert not [*tmp_path.iterdir()]


def test_sidecars_loop_serves_the_same_calls_and_forgets_a_closed_connection(tmp_path):
    with asyncio.Runner(loop_factory=ChannelLoop) as runner:
        for _ in range(2):  # The second round gets the same descriptors.
            runner.run(test_failed_rpc_does_not_affect_others_but_a_closed_connection_fails_them_all(tmp_path))
            runner.run(test_one_way_call_runs_in_order_without_a_response(tmp_path))
        runner.run(asyncio.sleep(0))
        assert not runner.get_loop()._idle_readers


async def test_one_way_call_runs_in_order_without_a_response(tmp_path):
    owners = []
    responses = []

    async def record(request, _):
        owners.append(request.owner)
        return ()

    async with serve_framed(tmp_path, [(api.LEASE, record)]):
        channel = await FramedChannel.connect(tmp_path)
        channel._on_frame = lambda *frame: (responses.append(frame), channel._resolve(*frame))
        with closing(channel.transport):
            channel.post(api.LEASE, Lease("posted", ()))
            await channel.call(api.LEASE, Lease("called", ()), 60, "pool")
    assert (owners, len(responses)) == (["posted", "called"], 1)


async def test_sidecar_channel_falls_back_to_grpc_for_methods_that_the_framed_protocol_lacks(tmp_path):
    async def find(request, _):
        return len(request.keys)

    server = await rpc.new_server([[(api.FIND_BLOCKS, find)]])
    target = rpc.bind(server, f"unix:{tmp_path}/control.sock")
    await server.start()
    try:
        async with serve_framed(tmp_path, [(api.LEASE, lease)]):
            channel = SidecarChannel(rpc.connect(target), await FramedChannel.connect(tmp_path), "pool")
            calls = [(api.LEASE, Lease("a", ()), (0,)), (api.FIND_BLOCKS, FindBlocks((b"key",)), 1)]
            for method, request, response in calls:
                assert await channel.call(method, request, 60) == response
            assert [channel.keeps_order(method) for method, _, _ in calls] == [True, False]
            await channel.close()
            for method, request, _ in calls:
                with pytest.raises(errors.PeerUnavailableError):
                    await channel.call(method, request, 60)
    finally:
        await server.stop(0)
