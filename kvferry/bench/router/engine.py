"""Mock engines that serve vLLM's chat API, the ``kv_transfer_params`` protocol of its NixlConnector, and kvferry's trails."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
import time
from collections.abc import AsyncIterator
from dataclasses import replace
from functools import lru_cache
from typing import Any

from aiohttp import web
from aiohttp.http_exceptions import BadHttpMessage
from pydantic_core import from_json, to_json

from kvferry.bench.router.workload import BLOCK_TOKENS, MODEL, PrefixCache, tokenize
from kvferry.common.protocol.trails import ACTION_HEADER, FEATURES_HEADER, FIELD, Action, Feature
from kvferry.handoff import DataEndpoint
from kvferry.keys import Fingerprint
from kvferry.layout import DType, Layout
from kvferry.node import EngineInfo, NodeInfo, WorkerInfo
from kvferry.router.fleet.instances import VLLM
from kvferry.sim.model.linear import build_linear_engine
from kvferry.types import Incarnation, NodeAddress, NodeId, Role

log = logging.getLogger(__name__)
# sglang-router tries gRPC on each instance's HTTP port.
log.addFilter(lambda record: not (record.exc_info and isinstance(record.exc_info[1], BadHttpMessage)))

HOST = "127.0.0.1"
TOKEN = " word"  # noqa: S105 - the text of every output token
VOCAB_SIZE = 100_003

_TOKEN_ID = 3492
_CHECKSUM = 2**32 - 1
_MAX_MODEL_TOKENS = 1 << 20
_MAX_BODY_BYTES = 64 << 20
_CACHE_BLOCKS = 4096
_PREFILL = build_linear_engine(token_seconds=20e-6)
# The batch does not slow a step, so that any change in latency is due to the router.
_STEP_SECONDS = 0.02
# Unstreamed responses are generated faster than real time, to keep the benchmark short.
_UNSTREAMED_TOKEN_SECONDS = 0.5e-3


@contextlib.asynccontextmanager
async def listen(application: web.Application) -> AsyncIterator[int]:
    """Serve an application on a free loopback port, and yield the port."""
    runner = web.AppRunner(application, logger=log, access_log=None, handler_cancellation=True, keepalive_timeout=5)
    await runner.setup()
    try:
        await web.TCPSite(runner, HOST, 0, backlog=4096).start()
        yield runner.addresses[0][1]
    finally:
        await runner.cleanup()


def build_announcement(name: str, role: Role, url: str, control: str, rack: str = "", nvlink_domain: str = "") -> NodeInfo:
    """Return the announcement of a sidecar at ``control`` whose engine serves ``url``."""
    layout = Layout(layers=32, tensors=2, heads=8, head_dim=128, dtype=DType.BFLOAT16, block_tokens=BLOCK_TOKENS)
    worker = WorkerInfo(role, "", MODEL, "", _MAX_MODEL_TOKENS, layout, Fingerprint(MODEL, "0", "bfloat16"))
    address = NodeAddress(NodeId(name), Incarnation("0" * 16))
    if nvlink_domain:
        worker = replace(worker, nvlink_domain=nvlink_domain, device_path="auto")
    return NodeInfo(address, control, DataEndpoint(name, "", control), None, engine=EngineInfo(VLLM, url, 1, worker), rack=rack)


async def get_health(_: web.Request) -> web.Response:
    return web.Response()


async def _get_features(_: web.Request) -> web.Response:
    return web.Response(headers={FEATURES_HEADER: Feature.RESUME})


async def get_models(_: web.Request) -> web.Response:
    return web.json_response({"object": "list", "data": [{"id": MODEL, "object": "model", "parent": None}]})


def encode_tokens(ids: list[int]) -> bytes:
    """Return a response to ``/tokenize``. Without that route, vllm-router's cache_aware policy only balances load."""
    return to_json({"count": len(ids), "max_model_len": _MAX_MODEL_TOKENS, "tokens": ids})


def to_ids(tokens: list[str]) -> list[int]:
    return [hash(word) % VOCAB_SIZE for word in tokens]


async def _post_tokenize(request: web.Request) -> web.Response:
    return web.json_response(body=_tokenize_body(await request.read()))


@lru_cache(maxsize=64)  # vllm-router sends each prompt to every instance.
def _tokenize_body(body: bytes) -> bytes:
    return encode_tokens(to_ids(tokenize(from_json(body)["messages"])))


class MockEngine:
    """One prefill or decode instance. It also serves health checks under any path prefix, to stand in for a large fleet.

    Args:
        handoffs: The prompt length of each pending hand-off, by request ID. All engines share it.

    Attributes:
        num_prompt_tokens: Tokens of the prompts that it prefilled, of which ``num_cached_tokens`` were cache hits.
    """

    def __init__(self, handoffs: dict[str, int]) -> None:
        self.url = ""
        self._port = 0
        self._handoffs = handoffs
        self._compute = asyncio.Lock()
        self._num_generated = 0
        self.reset()

    def reset(self) -> None:
        """Empty the prefix cache and zero its counters."""
        self._cache = PrefixCache(_CACHE_BLOCKS)
        self.num_prompt_tokens = self.num_cached_tokens = 0

    @contextlib.asynccontextmanager
    async def serve(self) -> AsyncIterator[MockEngine]:
        """Listen on a free loopback port and set ``url``."""
        application = web.Application(client_max_size=_MAX_BODY_BYTES)
        self._add_routes(application.router)
        async with listen(application) as self._port:
            self.url = f"http://{HOST}:{self._port}"
            yield self

    def _add_routes(self, routes: web.UrlDispatcher) -> None:
        routes.add_post("/v1/chat/completions", self._complete)
        routes.add_post("/tokenize", _post_tokenize)
        for prefix in ("", "/{instance}"):
            routes.add_get(f"{prefix}/health", _get_features)
            routes.add_get(f"{prefix}/v1/models", get_models)
            routes.add_get(f"{prefix}/metrics", self._get_metrics)

    async def _get_metrics(self, _: web.Request) -> web.Response:
        name = "vllm:generation_tokens_total"
        return web.Response(text=f'# TYPE {name} counter\n{name}{{model_name="{MODEL}"}} {self._num_generated}\n')

    async def _complete(self, request: web.Request) -> web.StreamResponse:
        body = from_json(await request.read())
        tokens = tokenize(body["messages"])
        params = body.get("kv_transfer_params") or {}
        num_output = body["max_tokens"]
        head = {"id": f"chatcmpl-{secrets.token_hex(16)}", "created": int(time.time()), "model": MODEL}
        handoff = None
        if params.get("do_remote_decode"):
            handoff = await self._prefill(str(head["id"]), tokens)
        elif self._handoffs.pop(params.get("remote_request_id", ""), None) != len(tokens):
            raise web.HTTPBadRequest(text="the router sent a decode request without a matching prefill")
        elif body.get("stream"):
            return await self._stream(request, head, num_output, len(tokens), has_ids=bool(body.get("return_token_ids")))
        else:
            await asyncio.sleep(num_output * _UNSTREAMED_TOKEN_SECONDS)
        self._num_generated += num_output
        choice = {"index": 0, "message": {"role": "assistant", "content": TOKEN * num_output}, "finish_reason": "length"}
        usage = {"prompt_tokens": len(tokens), "completion_tokens": num_output, "total_tokens": len(tokens) + num_output}
        result = {**head, "object": "chat.completion", "choices": [choice], "usage": usage, "kv_transfer_params": handoff}
        return web.Response(body=to_json(result), content_type="application/json")

    async def _prefill(self, request_id: str, tokens: list[str]) -> dict[str, Any]:
        """Compute the uncached tokens, one prompt at a time, and return the decode request's transfer parameters."""
        async with self._compute:
            num_cached = self._cache.admit(tokens)
            await asyncio.sleep(_PREFILL.time_prefill(num_cached, len(tokens)))
        self.num_prompt_tokens += len(tokens)
        self.num_cached_tokens += num_cached
        self._handoffs[request_id] = len(tokens)
        return {
            "do_remote_prefill": True,
            "do_remote_decode": False,
            "remote_block_ids": [list(range(-(-len(tokens) // BLOCK_TOKENS)))],
            "remote_engine_id": f"engine-{self._port}",
            "remote_request_id": request_id,
            "remote_prefill_cached_tokens": num_cached,
            "remote_host": HOST,
            "remote_port": self._port,
            "tp_size": 1,
        }

    async def _stream(
        self, request: web.Request, head: dict[str, Any], num_tokens: int, num_prompt_tokens: int, *, has_ids: bool
    ) -> web.StreamResponse:
        """Send one event per engine step. All streams advance together, as in a decode batch."""
        ids, first = ([_TOKEN_ID], {"prompt_token_ids": [_TOKEN_ID] * num_prompt_tokens}) if has_ids else (None, {})
        response = web.StreamResponse(headers={"content-type": "text/event-stream; charset=utf-8"})
        if has_trail := ACTION_HEADER in request.headers:
            response.headers[ACTION_HEADER] = Action.RECORD
        await response.prepare(request)
        for number, reason in enumerate([*[None] * (num_tokens - 1), "length"], 1):
            await asyncio.sleep(_STEP_SECONDS - time.monotonic() % _STEP_SECONDS)
            choice = {"index": 0, "delta": {"content": TOKEN}, "logprobs": None, "finish_reason": reason, "token_ids": ids}
            trail = {FIELD: [_CHECKSUM, num_prompt_tokens, number, [[[_TOKEN_ID]]]]} if has_trail else {}
            await response.write(
                b"data: %b\n\n" % to_json({**head, "object": "chat.completion.chunk", "choices": [choice], **first, **trail})
            )
            first = {}
            self._num_generated += 1
        await response.write(b"data: [DONE]\n\n")
        return response
