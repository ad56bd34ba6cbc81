"""A stream whose tokens an engine holds back or hides lasts as long as the engine works on it.

The tests do not wait for a timeout. They read when it would expire.
"""

import asyncio
import contextlib
import json
import time

import msgspec
import pytest
from aiohttp import web

from kvferry.common.protocol.trails import ACTION_HEADER, FEATURES_HEADER, RECORD_KEY, SILENT_HEAD, Feature, Record
from kvferry.config import Engine
from tests.fakes import https
from tests.fakes.agent_turns import CHAT, PATHS, build_turn
from tests.fakes.cluster import eventually, serving
from tests.fakes.streams import WORDS, StreamingEngine, encode
from tests.fakes.vllm import format_metrics, listening

SILENT = b"%b%b%b}\n\n" % (SILENT_HEAD, RECORD_KEY, msgspec.json.encode(Record(is_visible=False)))
NUM_FIRST_EVENTS = 4

pytestmark = pytest.mark.parametrize("kind", ["vllm", "sglang"])


class HidingEngine(StreamingEngine):
    """Pauses each stream after its first events, and repeats ``filler`` until that is None. It reports that it is busy."""

    has_plugin = True
    filler = b""

    async def handle(self, request):
        if request.path in ("/health", "/ready") and self.has_plugin:
            return web.Response(headers={FEATURES_HEADER: f"{Feature.RESUME}, {Feature.PROOF}"})
        if request.path == "/metrics":
            self.steps += 1
            return web.Response(text=format_metrics(self.steps) + 'vllm:num_requests_running{engine="0",model_name="m"} 1.0\n')
        if request.path == "/v1/loads":
            load = {"timestamp": time.time(), "num_running_reqs": 1, "num_used_tokens": 0, "max_total_num_tokens": 99999}
            return web.json_response({"loads": [load]})
        return await super().handle(request)

    async def _respond(self, request, body):
        response = web.StreamResponse(headers={"content-type": "text/event-stream", ACTION_HEADER: "record"})
        await response.prepare(request)
        for index, event in enumerate(self._list_route_events(request.path, body)):
            while index == NUM_FIRST_EVENTS and self.filler is not None:
                await response.write(self.filler)
                await asyncio.sleep(0.002)
            await response.write(encode(event))
            await asyncio.sleep(0.002)
        return response


@contextlib.asynccontextmanager
async def paused_streams(kind, paths, *, has_plugin=True, **options):
    """Yield the decode instance, and the run and the chunks of each stream. Afterwards, the streams must finish."""
    prefill = StreamingEngine({})
    decode = HidingEngine({})
    decode.has_plugin = has_plugin
    if kind == "sglang":
        prefill.mode = "prefill"
        decode.mode = "decode"
    async with contextlib.AsyncExitStack() as stack:
        urls = tuple([await stack.enter_async_context(listening(each)) for each in (prefill, decode)])
        cluster = await stack.enter_async_context(serving([], prefill=urls[:1], decode=urls[1:], engine=Engine(kind), **options))
        streams = []
        for path in paths:
            response = await stack.enter_async_context(cluster.http.stream("POST", path, json=build_turn(path)))
            streams.append(response.aiter_bytes())
            received = b""
            while received.count(b"data: ") < NUM_FIRST_EVENTS:
                received += await anext(streams[-1])
        yield decode, [each.run for each in cluster.router._admission.running], streams
        decode.filler = None
        for stream in streams:
            rest = b"".join([chunk async for chunk in stream]).decode()
            assert json.dumps(WORDS[-1]) in rest
            assert "kvferry_silent" not in rest


def find_expiry(run):
    run.progress.recall()
    return run.timeout.find_expiry()


@pytest.fixture(autouse=True)
def _ignore_lag(monkeypatch):
    """Time that the router loses on a busy machine would postpone the timeouts too."""
    monkeypatch.setattr("kvferry.router.fleet.lag.RunningClock.count_lost", lambda *_: 0.0)


async def wait_until_postponed(runs):
    before = {run: find_expiry(run) for run in runs}
    await eventually(lambda: all(find_expiry(run) > before[run] + 0.01 for run in runs), "the timeouts are postponed")


async def test_silent_events_postpone_the_timeout_and_keep_alives_do_not(kind):
    async with paused_streams(kind, PATHS) as (engine, runs, _):
        before = [find_expiry(run) for run in runs]
        engine.filler = b": ping\n\n"
        await asyncio.sleep(0.05)
        assert [find_expiry(run) for run in runs] == before
        for num_events_per_chunk in (1, 2):
            engine.filler = SILENT * num_events_per_chunk
            await wait_until_postponed(runs)


@pytest.mark.skipif(https.IS_ON, reason="needs the native relay")
async def test_native_relay_reports_silent_events(kind):
    async with paused_streams(kind, [CHAT]) as (engine, [run], _):
        engine.filler = SILENT

        def is_postponed_by_recall():
            return run.timeout.find_expiry() < find_expiry(run)

        find_expiry(run)
        await eventually(is_postponed_by_recall, "a relay thread has seen silent events")


async def test_client_gets_keep_alives_during_silent_events(kind):
    async with paused_streams(kind, PATHS, sse_keep_alive=0.1) as (engine, _, streams):
        engine.filler = SILENT
        for stream in streams:
            assert b"keep-alive" in await anext(stream)


async def test_without_silent_events_the_work_of_the_engine_counts(kind):
    async with paused_streams(kind, PATHS, has_plugin=False) as (_, runs, _):
        await wait_until_postponed(runs)
