"""The engines and the client for oversized requests, in a process of their own so that a test sees only the router's CPU time.

It prints its prefill and decode URLs. For each input line ``URL EXAMPLE`` it then sends a request and prints the outcome.
"""

from __future__ import annotations

import asyncio
import io
import sys
import time
from functools import partial

import aiohttp
from aiohttp import web
from aiohttp.test_utils import RawTestServer

KEY = "secret-acme"
_IDS = b"[%b7]" % (b"100000," * 999_999)
_ALTERNATIVE = b'{"token":" word","logprob":-0.12345678,"bytes":[32,119,111,114,100]'
_TOKEN = b'%b,"top_logprobs":[%b]}' % (_ALTERNATIVE, b",".join([_ALTERNATIVE + b"}"] * 20))
_LOGPROBS = b'{"content":[%b]}' % b",".join([_TOKEN] * 20_000)
_RESPONSE = b'{"id":"a","choices":[{"index":0,"logprobs":%b,"finish_reason":"length"}],"usage":{"prompt_tokens":1}%b}'
_HANDOFF = b',"kv_transfer_params":{"do_remote_prefill":true,"remote_request_id":"a"}'
_EVENT = b'data: {"id":"a","choices":[{"index":0,"text":"a","finish_reason":%b,"prompt_token_ids":%b,"token_ids":[1]}]}\n\n'
_COMPLETED = b'event: response.completed\ndata: {"response":{"output":[%b],"usage":{"input_tokens":1}}}\n\n' % _LOGPROBS
# The route, the body, and what the response must contain.
_EXAMPLES = {
    "messages": ("chat/completions", b'{"messages":[%b{}]}' % (b"{}," * 2_800_000), b'"kvferry":'),
    "logprobs": ("chat/completions", b'{"messages":[],"top_logprobs":20}', _LOGPROBS),
    "token_ids": ("completions", b'{"prompt":%b,"stream":true}' % _IDS, b"[DONE]"),
    "last_event": ("responses", b'{"input":"a","stream":true,"top_logprobs":20}', _LOGPROBS),
}


async def _answer(mode: str, request: web.BaseRequest) -> web.StreamResponse:
    if request.method == "GET":
        load = {"timestamp": time.time(), "num_running_reqs": 0, "num_used_tokens": 0, "max_total_num_tokens": 1 << 24}
        info = {"page_size": 16, "weight_version": "1", "served_model_name": "m", "loads": [load], "data": [{"id": "m"}]}
        flags = {"mode": mode, "bootstrap_port": 9001, "transfer_backend": "kvferry"}
        return web.json_response(info | {f"disaggregation_{name}": value for name, value in flags.items()})
    body = await request.content.read()
    if mode == "prefill":
        response = _RESPONSE % (b"null", _HANDOFF)
    elif request.path == "/v1/responses":
        return web.Response(body=io.BytesIO(_COMPLETED), content_type="text/event-stream")
    elif b'"stream":true' in body:
        events = _EVENT % (b"null", _IDS) + _EVENT % (b'"length"', b"null") + b"data: [DONE]\n\n"
        return web.Response(body=io.BytesIO(events), content_type="text/event-stream")
    else:
        response = _RESPONSE % (_LOGPROBS if b"top_logprobs" in body else b"null", b"")
    return web.Response(body=io.BytesIO(response), content_type="application/json")


async def _serve() -> None:
    async with (
        RawTestServer(partial(_answer, "prefill")) as prefill,
        RawTestServer(partial(_answer, "decode")) as decode,
        aiohttp.ClientSession(headers={"authorization": f"Bearer {KEY}"}) as session,
    ):
        print(*(f"http://127.0.0.1:{each.port}" for each in (prefill, decode)), flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            url, example = line.split()
            route, body, expected = _EXAMPLES[example]
            async with session.post(f"{url}/v1/{route}", data=io.BytesIO(body)) as response:
                received = await response.read()
            print("ok" if response.status == 200 and expected in received else received[:300], flush=True)


if __name__ == "__main__":
    asyncio.run(_serve())
