"""Each API's errors as the official SDKs see them, and its usage, over servers that speak just enough of it."""

import asyncio
import contextlib
import json

import anthropic
import openai
import pytest
from aiohttp import web

from tests.fakes.cluster import serving
from tests.fakes.sdks import open_sdks
from tests.fakes.vllm import FakeVllm, listening

CHAT = {"model": "m", "messages": [{"role": "user", "content": "hi"}], "max_tokens": 9}
MESSAGE = {"id": "msg", "type": "message", "role": "assistant", "model": "m", "content": []}
CHUNK = {"choices": [{"index": 0, "text": "a", "delta": {"content": "a"}, "finish_reason": None}]}
OPENINGS = {
    "/v1/messages": [
        {"type": "message_start", "message": MESSAGE | {"usage": {"input_tokens": 219, "output_tokens": 0}}},
        {"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}},
        {"type": "content_block_delta", "index": 0, "delta": {"type": "text_delta", "text": "a"}},
    ],
    "/v1/responses": [{"type": "response.output_text.delta", "delta": "a", "sequence_number": number} for number in range(5)],
}
SDK_CALLS = {
    "messages": lambda _, claude: claude.messages.create(**CHAT, stream=True),
    "responses": lambda gpt, _: gpt.responses.create(model="m", input="hi", stream=True),
    "stored response": lambda gpt, _: gpt.responses.retrieve("resp_1", stream=True),
    "chat": lambda gpt, _: gpt.chat.completions.create(**CHAT, stream=True),
    "completions": lambda gpt, _: gpt.completions.create(model="m", prompt="hi", stream=True),
    "transcriptions": lambda gpt, _: gpt.audio.transcriptions.create(model="m", file=("a.wav", b"RIFF"), stream=True),
}


class ScriptedVllm(FakeVllm):
    """Answers with ``body``, or else streams ``events`` and then "dies", "hangs" or "ends"."""

    body = events = None
    ending = "ends"

    async def handle(self, request):
        if "x-request-id" not in request.headers:
            return await super().handle(request)
        await request.read()
        if self.body is not None:
            return web.json_response(self.body)
        response = web.StreamResponse(headers={"content-type": "text/event-stream"})
        await response.prepare(request)
        for event in self.events or OPENINGS.get(request.path.removesuffix("/resp_1"), [CHUNK]):
            name = f"event: {event['type']}\n" if "type" in event else ""
            await response.write(f"{name}data: {json.dumps(event)}\n\n".encode())
            await asyncio.sleep(0.02)  # The router relays separate chunks on its fast path.
        if self.events and "type" not in self.events[-1]:
            await response.write(b"data: [DONE]\n\n")
        if self.ending != "ends":
            await self.hold.wait()
            request.transport.close()
        return response


@contextlib.asynccontextmanager
async def serve_pair(**options):
    prefill = ScriptedVllm({})
    decode = ScriptedVllm({})
    prefill.body = {"kv_transfer_params": {"do_remote_prefill": True}}
    async with (
        listening(prefill),
        listening(decode),
        serving([], prefill=(prefill.url,), decode=(decode.url,), **options) as cluster,
    ):
        decode.hold = asyncio.Event()
        yield cluster.http, prefill, decode


@pytest.mark.parametrize(
    ("api", "ending"),
    [
        *((api, ending) for api in SDK_CALLS for ending in ("dies", "ends")),
        *(pytest.param(api, "hangs", marks=pytest.mark.slow) for api in ("messages", "responses")),
    ],
)
@pytest.mark.filterwarnings("ignore:deprecated")  # The completions API is.
async def test_sdk_raises_for_a_broken_stream(api, ending):
    async with serve_pair(idle_timeout=3 if ending == "hangs" else 60) as (http, _, decode), open_sdks(http.base_url) as sdks:
        decode.ending = ending
        stream = await SDK_CALLS[api](*sdks)
        await anext(stream)
        if ending == "dies":
            decode.hold.set()
        with pytest.raises((openai.APIError, anthropic.APIStatusError)) as caught:
            _ = [event async for event in stream]
        assert ("deadline_exceeded" if ending == "hangs" else "peer_unavailable") in str(caught.value.body)


async def test_stream_errors_use_the_event_format_of_the_responses_and_cohere_apis():
    async with serve_pair() as (http, _, decode):
        *_, last = (await http.post("/v1/responses", json={"input": "a", "stream": True})).text.strip().split("\n\n")
        name, _, data = last.partition("\ndata: ")
        assert (name, openai.types.responses.ResponseErrorEvent.model_validate_json(data).sequence_number) == ("event: error", 5)
        decode.ending = "dies"
        async with http.stream("POST", "/cohere/v2/chat", json=CHAT | {"stream": True}) as response:
            decode.hold.set()
            event = json.loads((await response.aread()).split(b"\n\n")[-3].removeprefix(b"data: "))
        assert (event["type"], event["delta"]["finish_reason"]) == ("message-end", "ERROR")


async def test_routers_own_refusal_uses_the_anthropic_error_format():
    async with serve_pair(max_body_bytes=10) as (http, _, _), open_sdks(http.base_url) as (_, claude):
        with pytest.raises(anthropic.APIStatusError) as caught:
            await claude.messages.create(**CHAT)
        assert (caught.value.body["type"], caught.value.body["error"]["type"]) == ("error", "request_too_large")


def build_usage(path, num_written, num_outputs):
    if path == "/v1/messages":
        cache = {"cache_read_input_tokens": 0, "cache_creation_input_tokens": num_written}
        return {"input_tokens": 219 - num_written, **cache, "output_tokens": num_outputs}
    prompt, output = ("input", "output") if path == "/v1/responses" else ("prompt", "completion")
    details = {"cached_tokens": 0, "a_future_count": num_written}
    return {f"{prompt}_tokens": 219, f"{prompt}_tokens_details": details, f"{output}_tokens": num_outputs}


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("path", ["/v1/messages", "/v1/responses", "/v1/chat/completions", "/inference/v1/generate"])
async def test_response_and_metrics_take_prompt_token_usage_from_the_prefill_instance(path, stream):
    async with serve_pair() as (http, prefill, decode):
        prefill.body["usage"] = build_usage(path, 192, 1)
        final = {"usage": build_usage(path, 0, 9)}
        decode.body = None if stream else final
        decode.events = {
            "/v1/messages": [
                *OPENINGS["/v1/messages"],
                {"type": "message_delta", "delta": {"stop_reason": "end_turn"}, **final},
                {"type": "message_stop"},
            ],
            "/v1/responses": [{"type": "response.completed", "response": final}],
        }.get(path, [final])
        text = (await http.post(path, json=CHAT | {"stream": stream})).text
        assert json.dumps(build_usage(path, 192, 9), separators=(",", ":")) in text
        assert "error" not in text
        metrics = (await http.get("/metrics")).text
        assert 'kvferry_tokens_total{kind="prompt"} 219' in metrics
        assert 'kvferry_tokens_total{kind="completion"} 9' in metrics


async def test_embedding_response_is_relayed_unchanged_and_its_tokens_are_counted():
    async with serve_pair() as (http, _, decode):
        decode.body = {"data": [{"embedding": [1e-7]}], "usage": {"prompt_tokens": 7}}
        assert (await http.post("/v1/embeddings", json={"input": "a"})).text == json.dumps(decode.body)
        assert 'kvferry_tokens_total{kind="prompt"} 7' in (await http.get("/metrics")).text
