"""The token fast path preserves a stream's bytes and order, however the stream is cut into chunks and packets."""

import asyncio
import contextlib
from itertools import pairwise
from random import Random

import pytest

from kvferry.errors import PeerUnavailableError
from kvferry.router.backends.proxy.http.connection import Connection
from kvferry.router.backends.proxy.stream import read_events

END = b"0\r\n\r\n"
A, B, C = (b'data: {"%b":100}\n\n' % name for name in (b"a", b"b", b"c"))


def frame(payload):
    return b"%x\r\n%b\r\n" % (len(payload), payload)


@contextlib.asynccontextmanager
async def open_response():
    """Yield a chunked response, and the connection to which the test feeds its body."""

    async def respond(reader, writer):
        with contextlib.closing(writer):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n")
            await reader.read()
        closed.set()

    closed = asyncio.Event()
    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        connection = Connection("engine", Connection.abort)
        await asyncio.get_running_loop().create_connection(lambda: connection, *server.sockets[0].getsockname())
        with await connection.send(b"GET / HTTP/1.1\r\n\r\n", b"") as response:
            yield response, connection
        await closed.wait()


async def relay(packets, rng=None):
    """Return (events, whether they took the fast path) for each output. ``rng`` varies timing and refuses some chunks."""
    outputs = []

    def forward(chunk):
        if accepts := not rng or rng.random() < 0.8:
            outputs.append((chunk.partition(b"\r\n")[2][:-2], True))
        return accepts

    async def pause(steps):
        for _ in range(rng.randint(0, 2 * steps) if rng else steps):
            await asyncio.sleep(0)

    async def consume():
        async for events, _ in read_events(response, forward):
            await pause(1)
            outputs.append((events, False))

    async with open_response() as (response, connection):
        consuming = asyncio.create_task(consume())
        for packet in packets:
            await pause(3)
            connection.data_received(packet)
        if packets[-1] != END:
            connection.transport.abort()
        await consuming
    return outputs


async def test_streamed_tokens_after_the_first_are_relayed_on_the_fast_path():
    outputs = await relay([frame(A), frame(B), frame(C), END])
    assert outputs == [(A, False), (B, True), (C, True)]


async def test_stream_payload_that_looks_like_http_chunk_framing_is_relayed_as_data():
    inner = frame(B)
    outputs = await relay([frame(A), b"%x\r\n%b" % (len(C + inner), C), inner, b"\r\n", END])
    assert outputs == [(A, False), (C, False), (B, False)]  # Its size is a field without meaning.


async def test_response_chunks_stay_in_order_when_some_could_bypass_the_queue():
    async with open_response() as (response, connection):
        outputs = []
        batches = read_events(response, lambda chunk: outputs.append(chunk.partition(b"\r\n")[2][:-2]) or True)
        reading = asyncio.ensure_future(anext(batches))
        await asyncio.sleep(0)
        for packet in (frame(A), frame(B)):
            connection.data_received(packet)
        outputs.append((await reading)[0])
        for packet in (frame(C), END):
            connection.data_received(packet)
        outputs += [events async for events, _ in batches]
    assert b"".join(outputs) == A + B + C


async def test_http_chunk_whose_size_line_is_split_across_reads_does_not_take_the_fast_path():
    payload = B + b"\r\n" + b"\n" * (0x100 - 2 - len(C)) + C
    outputs = await relay([frame(A) + b"1", b"%02x\r\n%b\r\n" % (len(B), B), payload[len(B) + 2 :] + b"\r\n", END])
    assert outputs == [(A, False), (B, False), (C, False)]


async def test_a_lost_connection_raises():
    with pytest.raises(PeerUnavailableError, match="disconnected during its response"):
        await relay([frame(A), frame(B)])


@pytest.mark.parametrize("seed", range(20))
async def test_events_are_relayed_whole_however_the_stream_is_split_into_chunks_and_reads(seed):
    def recut(parts):
        whole = b"".join(parts)
        ends = [sum(map(len, parts[:count])) for count in range(len(parts)) if rng.random() < 0.9]
        return [whole[start:end] for start, end in pairwise(sorted({0, *ends, *rng.sample(range(len(whole)), 20), len(whole)}))]

    rng = Random(seed)
    events = [b'data: {"a":%d}\n\n' % rng.randrange(3) for _ in range(200)]
    outputs = await relay([*recut([frame(each) for each in recut(events)]), END], rng)
    assert b"".join(each for each, _ in outputs) == b"".join(events)
    assert all(each.endswith(b"\n\n") for each, _ in outputs)
    assert any(is_fast for _, is_fast in outputs)
