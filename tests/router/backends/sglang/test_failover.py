"""SGLang's chat streams fail over, with the token IDs that kvferry's plugin adds to a fake server's events."""

import contextlib
import json

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from kvferry.config import Engine
from kvferry.workers.sglang.request.chat_ids import HEADER, ChatIds
from tests.fakes.cluster import eventually, serving, stream_events
from tests.fakes.failover import merge
from tests.fakes.sglang import FakeSglang
from tests.fakes.token_engine import _TOKENIZER, PROMPT, TEXT

CHAT = {"messages": [{"role": "user", "content": "Tell me"}], "stream": True, "stream_options": {"include_usage": True}}
NUM_TOKENS = 20


class ChattingSglang(FakeSglang):
    """Each token's ID is its position. A stream breaks after the next number of writes in ``cuts``."""

    has_plugin = True
    is_incremental = False
    step = 1
    field = "content"
    cuts = ()

    async def handle(self, request):
        if request.method == "GET" or self.mode == "prefill":
            return await super().handle(request)
        body = await request.json()
        if request.path == "/detokenize":
            return web.json_response({"text": _TOKENIZER.decode(body["tokens"])})
        assert "return_token_ids" not in body
        ids = ChatIds()
        rewrite = ids.rewrite if self.has_plugin and HEADER in request.headers else str
        writes = [*filter(None, map(rewrite, self._list_events(body, ids)))]
        response = web.StreamResponse(headers={"content-type": "text/event-stream"})
        cut = next(iter(self.cuts), None)
        await response.prepare(request)
        await response.write("".join(writes[:cut]).encode())
        return response

    def _list_events(self, body, ids):
        def build(choices, **fields):
            head = {"id": str(body.get("bootstrap_room")), "object": "chat.completion.chunk", "created": 1, "model": "tiny"}
            return f"data: {json.dumps({**head, 'choices': choices, **fields}, separators=(',', ':'))}\n\n"

        def build_delta(reason=None, **delta):
            ending = {"logprobs": None, "finish_reason": reason, "matched_stop": None}
            return build([{"index": 0, "delta": {"reasoning_content": None, **delta}, **ending}])

        prompt = body.get("input_ids", PROMPT)
        assert prompt == [*range(len(prompt))]
        output = [*range(len(prompt), NUM_TOKENS)][: body.get("max_tokens")]
        sent = _TOKENIZER.decode(prompt)
        for start in range(0, len(output), self.step):
            end = min(start + self.step, len(output))
            meta = {"completion_tokens": end, "finish_reason": end == len(output)}
            ids.note_step(
                {
                    "prompt_token_ids": prompt,
                    "output_ids": output[start:end] if self.is_incremental else output,
                    "meta_info": meta,
                }
            )
            if not start:
                yield build_delta(role="assistant", content="")
            if not (text := _TOKENIZER.decode(prompt + output[:end])).endswith("\N{REPLACEMENT CHARACTER}"):
                yield build_delta(**{self.field: text.removeprefix(sent)})
                sent = text
        yield build_delta("length")
        counts = {"prompt_tokens": len(prompt), "total_tokens": len(prompt + output), "completion_tokens": len(output)}
        yield build([], usage=counts | {"reasoning_tokens": 0})
        yield "data: [DONE]\n\n"


@contextlib.asynccontextmanager
async def start():
    async def stream(body, *cuts):
        decode.cuts = iter(cuts)
        return stream_events(await cluster.http.post("/v1/chat/completions", json=body))

    prefill = ChattingSglang("prefill")
    decode = ChattingSglang("decode")
    async with contextlib.AsyncExitStack() as stack:
        servers = [await stack.enter_async_context(RawTestServer(each.handle)) for each in (prefill, decode, decode)]
        first, *others = (f"http://127.0.0.1:{each.port}" for each in servers)
        cluster = await stack.enter_async_context(serving([], engine=Engine.SGLANG, prefill=(first,), decode=tuple(others)))
        records = cluster.router.cluster.registry.records
        await eventually(lambda: all(each.is_ready for each in records.values()), "all are ready")
        yield stream, decode


@pytest.mark.parametrize(("step", "is_incremental", "limit"), [(1, False, {}), (3, True, {"max_tokens": 14})])
async def test_failover_gives_the_same_chat_output_wherever_the_stream_is_cut(step, is_incremental, limit):
    async with start() as (stream, decode):
        decode.step = step
        decode.is_incremental = is_incremental
        decode.has_plugin = False
        expected = await stream(CHAT | limit)
        assert merge(expected)["content"] == (TEXT.partition(" END")[0] if limit else TEXT)
        decode.has_plugin = True
        assert [each["choices"] for each in await stream(CHAT | limit)] == [each["choices"] for each in expected]
        for num_writes in range(1, len(expected)):
            events = await stream(CHAT | limit, num_writes)
            assert merge(events) == merge(expected), num_writes
            assert all("reasoning_content" in choice["delta"] for event in events for choice in event["choices"])


async def test_cut_stream_with_reasoning_content_ends_with_an_error_that_names_the_parser():
    async with start() as (stream, decode):
        decode.field = "reasoning_content"
        assert "reasoning or tool parser" in (await stream(CHAT, 3))[-1]["error"]["message"]
