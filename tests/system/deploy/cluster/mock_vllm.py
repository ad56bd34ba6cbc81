"""Stands in for ``vllm serve`` in a pod. It uses only the public client, so it runs on a released tree too.

Its attachment to the sidecar and its hand-offs are real. A token is a character and its own KV, and each new one is a checksum of
those before it. It records no trails, so it cannot move a request with its KV.
"""

import asyncio
import json
import os
import signal
import sys
import time
import uuid
import zlib

import numpy as np
from aiohttp import web

import kvferry
from kvferry.errors import KvferryError
from kvferry.workers.client.operations import Engine

_MODEL = "tiny"
_NUM_BLOCKS = 256
_BLOCK_TOKENS = 512  # A prompt takes one block.
_TOKEN_SECONDS = 0.1
_SETTLED_SECONDS = 1.5


def generate(prompt, num_tokens):
    text = prompt
    for _ in range(num_tokens):
        text += chr(ord("a") + zlib.crc32(text.encode()) % 26)
    return text[len(prompt) :]


class Server:
    def __init__(self):
        self._kv = np.zeros((1, 2, _NUM_BLOCKS, _BLOCK_TOKENS, 1, 2), np.float32)
        self._free = list(range(_NUM_BLOCKS))
        self._leaving = asyncio.Event()
        self._num_requests = 0
        self._num_steps = 0
        self._ended_at = 0

    async def run(self, socket_dir):
        spec = kvferry.KVSpec(_MODEL, layers=1, heads=1, head_dim=2, dtype="float32", block_tokens=_BLOCK_TOKENS)
        engine = Engine("vllm", count_requests=lambda: self._num_requests)
        async with kvferry.AsyncClient(spec, socket_dir) as client:
            self._cache = await client.register(self._kv, engine=engine)
            application = web.Application()
            application.router.add_get("/{path:.*}", self._get)
            application.router.add_post("/v1/completions", self._complete)
            runner = web.AppRunner(application, handler_cancellation=True, access_log=None)
            await runner.setup()
            await web.TCPSite(runner, port=8000).start()
            asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, self._leaving.set)
            await self._leaving.wait()
            # kvferry's plug-in keeps vLLM up in the same way.
            while self._num_requests or time.monotonic() < self._ended_at + _SETTLED_SECONDS:  # noqa: ASYNC110
                await asyncio.sleep(0.1)

    async def _get(self, request):
        if request.path == "/health":
            return web.Response(headers={"x-kvferry-features": "leaving"} if self._leaving.is_set() else {})
        if request.path == "/v1/models":
            return web.json_response({"object": "list", "data": [{"id": _MODEL}]})
        if request.path == "/metrics":
            return web.Response(text=f'\nvllm:generation_tokens_total{{engine="0"}} {self._num_steps}\n')
        raise web.HTTPNotFound

    async def _complete(self, request):
        if request.headers.get("authorization") != f"Bearer {os.environ['VLLM_API_KEY']}":
            raise web.HTTPUnauthorized
        self._num_requests += 1
        try:
            return await self._respond(request, await request.json())
        finally:
            self._num_requests -= 1
            self._ended_at = time.monotonic()

    async def _respond(self, request, body):
        prompt = body["prompt"] if isinstance(body["prompt"], str) else bytes(body["prompt"]).decode()
        params = body.get("kv_transfer_params") or {}
        head = {"id": uuid.uuid4().hex, "object": "text_completion", "created": 0, "model": _MODEL}
        if params.get("do_remote_decode"):
            head["kv_transfer_params"] = self._send(prompt)
        elif params.get("do_remote_prefill"):
            prompt = await self._receive(prompt, params)
        text = generate(prompt, body["max_tokens"])
        usage = {"prompt_tokens": len(prompt), "completion_tokens": len(text), "total_tokens": len(prompt + text)}
        if not body.get("stream"):
            for _ in text:
                await self._step()
            return web.json_response(head | {"choices": [{"index": 0, "text": text, "finish_reason": "length"}], "usage": usage})
        response = web.StreamResponse(headers={"content-type": "text/event-stream"})
        await response.prepare(request)
        for count, token in enumerate(text, 1):
            await self._step()
            choice = {"index": 0, "text": token, "finish_reason": "length" if count == len(text) else None}
            await response.write(f"data: {json.dumps(head | {'choices': [choice]}, separators=(',', ':'))}\n\n".encode())
        await response.write(b"data: [DONE]\n\n")
        return response

    async def _step(self):
        await asyncio.sleep(_TOKEN_SECONDS)
        self._num_steps += 1

    def _send(self, prompt):
        name = uuid.uuid4().hex
        block = self._free.pop()
        self._kv[0, 0, block, : len(prompt), 0, 0] = list(prompt.encode())
        try:
            handoff = self._cache.send(name, 1, timeout=20)
            handoff.future.add_done_callback(lambda _: self._free.append(block))
            handoff.write([block])
            return {"do_remote_prefill": True, "remote_request_id": name, "source": self._cache.address}
        except KvferryError as error:
            print("cannot offer the prompt:", error, flush=True)
            return None

    async def _receive(self, prompt, params):
        """Return the prompt that the received KV stands for. Like vLLM, recompute it if the hand-off fails."""
        block = self._free.pop()
        try:
            await self._cache.receive(params["remote_request_id"], [block], params["source"], timeout=10)
            prompt = self._kv[0, 0, block, : len(prompt), 0, 0].astype(np.uint8).tobytes().decode()
        except KvferryError as error:
            print("recomputing the prompt:", error, flush=True)
        self._free.append(block)
        return prompt


if __name__ == "__main__":
    flags = dict(word.split("=", 1) for word in sys.argv if "=" in word)
    asyncio.run(Server().run(json.loads(flags["--kv-transfer-config"])["kv_connector_extra_config"]["socket_dir"]))
