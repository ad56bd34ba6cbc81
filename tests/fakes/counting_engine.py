"""A fake engine whose streams count upwards, so that a move that loses or repeats a token shows."""

import asyncio
import itertools
import json

import msgspec
from aiohttp import web

from kvferry.common.protocol.trails import ACTION_HEADER, FEATURES_HEADER, FIELD, Action, Output, Record
from kvferry.workers.resume.stream import Stream
from tests.fakes.cluster import eventually
from tests.fakes.vllm import FakeVllm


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
