"""Engines that stream on every route in its real format, with the bytes and the ending that a test chooses."""

import asyncio
import contextlib
import json
import time

from aiohttp import web

from kvferry.config import Engine
from tests.fakes.cluster import serving
from tests.fakes.sse import Event
from tests.fakes.token_engine import TokenEngine
from tests.fakes.vllm import listening

CHAT = {"model": "m", "messages": [{"role": "user", "content": "Tell me"}], "max_tokens": 99}
TOOLS = [{"type": "function", "function": {"name": "look", "parameters": {"type": "object"}}}]
WORDS = [f"w{number} " for number in range(8)]
DONE = Event("message", "[DONE]")


def frame(payload):
    return b"%x\r\n%b\r\n" % (len(payload), payload)


def encode(event, line_end="\n"):
    data = event.data if isinstance(event.data, str) else json.dumps(event.data, separators=(",", ":"))
    return (f"event: {event.name}\n" * (event.name != "message") + f"data: {data}\n\n").replace("\n", line_end).encode()


def list_typed_events(path):
    if path == "/v1/responses":
        events = [{"type": "response.output_text.delta", "delta": word} for word in WORDS]
        events.append({"type": "response.completed", "response": {"id": "resp_1", "status": "completed", "output": []}})
        return [Event(each["type"], each | {"sequence_number": number}) for number, each in enumerate(events)]
    message = {"id": "a", "type": "message", "role": "assistant", "model": "m", "content": []}
    events = [
        {"type": "message_start", "message": message | {"usage": {"input_tokens": 2, "output_tokens": 0}}},
        {"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}},
        *({"type": "content_block_delta", "index": 0, "delta": {"type": "text_delta", "text": word}} for word in WORDS),
        {"type": "content_block_stop", "index": 0},
        {"type": "message_delta", "delta": {"stop_reason": "end_turn"}, "usage": {"output_tokens": len(WORDS)}},
        {"type": "message_stop"},
    ]
    return [Event(each["type"], each) for each in events]


class StreamingEngine(TokenEngine):
    """Serves as a vLLM, or as an SGLang if ``mode`` is "prefill" or "decode". Only requests with token IDs can fail over.

    Attributes:
        scripts: Each generating request takes the first of these, or else gets an ordinary response. A script is called with
            the events, or with the JSON text if the request does not stream. It returns or yields the bytes for the socket.
            They are the chunks of the body, which then ends cleanly unless the script yields None to drop the connection.
    """

    mode = ""
    scripts = ()

    async def handle(self, request):
        if request.method == "GET" and self.mode:
            info = {"page_size": 16, "weight_version": "1", "served_model_name": "m", "data": [{"id": "m"}]}
            flags = {"mode": self.mode, "bootstrap_port": 9001, "transfer_backend": "kvferry"}
            info["loads"] = [{"timestamp": time.time(), "num_running_reqs": 0, "num_used_tokens": 0, "max_total_num_tokens": 99}]
            return web.json_response(info | {f"disaggregation_{name}": value for name, value in flags.items()})
        if "x-request-id" not in request.headers or request.path == "/detokenize":
            return await super().handle(request)
        body = await request.json()
        if self.mode == "prefill" or body.get("kv_transfer_params", {}).get("do_remote_decode"):
            return web.json_response({"kv_transfer_params": {"do_remote_prefill": True}})
        return await self._respond(request, body)

    async def _respond(self, request, body):
        events = self._list_route_events(request.path, body)
        is_stream = body.get("stream")
        text = json.dumps({"id": "a", "choices": [{"index": 0, "text": "".join(WORDS), "finish_reason": "length"}]}).encode()
        if self.scripts:
            packets = self.scripts.pop(0)(events if is_stream else text)
        else:
            packets = [frame(each) for each in map(encode, events)] if is_stream else [frame(text)]
        response = web.StreamResponse(headers={"content-type": "text/event-stream" if is_stream else "application/json"})
        await response.prepare(request)
        async for packet in packets if hasattr(packets, "__aiter__") else _pace(packets):
            if packet is None:
                request.transport.close()
                break
            request.transport.write(packet)
            while request.transport and request.transport.get_write_buffer_size():  # noqa: ASYNC110
                await asyncio.sleep(0.005)
        return response

    def _list_route_events(self, path, body):
        if path in ("/v1/messages", "/v1/responses"):
            return list_typed_events(path)
        reasons = [None] * (len(WORDS) - 1) + ["length"]
        head = {
            "id": "a",
            "object": "chat.completion.chunk" if "messages" in body else "text_completion",
            "created": 0,
            "model": "m",
        }
        if body.get("return_token_ids") and not self.mode:
            events = [json.loads(json.dumps(head | each)) for each in self._list_events(body)]
        elif path == "/generate":
            events = [
                {"text": word, "meta_info": {"finish_reason": reason and {"type": reason}}}
                for word, reason in zip(WORDS, reasons, strict=True)
            ]
        else:
            texts = [{"delta": {"content": word}} if "messages" in body else {"text": word} for word in WORDS]
            choices = [
                {"index": 0, **text, "logprobs": None, "finish_reason": reason}
                for text, reason in zip(texts, reasons, strict=True)
            ]
            events = [head | {"choices": [choice]} for choice in choices]
        return [*(Event("message", each) for each in events), DONE]


async def _pace(packets):
    """Leave the router time to read each packet on its own."""
    for packet in packets:
        yield packet
        await asyncio.sleep(0.001)


@contextlib.asynccontextmanager
async def serve_streams(kind="vllm", **options):
    """Yield a router, and the engine behind both of its decode instances."""
    prefill = StreamingEngine({})
    decode = StreamingEngine({})
    if kind == "sglang":
        prefill.mode = "prefill"
        decode.mode = "decode"
    async with (
        listening(prefill) as first,
        listening(decode) as second,
        listening(decode) as third,
        serving([], prefill=(first,), decode=(second, third), engine=Engine(kind), **options) as cluster,
    ):
        yield cluster, decode
