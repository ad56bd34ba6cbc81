"""A stream that a native thread has borrowed flows without the event loop, and ends as it would on the Python relay.

Over HTTPS, the same tests run on the Python relay.
"""

import asyncio
import contextlib
import gc
import http.client
import json
import weakref

import pytest
from aiohttp import web

from kvferry.router.backends.proxy.native import NATIVE_RELAY
from tests.fakes import https
from tests.fakes.cluster import eventually, serving
from tests.fakes.failover import merge
from tests.fakes.token_engine import TEXT, TokenEngine
from tests.fakes.vllm import listening

BODY = {"model": "m", "stream": True, "messages": [{"role": "user", "content": "Tell me"}]}
DONE = b"data: [DONE]\n\n"


@pytest.fixture(autouse=True, params=["http", "https"])
def _scheme(request, monkeypatch):
    monkeypatch.setattr(https, "IS_ON", request.param == "https")


class Stream:
    """A router, a blocking client, and an engine whose next stream the test writes event by event."""

    def __init__(self, engine, cluster):
        self.engine = engine
        self.cluster = cluster
        self.received = []
        self.is_native = not https.IS_ON
        port = cluster.http.base_url.port
        context = https.create_client_context()
        kind, options = (http.client.HTTPSConnection, {"context": context}) if context else (http.client.HTTPConnection, {})
        self.client = kind("127.0.0.1", port, timeout=20, **options)

    async def open(self):
        """Start a request, and pass events until the stream is established."""

        def post():
            self.client.request("POST", "/v1/chat/completions", json.dumps(BODY), {"content-type": "application/json"})
            return self.client.getresponse()

        self.engine.opened = asyncio.Future()
        self.received = []
        posting = asyncio.create_task(asyncio.to_thread(post))
        self.source, self.writer, self.events, self.ended = await self.engine.opened
        await self.writer.write(self.events.pop(0))
        self.response = await posting
        await asyncio.to_thread(self.read)
        await self.writer.write(self.events.pop(0))
        await asyncio.to_thread(self.read)
        await self.wait_for_loan()

    async def wait_for_loan(self):
        threads = self.cluster.router.application[NATIVE_RELAY]._threads
        await eventually(lambda: not self.is_native or any(each.recalls for each in threads), "a thread has the stream")

    def write(self, event):
        self.source.write(b"%x\r\n%b\r\n" % (len(event), event))

    def read(self):
        self.received.append(json.loads(self.response.readline().removeprefix(b"data: ")))
        assert self.response.readline() == b"\n"

    async def step(self, num_events):
        """Pass events. With the native relay, the event loop is blocked all the while."""
        for _ in range(num_events):
            self.write(self.events.pop(0))
            self.read() if self.is_native else await asyncio.to_thread(self.read)

    async def read_rest(self):
        *events, done, _ = (await asyncio.to_thread(self.response.read)).split(b"\n\n")
        assert done + b"\n\n" == DONE
        return self.received + [json.loads(event.removeprefix(b"data: ")) for event in events]

    async def finish(self):
        self.write(b"".join(self.events) + DONE)
        self.ended.set()
        return await self.read_rest()


class SteppedEngine(TokenEngine):
    opened = None

    async def _generate(self, request):
        body = await request.json()
        if not body.get("stream") or self.opened.done():
            return await super()._generate(request)
        head = {"id": "a", "object": "chat.completion.chunk", "created": 0, "model": "m"}
        events = [b"data: %b\n\n" % json.dumps(head | each, separators=(",", ":")).encode() for each in self._list_events(body)]
        response = web.StreamResponse(headers={"content-type": "text/event-stream"})
        ended = asyncio.Event()
        await response.prepare(request)
        self.opened.set_result((request.transport, response, events, ended))
        await ended.wait()
        return response


@contextlib.asynccontextmanager
async def start(**options):
    async with (
        listening(engine := SteppedEngine({})) as first,
        listening(engine) as second,
        serving([], prefill=(first,), decode=(first, second), **options) as cluster,
    ):
        stream = Stream(engine, cluster)
        with contextlib.closing(stream.client):
            await stream.open()
            yield stream


async def test_a_finished_request_is_freed_without_the_garbage_collector():
    async with start() as stream:
        [run] = [weakref.ref(each.run) for each in stream.cluster.router._admission.running]
        gc.disable()
        try:
            await stream.finish()
            await eventually(lambda: run() is None, "the run is freed")
        finally:
            gc.enable()


async def test_tokens_flow_while_the_loop_is_blocked_and_the_connection_is_reused():
    async with start() as stream:
        connection = stream.client.sock
        await stream.step(10)
        first = await stream.finish()
        await stream.open()
        await stream.step(3)
        for events in (first, await stream.finish()):
            assert merge(events)["content"] == TEXT
            assert not merge(events)["token_ids"]
            assert events[-1]["kvferry"]["attempts"] == 1
        assert stream.client.sock is connection
        metrics = await stream.cluster.metrics()
        assert f'kvferry_tokens_total{{kind="completion"}} {2 * (len(stream.engine.order) - 2)}.0' in metrics
        reason = "" if stream.is_native else "tls"
        labels = f'reason="{reason}",relay="{"python" if reason else "native"}"'
        assert f"kvferry_relayed_streams_total{{{labels}}} 2.0" in metrics


@pytest.mark.parametrize("fault", ["close", "abort"])
async def test_failover_continues_after_the_last_relayed_token(fault):
    async with start() as stream:
        await stream.step(6)  # This ends inside a character.
        stream.source.write(b'ff\r\ndata: {"id"')
        getattr(stream.source, fault)()
        events = await stream.read_rest()
        assert merge(events)["content"] == TEXT
        assert events[-1]["kvferry"]["attempts"] == 2


async def test_relayed_tokens_postpone_the_idle_timeout_and_silence_does_not():
    async with start() as stream:
        [run] = [exchange.run for exchange in stream.cluster.router._admission.running]
        await stream.step(1)
        run.progress.last_token_at -= 1000  # As if the loop had last seen a token long ago.
        await stream.step(1)
        run.timeout.cancel()
        run.timeout._check(run._driver._expire)
        assert run.timeout.seconds_left() > 100
        stream.write(stream.events.pop(0))
        await asyncio.to_thread(stream.read)
        await stream.wait_for_loan()
        run.timeout.idle_seconds = 0.0
        run.timeout._check(run._driver._expire)
        assert (await stream.read_rest())[-1]["error"]["code"] == "deadline_exceeded"


async def test_a_disconnect_aborts_the_request_in_the_engine():
    async with start() as stream:
        stream.response.close()
        stream.client.close()
        await eventually(lambda: stream.engine.aborted == 1, "the engine has aborted the request")
        await eventually(lambda: not stream.cluster.router._admission.running, "the request has ended")
        assert 'outcome="cancelled"} 1.0' in await stream.cluster.metrics()


async def test_stream_outlives_the_first_stop_signal_and_gets_an_error_at_the_second():
    async with start(stop_seconds=60) as stream:
        stream.cluster.router.stop()
        await asyncio.sleep(0.05)
        await stream.step(3)
        stream.cluster.router.stop()
        *tokens, last = await stream.read_rest()
        assert merge(tokens)["content"] == " The fox said "
        assert "the router is stopping" in last["error"]["message"]


async def test_a_client_that_stops_reading_blocks_the_engine_and_loses_nothing():
    async with start() as stream:
        texts = []
        while stream.source.get_write_buffer_size() < 1 << 15:
            texts.append(f"{len(texts):16000}")
            stream.write(stream.events[0].replace(b" fox", texts[-1].encode()))
            await asyncio.sleep(0)
            assert len(texts) < 8000
        received = [event["choices"][0]["delta"]["content"] for event in await stream.finish()]
        assert "".join(received) == TEXT.replace(" fox", "".join(texts) + " fox")
