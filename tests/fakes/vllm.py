"""Fake vLLM servers over real HTTP. A response reveals which prompt's KV it was generated from."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
from collections import defaultdict
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import httpx
from aiohttp import web

from kvferry.common.protocol import cache_runs
from kvferry.common.protocol.trails import FEATURES_HEADER, Feature
from kvferry.control import Empty
from kvferry.launch import cluster
from kvferry.proto.codec import api, rpc
from tests.fakes import https
from tests.fakes.cluster import FakeCluster, eventually, serving
from tests.support.daemons import ROOT
from tests.support.prefixes import count_common
from tests.support.preloading import preload_router

REQUEST: dict[str, Any] = {"model": "m", "prompt": "the fox", "max_tokens": 9, "min_tokens": 2}
INVALID = "file:///photos/cat.png"
"""A prompt to which a healthy server responds with 500."""
ANSWER = 'answer to "the fox"'


@dataclass(frozen=True, slots=True)
class Asked:
    """A request as the server received it."""

    path: str
    headers: dict[str, str]
    body: dict[str, Any]


@dataclass
class FakeVllm:
    """A vLLM server with a KV connector.

    Attributes:
        kept: Prompts that were prefilled for a hand-off, shared by all servers. Each can be fetched once.
        status: Respond to everything with this status, and with ``message`` as the error.
        refusal: Respond to every client with status 200 and these events, as vLLM refuses a stream's sampling settings.
        breaks: Drop the connection in the middle of the body or of the second event.
        hold: Requests wait for this event.
        turns: If set, each prefill takes one of these before it starts, and one more before it responds.
        started: Set when the prefill with a transfer ID starts. Shared by all servers.
        num_blocks: The size of the KV cache that the metrics report, if any.
        paused: What /is_paused reports, or None if the development routes are off.
        is_refusing: Refuse every prompt, as vLLM 0.36 does during a pause.
        weights: The header with the weight status, if /health has one.
        connector: HOST:PORT that prefill responses name, as kvferry's connector does.
        keeps_kv: If False, it ignores kv_transfer_params, as it would without a connector.
        loses: Every hand-off to this server fails, and it recomputes the prompt.
        unreachable: Every hand-off from this server fails.
        aborts: Requests are cut short, as each API reports it: when "stopping", canaries too, and when "asked", only the others.
        steps: Engine steps so far, which the metrics reflect.
        is_new: Its metrics show that it has generated nothing before these steps.
    """

    kept: dict[str, Any]
    status: int = 200
    message: str = ""
    refusal: str = ""
    breaks: bool = False
    hold: asyncio.Event | None = None
    turns: asyncio.Semaphore | None = None
    started: dict[str, asyncio.Event] = field(default_factory=lambda: defaultdict(asyncio.Event))
    num_blocks: int = 0
    paused: bool | None = None
    is_refusing: bool = False
    weights: str = ""
    connector: str = ""
    models: tuple[str, ...] = ("m",)
    adapters: tuple[str, ...] = ()
    api_key: str = ""
    block_size: int = 32
    keeps_kv: bool = True
    loses: bool = False
    unreachable: bool = False
    aborts: str = ""
    num_cut: int = 0
    num_api_servers: int = 1
    responses: dict[str, str] = field(default_factory=dict)
    events_endpoint: str = ""
    cache_feed: Any = None
    can_resume: bool = False
    token_seconds: float = 0.0
    asked: list[Asked] = field(default_factory=list)
    fetched: int = 0
    computed: int = 0
    aborted: int = 0
    lost: int = 0
    steps: int = 0
    is_new: bool = False
    running: int = 0
    url: str = ""
    _cache: list[tuple[str | None, str]] = field(default_factory=list)
    _prefilling: asyncio.Lock = field(default_factory=asyncio.Lock)
    _numbers: Any = field(default_factory=itertools.count)

    async def handle(self, request: web.Request) -> web.StreamResponse:
        if self.api_key and request.path.startswith("/v1") and request.headers.get("authorization") != f"Bearer {self.api_key}":
            return web.json_response({"error": "Unauthorized"}, status=401)
        if request.path == "/metrics":
            if request.query and self.num_api_servers > 1:  # Their shared registry cannot select metrics.
                return web.Response()
            num_cut = f'vllm:request_success_total{{engine="0",finished_reason="abort"}} {self.num_cut}.0\n'
            metrics = format_metrics(self.steps, self.block_size, self.fetched, self.lost, self.num_blocks)
            if self.is_new:
                metrics += f'vllm:generation_tokens_total{{engine="0"}} {self.steps}.0\n'
            return web.Response(text=metrics + num_cut)
        if self.weights and request.path == "/health":
            return web.Response(headers={"x-kvferry-weights": self.weights})
        if self.can_resume and request.path == "/health":
            return web.Response(headers={FEATURES_HEADER: Feature.RESUME})
        if self.cache_feed and request.path == "/health":
            return web.Response(headers={FEATURES_HEADER: Feature.RUNS})
        if self.cache_feed and request.path == cache_runs.PATH:
            return await self.cache_feed.handle(request)
        if request.path == "/is_paused":
            return web.Response(status=404) if self.paused is None else web.json_response({"is_paused": self.paused})
        if request.path == "/kv_event_sources":
            return web.json_response({"0": {"endpoint": self.events_endpoint}} if self.events_endpoint else {})
        if request.path == "/tokenize" and "prompt" in (body := await request.json()):
            return web.json_response({"tokens": list(body["prompt"].encode())})
        if request.path == "/v1/realtime" and self.status == 200:
            return await self._echo(request)
        if request.path.startswith("/v1/responses/"):
            text = self.responses.get(request.path.split("/")[3])
            return web.json_response({"text": text, "call": f"{request.method} {request.path_qs}"}, status=200 if text else 404)
        if request.method == "GET":
            cards = [{"id": name, **({"parent": self.models[0]} if name in self.adapters else {})} for name in self.models]
            return web.json_response({"object": "list", "data": cards}, status=self.status)
        self.running += 1
        try:
            return await self._generate(request)
        except (asyncio.CancelledError, ConnectionError):
            self.aborted += 1
            raise asyncio.CancelledError from None
        finally:
            self.running -= 1

    async def _echo(self, request: web.Request) -> web.StreamResponse:
        """Send the server's URL, echo binary messages, and close with the code in the first text message."""
        socket = web.WebSocketResponse()
        await socket.prepare(request)
        self.running += 1
        try:
            await socket.send_str(self.url)
            async for each in socket:
                await (socket.send_bytes(each.data) if isinstance(each.data, bytes) else socket.close(code=int(each.data)))
        finally:
            self.running -= 1
        return socket

    async def _generate(self, request: web.Request) -> web.StreamResponse:
        body = dict(await request.post()) if request.content_type == "multipart/form-data" else await request.json()
        is_canary = "x-request-id" not in request.headers and body.get("prompt") == [0]
        if not is_canary:
            self.asked.append(Asked(request.path, {name.lower(): value for name, value in request.headers.items()}, body))
        if self.hold is not None:
            await self.hold.wait()
        if self.is_refusing:
            return _build_pause_refusal(is_stream=body.get("stream"))
        if self.aborts == "stopping" or (self.aborts and not is_canary):
            self.num_cut += 1
            return _build_aborted(request.path, is_stream=body.get("stream"))
        status = self.status if body.get("model") in (None, *self.models) else 404
        status = 500 if body.get("prompt") == INVALID else status
        self.steps += is_canary and status == 200
        if body.get("previous_response_id") not in (None, *self.responses):
            status = 404
        if status != 200 or is_canary:
            return web.json_response({"error": {"message": self.message or f"says {self.url}", "code": status}}, status=status)
        if self.refusal:
            return web.Response(text=self.refusal, content_type="text/event-stream")
        params = body.get("kv_transfer_params") or {}
        if params.get("do_remote_decode"):
            await self._prefill(params.get("transfer_id", ""))
        if params.get("do_remote_prefill") and "transfer_id" in params:
            await eventually(lambda: params["transfer_id"] in self.kept, "the prompt is prefilled")
        answer = self._complete(body)
        if request.path == "/v1/responses" and body.get("store", True):
            answer["id"] = body.get("request_id", f"resp_{id(self)}{next(self._numbers)}")
            self.responses[answer["id"]] = answer["text"]
        kind = "application/json"
        parts = [json.dumps(answer)]
        if body.get("stream"):
            events = [{"text": word} for word in answer["text"].split(" ")]
            if body.get("stream_options"):
                events += [{"choices": [{"finish_reason": "stop"}]}, {"usage": answer["usage"]}]
            kind = "text/event-stream; charset=utf-8"
            parts = [f"data: {each}\n\n" for each in (*map(json.dumps, events), "[DONE]")]
        response = web.StreamResponse(headers={"content-type": kind, "x-engine": "fake"})
        await response.prepare(request)
        for number, part in enumerate(parts):
            await asyncio.sleep(self.token_seconds)
            self.steps += 1
            if self.breaks and (number or len(parts) == 1):
                await response.write(part[:9].encode())
                await asyncio.sleep(0.1)  # aiohttp discards unread data when the connection drops.
                request.transport.close()
                break
            await response.write(part.encode())
        return response

    async def _prefill(self, transfer_id: str) -> None:
        async with self._prefilling:
            if self.turns:
                await self.turns.acquire()
            self.started[transfer_id].set()
            if self.turns:
                await self.turns.acquire()

    def _complete(self, body: dict[str, Any]) -> dict[str, Any]:
        params = (body.get("kv_transfer_params") or {}) if self.keeps_kv else {}
        prompt = body.get("prompt", body.get("messages", body.get("input")))
        earlier = [text for salt, text in self._cache if salt == body.get("cache_salt")]
        common = max((count_common(text, str(prompt)) for text in earlier), default=0)
        cached = params.get("remote_prefill_cached_tokens", common - common % self.block_size)  # A character is a token.
        self._cache.append((body.get("cache_salt"), str(prompt)))
        if params.get("do_remote_prefill") and not self.loses and not params.get("unreachable"):
            prompt = self.kept.pop(params["remote_request_id"])
            self.fetched += 1
        else:
            self.computed += 1
            self.lost += bool(params.get("do_remote_prefill"))
        transfer = None
        if params.get("do_remote_decode"):
            name = params.get("transfer_id") or f"{self.url}#{next(self._numbers)}"
            self.kept[name] = prompt
            transfer = {"do_remote_prefill": True, "do_remote_decode": False, "remote_request_id": name}
            transfer["remote_prefill_cached_tokens"] = cached
            if self.unreachable:
                transfer["unreachable"] = True
            if self.connector:
                host, _, port = self.connector.rpartition(":")
                transfer |= {"remote_host": host, "remote_port": int(port), "remote_other_ranks": []}
        usage = {"prompt_tokens": len(str(prompt)), "completion_tokens": 4, "prompt_tokens_details": {"cached_tokens": cached}}
        return {"text": f"answer to {json.dumps(prompt)}", "usage": usage, "kv_transfer_params": transfer}


def _build_pause_refusal(*, is_stream: bool) -> web.Response:
    body = {"error": {"message": "Generation is paused. Please retry after it resumes.", "code": 503}}
    if not is_stream:
        return web.json_response(body, status=503)
    return web.Response(text=f"data: {json.dumps(body)}\n\ndata: [DONE]\n\n", content_type="text/event-stream")


def _build_aborted(path: str, *, is_stream: bool) -> web.Response:
    body = event = {"choices": [{"text": "", "finish_reason": "abort"}]}
    if path == "/v1/messages":
        body = {"type": "message", "content": []}
        event = {"type": "message_delta", "delta": {"stop_reason": None}, "usage": {}}
    elif path == "/v1/responses":
        body = {"status": "completed", "usage": {}}
        event = {"type": "response.completed", "response": body}
    if not is_stream:
        return web.json_response(body)
    return web.Response(text=f"data: {json.dumps(event)}\n\ndata: [DONE]\n\n", content_type="text/event-stream")


def format_metrics(steps: int, block_size: int = 32, received: int = 0, lost: int = 0, num_blocks: int = 0) -> str:
    labels = '{engine="0",model_name="m"}'
    return (
        f"# TYPE vllm:kv_cache_usage_perc gauge\nvllm:kv_cache_usage_perc{labels} {steps / 1e6}\n"
        f'vllm:cache_config_info{{_block_size_resolved="True",block_size="{block_size}",hash_block_size="8",'
        f'num_gpu_blocks="{num_blocks}"}} 1.0\n'
        f"vllm:kvferry_received_prompts_total{labels} {received}.0\nvllm:kvferry_lost_prompts_total{labels} {lost}.0\n"
    )


@contextlib.asynccontextmanager
async def listening(server: FakeVllm) -> AsyncIterator[str]:
    """Serve on a free port and yield the URL."""
    application = web.Application(client_max_size=16 << 20)
    application.router.add_route("*", "/{path:.*}", server.handle)
    runner = web.AppRunner(application, handler_cancellation=True, access_log=None, shutdown_timeout=0.1)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=https.create_server_context()).start()
    try:
        server.url = https.format_url(runner.addresses[0][1])
        yield server.url
    finally:
        await runner.cleanup()


@dataclass
class VllmCluster:
    """A client of a router over fake vLLM servers."""

    http: httpx.AsyncClient
    prefill: list[FakeVllm]
    decode: list[FakeVllm]
    cluster: FakeCluster

    async def ask(self, path: str = "completions", **body: Any) -> httpx.Response:
        return await self.http.post(f"/v1/{path}", json=REQUEST | body)

    async def counted(self, line: str) -> float:
        found = [row for row in (await self.http.get("/metrics")).text.splitlines() if row.startswith(f"kvferry_{line} ")]
        return float(found[0].rpartition(" ")[2]) if found else 0.0

    async def until(self, condition: Any) -> dict[str, Any]:
        """Wait until the body of /ready satisfies ``condition``, and return it."""
        async with asyncio.timeout(40):
            while not condition(body := (await self.http.get("/ready")).json()):  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        return body


@contextlib.asynccontextmanager
async def vllm_cluster(prefill: Any = ({}, {}), decode: Any = ({}, {}), **options: Any) -> AsyncIterator[VllmCluster]:
    """Start a router over servers with the given attributes. Equally loaded servers are chosen in list order."""
    kept: dict[str, Any] = {}
    sides = [[FakeVllm(kept, **attributes) for attributes in side] for side in (prefill, decode)]
    async with contextlib.AsyncExitStack() as stack:
        urls = [tuple([await stack.enter_async_context(listening(server)) for server in side]) for side in sides]
        running = await stack.enter_async_context(serving([], wait_ready=False, prefill=urls[0], decode=urls[1], **options))
        router = VllmCluster(running.http, *sides, running)
        await router.until(lambda body: body["ready"])
        yield router


@contextlib.asynccontextmanager
async def fake_connector(declined: list[str], *handlers: Any) -> AsyncIterator[str]:
    """Serve ``handlers`` and the Decline RPC, recording transfer IDs in ``declined``, and yield the address."""

    async def decline(name: str, _: rpc.Call) -> Empty:
        declined.append(name)
        return Empty()

    server = await rpc.new_server([[(api.DECLINE, decline), *handlers]])
    address = rpc.bind(server, "127.0.0.1:0")
    await server.start()
    try:
        yield address
    finally:
        await server.stop(0)


@contextlib.asynccontextmanager
async def concurrent_cluster(
    num_instances: int = 2, num_blocks: int = 1000, await_start: Any = None, **options: Any
) -> AsyncIterator[VllmCluster]:
    """Start a cluster whose router has learned the prefill connectors' addresses, so that it dispatches concurrently.

    ``await_start`` replaces the sidecars' handler of AwaitStart. False leaves it out, as in a released sidecar.
    """
    started: dict[str, asyncio.Event] = defaultdict(asyncio.Event)

    async def report_start(transfer_id: str, _: rpc.Call) -> Empty:
        await started[transfer_id].wait()
        return Empty()

    handlers = [] if await_start is False else [(api.AWAIT_START, await_start or report_start)]
    async with (
        fake_connector([], *handlers) as address,
        vllm_cluster(
            [{"connector": address, "started": started}] * num_instances, [{"num_blocks": num_blocks}] * num_instances, **options
        ) as router,
    ):
        for _ in range(6):
            assert (await router.ask()).json()["text"] == ANSWER
        yield router
        assert router.prefill[0].kept == {}


def free_port() -> int:
    return cluster.free_port("127.0.0.1", 0)


@contextlib.asynccontextmanager
async def router_process(
    prefill: Sequence[str],
    decode: Sequence[str],
    stop: asyncio.Event | None = None,
    extra: Sequence[str] = (),
    within: Sequence[str] = (),
) -> AsyncIterator[httpx.AsyncClient]:
    """Run ``kvferry router`` with ``extra`` flags and require a clean exit. Setting ``stop`` sends it SIGTERM."""
    port = free_port()
    flags = (f"--port={port}", *(f"--prefill={url}" for url in prefill), *(f"--decode={url}" for url in decode))
    extra = (*https.list_router_flags(), *extra)
    process = await asyncio.create_subprocess_exec(
        *within, preload_router(), "-m", "kvferry.cli", "router", *flags, *extra, cwd=ROOT
    )
    async with httpx.AsyncClient(base_url=https.format_url(port), timeout=60, trust_env=False) as http:

        async def is_ready() -> bool:
            with contextlib.suppress(httpx.ConnectError):
                return (await http.get("/ready")).status_code == 200
            return False

        async def end_when_told(stop: asyncio.Event) -> None:
            await stop.wait()
            process.terminate()

        ending = asyncio.create_task(end_when_told(stop or asyncio.Event()))
        try:
            await eventually(is_ready, "the router is ready", 30)
            yield http
        finally:
            if not ending.done():
                ending.cancel()
                process.terminate()
            status = await process.wait()
        assert status == 0
