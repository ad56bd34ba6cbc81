"""Serves the simulator's hardware model over HTTP, in vLLM's ``kv_transfer_params`` protocol and SGLang's bootstrap protocol."""

from __future__ import annotations

import secrets
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import lru_cache, partial
from typing import Any

import numpy as np
from aiohttp import web
from pydantic_core import from_json, to_json

from kvferry.bench.router.engine import HOST, TOKEN, VOCAB_SIZE, build_announcement, encode_tokens, get_models, listen
from kvferry.bench.router.live.kv_events import KvEventPublisher
from kvferry.bench.router.live.realtime import RealTime
from kvferry.bench.router.workload import MODEL
from kvferry.common.protocol.batch_size import BATCH_SIZE_HEADER
from kvferry.control import Announce, Empty
from kvferry.errors import StaleGrantError
from kvferry.handoff import HandoffReport
from kvferry.proto.codec import api, rpc
from kvferry.security import PeerRole
from kvferry.security.members import use_local_credentials
from kvferry.sim.model.cluster import Cluster, Handoff
from kvferry.sim.model.engine import Job
from kvferry.sim.model.spec import ClusterSpec, Request
from kvferry.sim.workload import TOKEN_CHARS
from kvferry.types import Incarnation, NodeAddress, NodeId, Path, RequestId

_MAX_BODY_BYTES = 64 << 20
_CALL_SECONDS = 30.0
_TTL_SECONDS = 86400.0


class MockCluster:
    """One HTTP server per instance, and a gRPC server for the prefill starts and hand-off reports that sidecars would provide.

    Attributes:
        urls: The URL of each instance, by name.
    """

    def __init__(self, spec: ClusterSpec) -> None:
        self.spec = spec
        self.clock = RealTime()
        self.urls: dict[str, str] = {}
        self._cluster = Cluster(self.clock.env, spec)
        self._handoffs: dict[str, Handoff] = {}
        self._receivers: dict[str, str] = {}
        self._sidecar: dict[str, object] = {}  # Its address, as transfer parameters.
        self._publishers: dict[str, KvEventPublisher] = {}

    @asynccontextmanager
    async def serve(self) -> AsyncIterator[MockCluster]:
        """Listen on free loopback ports."""
        async with AsyncExitStack() as stack:
            stack.callback(self.clock.stop)
            stack.callback(self._close_publishers)
            for name in self._cluster.engines:
                self.urls[name] = f"http://{HOST}:{await stack.enter_async_context(listen(self._build_application(name)))}"
            yield self

    @asynccontextmanager
    async def serve_sidecars(self, directory: str) -> AsyncIterator[None]:
        """Announce the instances and their racks to a kvferry router, and serve hand-off reports.

        Start the router first, because forking is unsafe once gRPC has threads.
        """
        use_local_credentials(PeerRole.SIDECAR)
        server = await rpc.new_server([[(api.AWAIT_START, self._await_start), (api.GET_HANDOFF, self._get_report)]])
        control = rpc.bind(server, f"{HOST}:0")
        self._sidecar = {"remote_host": HOST, "remote_port": int(control.rpartition(":")[2]), "remote_other_ranks": []}
        await server.start()
        try:
            async with rpc.connect(directory) as channel:
                domains = self.spec.assign_domains()
                for name, rack in self.spec.assign_racks().items():
                    node = build_announcement(name, self.spec.roles[name], self.urls[name], control, rack, domains[name])
                    await rpc.call(channel, api.ANNOUNCE, Announce(node, _TTL_SECONDS), _CALL_SECONDS, "the router")
            yield
        finally:
            await rpc.stop(server, 0)

    def publish_kv_events(self) -> dict[str, KvEventPublisher]:
        """Make the prefill instances publish vLLM's KV events from now on, and return their publishers by URL."""
        for name in self.spec.prefills:
            self._publishers[name] = KvEventPublisher(self._cluster.engines[name].cache, self.spec.engine.block_tokens)
        return {self.urls[name]: publisher for name, publisher in self._publishers.items()}

    def _close_publishers(self) -> None:
        for publisher in self._publishers.values():
            publisher.close()

    def _build_application(self, name: str) -> web.Application:
        application = web.Application(client_max_size=_MAX_BODY_BYTES)
        for path in ("/v1/completions", "/v1/chat/completions"):
            application.router.add_post(path, partial(self._complete, name))
        for path in ("/server_info", "/model_info"):
            application.router.add_get(path, self._get_info)
        application.router.add_post("/tokenize", _post_tokenize)
        application.router.add_get("/health", self._get_health)
        application.router.add_get("/v1/models", get_models)
        application.router.add_get("/metrics", partial(self._get_metrics, name))
        return application

    async def _get_health(self, _: web.Request) -> web.Response:
        return web.Response(headers={BATCH_SIZE_HEADER: str(self.spec.engine.max_sequences)})

    async def _get_info(self, _: web.Request) -> web.Response:
        return web.json_response({"model_path": MODEL, "served_model_name": MODEL, "is_generation": True})

    async def _get_metrics(self, name: str, _: web.Request) -> web.Response:
        engine = self._cluster.engines[name]
        spec = self.spec.engine
        with self.clock.synchronize():
            num_used_tokens = engine.num_used_tokens
        values = {
            "num_requests_running": engine.num_running,
            "num_requests_waiting": engine.num_waiting,
            "kv_cache_usage_perc": num_used_tokens / spec.kv_tokens,
            "generation_tokens_total": int(1e3 * time.monotonic()),  # Routers only check that it advances.
        }
        lines = [f'vllm:{key}{{model_name="{MODEL}"}} {value}' for key, value in values.items()]
        cache = (
            f'vllm:cache_config_info{{block_size="{spec.block_tokens}",num_gpu_blocks="{spec.kv_tokens // spec.block_tokens}"}} 1'
        )
        return web.Response(text="\n".join(["", *lines, cache, ""]))

    async def _await_start(self, transfer_id: RequestId, _: rpc.Call) -> Empty:
        handoff = self._handoffs.setdefault(transfer_id, self._cluster.create_handoff(is_bootstrapped=False))
        await self.clock.wait(handoff.offered)
        await self.clock.wait(handoff.source.started)
        return Empty()

    async def _get_report(self, transfer_id: RequestId, _: rpc.Call) -> HandoffReport:
        if (handoff := self._handoffs.get(transfer_id)) is None or not handoff.ended.triggered:
            raise StaleGrantError("the hand-off is unknown")
        names = handoff.source.engine.name, self._receivers[transfer_id]
        source, target = (NodeAddress(NodeId(name), Incarnation("0" * 16)) for name in names)
        nbytes = handoff.num_tokens * self.spec.engine.kv_bytes_per_token
        seconds = handoff.transfer_seconds
        length = handoff.source.request.num_prompt_tokens
        return HandoffReport(transfer_id, source, target, Path.RDMA, length, nbytes, 1, seconds, handoff.tail_seconds)

    async def _complete(self, name: str, http: web.Request) -> web.StreamResponse:
        body = from_json(await http.read())
        request = self._parse_request(body)
        params = body.get("kv_transfer_params") or {}
        room = body.get("bootstrap_room")
        if request.num_prompt_tokens + request.num_output_tokens > self.spec.engine.kv_tokens:
            raise web.HTTPBadRequest(text="the request exceeds the KV cache")
        handoff = None
        transfer_id = str(room or params.get("transfer_id") or secrets.token_hex(12))
        if room or params.get("do_remote_decode") or params.get("do_remote_prefill"):
            handoff = self._handoffs.setdefault(transfer_id, self._cluster.create_handoff(is_bootstrapped=bool(room)))
            if params.get("do_remote_decode") or name in self.spec.prefills:
                response = await self._prefill(name, request, transfer_id)
                if publisher := self._publishers.get(name):
                    await publisher.publish(request.keys, _tokenize(body))
                return response
            self._receivers[transfer_id] = name
        with self.clock.synchronize():
            job = self._cluster.decode(name, request, handoff)
        if body.get("stream"):
            return await self._stream(http, job, handoff)
        await self.clock.wait(job.finished)
        return web.json_response(_build_result(job, TOKEN * request.num_output_tokens))

    def _parse_request(self, body: dict[str, Any]) -> Request:
        text = _get_text(body)
        size = self.spec.engine.block_tokens * TOKEN_CHARS
        key = 0
        keys = tuple(key := hash((key, text[end - size : end])) for end in range(size, len(text) + 1, size))
        return Request(0, 0.0, max(1, len(text) // TOKEN_CHARS), body.get("max_tokens") or body["max_completion_tokens"], keys)

    async def _prefill(self, name: str, request: Request, transfer_id: str) -> web.Response:
        handoff = self._handoffs[transfer_id]
        with self.clock.synchronize():
            job = self._cluster.prefill(name, request, handoff)
        await self.clock.wait(handoff.ended if handoff.is_bootstrapped else job.first_token)
        params = {
            "do_remote_prefill": True,
            "do_remote_decode": False,
            "transfer_id": transfer_id,
            "remote_request_id": transfer_id,
            "remote_engine_id": name,
            **self._sidecar,
            "remote_prefill_cached_tokens": job.num_cached,
        }
        return web.json_response({**_build_result(job, TOKEN), "kv_transfer_params": params})

    async def _stream(self, http: web.Request, job: Job, handoff: Handoff | None) -> web.StreamResponse:
        """Send the first token on time, and the others together with the last one, which keeps the CPU nearly idle."""
        response = web.StreamResponse(headers={"content-type": "text/event-stream; charset=utf-8"})
        await response.prepare(http)
        await self.clock.wait(job.first_token)
        token = {"choices": [{"index": 0, "text": TOKEN, "finish_reason": None}]}
        facts = {"cached_tokens": (handoff.source if handoff else job).num_cached, "is_local": handoff is None}
        await response.write(_frame({**token, "mock": facts}))
        await self.clock.wait(job.finished)
        rest = _frame(_build_result(job, TOKEN * (job.request.num_output_tokens - 1)))
        await response.write_eof(rest + b"data: [DONE]\n\n")
        return response


def _get_text(body: dict[str, Any]) -> str:
    return str(body.get("prompt") or body["messages"])


async def _post_tokenize(http: web.Request) -> web.Response:
    return web.json_response(body=_tokenize_body(await http.read()))


@lru_cache(maxsize=64)  # vllm-router sends each prompt to every instance.
def _tokenize_body(body: bytes) -> bytes:
    return encode_tokens(_tokenize(from_json(body)))


def _tokenize(body: dict[str, Any]) -> list[int]:
    text = _get_text(body).encode()
    token_ids: list[int] = (np.frombuffer(text, f"u{TOKEN_CHARS}", len(text) // TOKEN_CHARS) % VOCAB_SIZE).tolist()
    return token_ids


def _build_result(job: Job, text: str) -> dict[str, Any]:
    num_prompt = job.request.num_prompt_tokens
    num_output = job.request.num_output_tokens
    usage = {"prompt_tokens": num_prompt, "completion_tokens": num_output, "total_tokens": num_prompt + num_output}
    choice = {"index": 0, "text": text, "finish_reason": "length"}
    return {"id": "cmpl-mock", "object": "text_completion", "model": MODEL, "choices": [choice], "usage": usage}


def _frame(event: dict[str, Any]) -> bytes:
    return b"data: %b\n\n" % to_json(event)
