"""Keep-alives, line ends, cut responses and slow clients, on each engine's routes."""

import asyncio
import contextlib
import json
import socket

import anthropic
import openai
import pytest

from tests.fakes import https, sse
from tests.fakes.cluster import eventually, stream_events
from tests.fakes.failover import merge
from tests.fakes.sdks import open_sdks
from tests.fakes.streams import CHAT, DONE, TOOLS, WORDS, encode, frame, serve_streams
from tests.fakes.token_engine import TEXT

KEEP_ALIVE = b": keep-alive\n\n"
PATH = "/v1/chat/completions"
STREAM = CHAT | {"stream": True}
SDK_CALLS = {
    "completions": lambda gpt, _: gpt.completions.create(model="m", prompt="hi", n=1, presence_penalty=1, stream=True),
    "tools": lambda gpt, _: gpt.chat.completions.create(**CHAT, tools=TOOLS, stream=True),
    "samples": lambda gpt, _: gpt.chat.completions.create(**CHAT, tools=TOOLS, n=2, stream=True),
    "messages": lambda _, claude: claude.messages.create(**CHAT, stream=True),
    "responses": lambda gpt, _: gpt.responses.create(model="m", input="hi", stream=True),
}


@pytest.fixture(params=["native", "python"])
def relay(request, monkeypatch):
    if request.param == "python":
        monkeypatch.setattr("kvferry.router.backends.proxy.native.NativeStream.lend", lambda *_: False)


def freeze_after(num_events, keep_alive=KEEP_ALIVE):
    async def script(events):
        for event in events[:num_events]:
            yield frame(encode(event))
            await asyncio.sleep(0.01)
        while True:
            yield frame(keep_alive)
            await asyncio.sleep(0.05)

    return script


def cut_after(num_events, ending):
    return lambda events: [frame(each) for each in (*map(encode, events[:num_events]), ending) if each]


@pytest.mark.usefixtures("relay")
@pytest.mark.parametrize("fields", [{}, {"tools": TOOLS}], ids=["failover", "tools"])
async def test_a_frozen_engine_that_sends_keep_alives_times_out(fields):
    async with serve_streams(idle_timeout=1) as (cluster, engine), asyncio.timeout(20):
        engine.scripts = [freeze_after(4)]
        response = await cluster.http.post(PATH, json=STREAM | fields)
        *tokens, error, done = sse.parse(response.content)
        assert (len(tokens), error.data["error"]["code"], done) == (4, "deadline_exceeded", DONE)
        assert KEEP_ALIVE in response.content  # Proxies on the way to the client need them.


@pytest.mark.parametrize("keep_alive", [KEEP_ALIVE, b":\r", b'event: ping\ndata: {"type": "ping"}\n\n'])
async def test_engine_that_sends_only_keep_alives_gets_the_client_a_504(keep_alive):
    async with serve_streams(idle_timeout=0.5) as (cluster, engine), asyncio.timeout(20):
        engine.scripts = [freeze_after(0, keep_alive)]
        assert (await cluster.http.post("/v1/messages", json=STREAM)).status_code == 504


@pytest.mark.usefixtures("relay")
@pytest.mark.parametrize(("kind", "api"), [("vllm", "messages"), ("vllm", "responses"), ("vllm", "tools"), ("sglang", "tools")])
async def test_router_sends_keep_alive_comments_while_the_engine_is_silent(kind, api):
    path = {"tools": PATH}.get(api, f"/v1/{api}")

    async def pause_twice(events):
        for number, event in enumerate(events):
            while number in (0, 5) and received.count(KEEP_ALIVE) < 1 + number // 5:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            yield frame(encode(event))
            await asyncio.sleep(0.001)

    async with serve_streams(kind, sse_keep_alive=0.1) as (cluster, engine), asyncio.timeout(20):
        engine.scripts = [pause_twice]
        received = b""
        async with cluster.http.stream("POST", path, json=STREAM | {"tools": TOOLS}) as response:
            async for part in response.aiter_bytes():
                received += part
        assert received.startswith(KEEP_ALIVE)
        assert len(sse.parse(received)) == len(sse.parse((await cluster.http.post(path, json=STREAM | {"tools": TOOLS})).content))


async def test_timeout_after_a_keep_alive_comment_is_sent_as_an_error_event():
    async with serve_streams(sse_keep_alive=0.1, idle_timeout=0.5) as (cluster, engine), asyncio.timeout(20):
        engine.scripts = [freeze_after(0)]
        response = await cluster.http.post(PATH, json=STREAM)
        error, done = sse.parse(response.content)
        assert (response.status_code, error.data["error"]["code"], done) == (200, "deadline_exceeded", DONE)


@pytest.mark.parametrize("kind", ["vllm", "sglang"])
@pytest.mark.parametrize(
    "ending", [[], [None], [frame(b'id: 1\r\ndata:{"error":{"message":"a","code":503}}\r\n\r\n')]], ids=["ends", "drops", "fails"]
)
async def test_stream_that_ends_before_its_first_token_is_retried(kind, ending):
    async with serve_streams(kind) as (cluster, engine):
        engine.scripts = [lambda _: [frame(KEEP_ALIVE), frame(KEEP_ALIVE), *ending]]
        events = stream_events(await cluster.http.post(PATH, json=STREAM | {"tools": TOOLS}))
        assert (merge(events)["content"], events[-1]["kvferry"]["attempts"]) == ("".join(WORDS), 2)


@pytest.mark.usefixtures("relay")
@pytest.mark.parametrize("line_end", ["\r\n", "\r"])
async def test_each_event_arrives_before_the_next_is_sent(line_end):
    received = asyncio.Semaphore(0)

    async def script(events):
        for event in events:
            yield frame(encode(event, line_end))
            await received.acquire()

    async with serve_streams() as (cluster, engine), asyncio.timeout(10):
        engine.scripts = [script]
        body = b""
        async with cluster.http.stream("POST", PATH, json=STREAM) as response:
            async for part in response.aiter_bytes():
                body += part
                received.release()
        merged = merge([each.data for each in sse.parse(body)[:-1]])
        assert (merged["content"], merged["token_ids"]) == (TEXT, [])


@pytest.mark.parametrize("kind", ["vllm", "sglang"])
@pytest.mark.parametrize("api", SDK_CALLS)
@pytest.mark.parametrize("ending", [b"", b'data: {"id":"a', b"id: 1\n" + encode(DONE)], ids=["nothing", "half an event", "done"])
@pytest.mark.filterwarnings("ignore:deprecated")  # The completions API is.
async def test_client_sdk_raises_on_a_truncated_stream_even_if_a_proxy_closes_it_cleanly(kind, api, ending):
    async with serve_streams(kind) as (cluster, engine), open_sdks(cluster.url) as sdks:
        engine.scripts = [cut_after(3, ending)]
        with pytest.raises((openai.APIError, anthropic.APIStatusError)) as caught:
            _ = [event async for event in await SDK_CALLS[api](*sdks)]
        assert "peer_unavailable" in str(caught.value.body)


@pytest.mark.usefixtures("relay")
@pytest.mark.parametrize("num_events", [0, 5])
async def test_unfinished_stream_fails_over_even_if_a_proxy_appends_the_done_event(num_events):
    async with serve_streams() as (cluster, engine):
        engine.scripts = [cut_after(num_events, encode(DONE))]
        assert merge(stream_events(await cluster.http.post(PATH, json=STREAM)))["content"] == TEXT


@pytest.mark.usefixtures("relay")
async def test_an_engines_own_error_event_is_the_end_of_its_stream():
    error = sse.Event("message", {"error": {"message": "the grammar is invalid", "code": 400}})
    async with serve_streams() as (cluster, engine):
        engine.scripts = [lambda events: [frame(encode(each)) for each in (*events[:3], error, DONE)]]
        response = await cluster.http.post(PATH, json=STREAM | {"tools": TOOLS})
        assert sse.parse(response.content)[3:] == [error, DONE]


@pytest.mark.parametrize("kind", ["vllm", "sglang"])
@pytest.mark.parametrize("size", [0, 1, -1])
async def test_request_is_retried_if_a_proxy_truncates_the_engines_response_body(kind, size):
    async with serve_streams(kind) as (cluster, engine), open_sdks(cluster.url) as (gpt, _):
        engine.scripts = [lambda text: [frame(text[:size])] if size else []]
        response = await gpt.chat.completions.create(**CHAT)
        assert (response.choices[0].text, response.kvferry["attempts"]) == ("".join(WORDS), 2)


async def test_a_connection_that_breaks_after_the_last_event_is_no_error():
    async with serve_streams() as (cluster, engine), open_sdks(cluster.url) as (_, claude):
        engine.scripts = [lambda events: [*(frame(encode(each)) for each in events), None]]
        async with claude.messages.stream(**CHAT) as stream:
            assert await stream.get_final_text() == "".join(WORDS)


def flood(num_events, size):
    """Return a script that sends events of ``size`` bytes as fast as the router reads them."""

    async def script(events):
        event = encode(events[0]).replace(WORDS[0].encode(), b"x" * size)
        for _ in range(num_events):
            yield frame(event)
        yield frame(encode(events[-2]) + encode(DONE))

    return script


@contextlib.asynccontextmanager
async def open_raw_stream(cluster, **fields):
    """Yield the reader of an HTTP/1.0 stream, which has no chunks. Only reading from it makes room in the socket."""
    sock = socket.socket()
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 32 << 10)
    sock.connect(("127.0.0.1", cluster.http.base_url.port))
    tls = {"ssl": context, "server_hostname": "localhost"} if (context := https.create_client_context()) else {}
    reader, writer = await asyncio.open_connection(sock=sock, limit=16 << 10, **tls)
    body = json.dumps(STREAM | {"tools": TOOLS} | fields).encode()
    writer.write(
        b"POST %b HTTP/1.0\r\ncontent-type: application/json\r\ncontent-length: %d\r\n\r\n%b" % (PATH.encode(), len(body), body)
    )
    try:
        await reader.readuntil(b"\r\n\r\n")
        yield reader
    finally:
        writer.transport.abort()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "num_samples", "bytes_per_second"), [("vllm", 1, 1_500_000), ("vllm", 1, 300_000), ("sglang", 2, 300_000)]
)
async def test_a_client_that_reads_steadily_gets_no_idle_timeout(kind, num_samples, bytes_per_second):
    async with serve_streams(kind, idle_timeout=2) as (cluster, engine):
        engine.scripts = [flood(2000, 20_000)] * num_samples
        parts = []
        async with open_raw_stream(cluster, n=num_samples) as reader:
            for _ in range(100):
                parts.append(await reader.readexactly(bytes_per_second // 20))
                await asyncio.sleep(0.05)
            body = b"".join(parts) + await reader.read()
        assert (body.count(b"data: {"), b'"error"' in body, body[-14:]) == (2001 * num_samples, False, encode(DONE))


@pytest.mark.slow
async def test_a_client_that_stops_reading_is_timed_out_and_then_disconnected(monkeypatch):
    monkeypatch.setattr("kvferry.router.api.delivery._GRACE_SECONDS", 0.5)
    async with serve_streams(idle_timeout=1) as (cluster, engine):
        engine.scripts = [flood(10_000, 20_000)]
        async with open_raw_stream(cluster) as reader:
            await eventually(lambda: not cluster.router._admission.running, "the request has ended", 30)
            with pytest.raises(ConnectionResetError):
                await reader.read()


async def test_a_timeout_during_a_large_event_is_reported_after_that_event():
    async with serve_streams() as (cluster, engine):
        engine.scripts = [flood(1, 12 << 20)]
        async with open_raw_stream(cluster) as reader:
            [exchange] = cluster.router._admission.running
            exchange._timeout.reschedule(0)  # As --request-timeout does.
            await eventually(lambda: not cluster.router._admission.running, "the request has ended", 30)
            token, *rest = sse.parse(await reader.read())
        assert token.data["choices"][0]["delta"]["content"] == "x" * (12 << 20)
        assert (rest[-2].data["error"]["code"], rest[-1]) == ("deadline_exceeded", DONE)
