"""The sidecar's event loop, on real sockets."""

import asyncio
import socket

import pytest

from kvferry.transfer.exchange import messages as m
from kvferry.transfer.exchange.channel import Channel, encode_frames
from kvferry.transfer.exchange.loop import ChannelLoop


def run(main):
    with asyncio.Runner(loop_factory=ChannelLoop) as runner:
        runner.run(asyncio.wait_for(main, 30))


def test_channel_is_read_before_the_callbacks_that_are_already_due():
    async def main():
        events = asyncio.Queue()
        ours, theirs = socket.socketpair()
        with theirs:
            channel = Channel(ours, m.Ping, events.put_nowait, pytest.fail)
            asyncio.get_running_loop().call_soon(events.put_nowait, "callback")
            theirs.sendall(encode_frames([m.Ping()]))
            assert [await events.get(), await events.get()] == [[m.Ping()], "callback"]
            channel.close()

    run(main())


def test_channels_exchange_more_than_their_sockets_hold_and_notice_the_end():
    async def main():
        message = m.Answer(1, metadata=bytes(range(256)) * 8192)
        events = asyncio.Queue()
        channels = [Channel(sock, m.Answer, events.put_nowait, lambda: events.put_nowait("end")) for sock in socket.socketpair()]
        for channel in channels:
            channel.send([message])
        assert [await events.get(), await events.get()] == [[message], [message]]
        channels[0].close()
        assert await events.get() == "end"

    run(main())


def test_descriptor_of_a_closed_channel_serves_an_ordinary_stream():
    async def main():
        ours, theirs = socket.socketpair()
        fd = ours.fileno()
        Channel(ours, m.Ping, pytest.fail, pytest.fail).close()
        theirs.close()
        ours, theirs = socket.socketpair()
        with theirs:
            assert ours.fileno() <= fd
            reader, writer = await asyncio.open_unix_connection(sock=ours)
            theirs.sendall(b"line\n")
            assert await reader.readline() == b"line\n"
            writer.close()

    run(main())


def test_idle_reader_stands_in_for_a_transport_but_overtakes_no_callback():
    async def main():
        loop = asyncio.get_running_loop()
        events = asyncio.Queue()

        class Protocol(asyncio.Protocol):
            def data_received(self, data):
                events.put_nowait(("transport", data))

        def read():
            if ours.recv(1, socket.MSG_PEEK) == b"?":
                return False
            events.put_nowait(("reader", ours.recv(1)))
            return True

        ours, theirs = socket.socketpair()
        with theirs:
            transport, _ = await loop.create_unix_connection(Protocol, sock=ours)
            loop.add_idle_reader(ours.fileno(), read)
            theirs.sendall(b"a")
            assert await events.get() == ("reader", b"a")
            theirs.sendall(b"?")
            assert await events.get() == ("transport", b"?")
            loop.call_soon(events.put_nowait, "callback")
            theirs.sendall(b"b")
            assert [await events.get(), await events.get()] == ["callback", ("transport", b"b")]
            loop.remove_idle_reader(ours.fileno())
            transport.close()

    run(main())


def test_failing_reader_is_reported_and_the_loop_goes_on():
    async def main():
        loop = asyncio.get_running_loop()
        errors = asyncio.Queue()
        loop.set_exception_handler(lambda _, context: errors.put_nowait(context["exception"]))
        ours, theirs = socket.socketpair()
        with ours, theirs:
            loop.add_urgent_reader(ours.fileno(), lambda: int(ours.recv(1)))
            theirs.sendall(b"x")
            assert isinstance(await errors.get(), ValueError)
            loop.remove_reader(ours.fileno())

    run(main())
