"""Moves over real sockets, where tokens bypass the request's task. The simulations lack that path and the native relay."""

import asyncio
import itertools
import json

import msgspec
import pytest
from aiohttp import web

from kvferry.common.protocol.trails import ACTION_HEADER, FEATURES_HEADER, FIELD, Action, Output, Record
from kvferry.workers.resume.stream import Stream
from tests.fakes.cluster import eventually, serving, stream_events
from tests.fakes.vllm import FakeVllm, listening


def format_event(number, finish_reason=None):
    choice = {"index": 0, "text": str(number), "finish_reason": finish_reason}
    return f"data: {json.dumps({'choices': [choice]}, separators=(',', ':'))}\n\n".encode()


class CountingEngine(FakeVllm):
    """Streams 0, 1, 2 and so on until it ``is_finishing``. A resumed stream first waits for its verdict."""

    features = "resume, proof"
    is_finishing = False
    num_streams = 0
    num_tokens = 0

    def __init__(self, verdicts):
        super().__init__({})
        self.verdicts = verdicts

    async def handle(self, request):
        if request.path == "/health":
            return web.Response(headers={FEATURES_HEADER: self.features})
        action = request.headers.get(ACTION_HEADER, "").partition(" ")[0]
        if action not in (Action.RECORD, Action.RESUME):
            return web.json_response({}, status=404) if action else await super().handle(request)
        self.num_streams += 1
        try:
            return await self._count(request, Action(action))
        finally:
            self.num_streams -= 1

    async def _count(self, request, action):
        body = await request.json()
        stream = Stream(action, msgspec.json.Decoder(Record).decode_lines(body.get(FIELD, "")))
        response = web.StreamResponse(headers={"content-type": "text/event-stream", ACTION_HEADER: action})
        await response.prepare(request)
        if action is Action.RESUME and await self.verdicts.get() == "refuse":
            stream.refuse("weights")
            await response.write(stream.close())
            return response
        earlier = stream.list_tokens(0, 0)
        stream.rewrite(b"".join(map(format_event, earlier)))
        for number in itertools.count(len(earlier)):
            finish_reason = "stop" if self.is_finishing else None
            stream.add_output(Output([number], finish_reason=finish_reason))
            await response.write(stream.rewrite(format_event(number, finish_reason)))
            self.num_tokens = number + 1
            self.steps += 1
            if finish_reason:
                break
            await asyncio.sleep(0.001)
        await response.write(b"data: [DONE]\n\n")
        return response

    async def wait_for_tokens(self):
        expected = self.num_tokens + 50
        await eventually(lambda: self.num_tokens >= expected, "the engine generates")


@pytest.mark.parametrize("ending", ["the target takes over", "the source finishes"])
async def test_client_gets_each_token_once_when_a_refused_migration_is_retried_on_another_instance(ending):
    verdicts = asyncio.Queue()
    engines = [CountingEngine(verdicts) for _ in range(3)]
    async with (
        listening(engines[0]) as first,
        listening(engines[1]) as second,
        listening(engines[2]) as third,
        serving([], prefill=(first,), decode=(first, second, third)) as router,
    ):
        records = router.router.cluster.registry.records
        await eventually(lambda: all(each.instance.can_resume for each in records.values()), "all instances are checked")
        request = asyncio.create_task(router.http.post("/v1/completions", json={"model": "m", "prompt": "a", "stream": True}))
        await eventually(lambda: any(each.num_tokens for each in engines), "the stream starts")
        *others, source = sorted(engines, key=lambda each: each.num_streams)
        source.features += ", leaving"
        await eventually(lambda: any(each.num_streams for each in others), "the first move starts")
        target = min(others, key=lambda each: each.num_streams)
        await source.wait_for_tokens()
        verdicts.put_nowait("refuse")
        await eventually(lambda: target.num_streams, "the second move starts")
        await source.wait_for_tokens()
        last = source
        if ending == "the target takes over":
            last = target
            verdicts.put_nowait("accept")
            await eventually(lambda: not source.num_streams, "the source is released")
            await target.wait_for_tokens()
        last.is_finishing = True
        events = stream_events(await request)
        assert [int(event["choices"][0]["text"]) for event in events] == list(range(last.num_tokens))
        await eventually(lambda: not any(each.num_streams for each in engines), "no engine keeps the request")
