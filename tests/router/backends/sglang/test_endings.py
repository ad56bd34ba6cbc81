"""Which of SGLang's errors are retried, over fake servers without the plug-in. tests/sglang/request has real ones."""

import asyncio
import contextlib
import json

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from kvferry.common.waiting import shield
from kvferry.config import Engine
from tests.fakes.cluster import eventually, serving
from tests.fakes.sglang import FakeSglang, send_typed_events, serve_pair

PATHS = ("/generate", "/v1/completions", "/v1/chat/completions", "/v1/messages", "/v1/responses")
WAITED = "Request waiting timeout reached."
RAN = "Request running timeout reached."


class Pool(FakeSglang):
    """All instances of a role. Whichever gets the next request ends it with a 503 and the next of ``messages``."""

    def __init__(self, mode):
        super().__init__(mode)
        self.messages = []
        self.hosts = []
        self.rooms = {}  # Whether each prefill has succeeded. Both pools share this.
        self.is_generating = True

    async def handle(self, request):
        if request.method == "GET":
            is_failing = request.path == "/health_generate" and not self.is_generating
            return web.Response(status=503) if is_failing else await super().handle(request)
        body = await request.json()
        self.hosts.append(request.host)
        prefilled = self.rooms.setdefault(body.get("bootstrap_room", object()), asyncio.Future())
        if self.mode == "prefill":
            prefilled.set_result(not self.messages)
        elif not await shield(prefilled):
            return await fail(request, body, 500, "KVTransferError: the sender aborted or timed out")
        return await (fail(request, body, 503, self.messages.pop()) if self.messages else super().handle(request))


async def fail(request, body, status, message):
    error = {"error": {"message": message, "code": status}}
    if not body.get("stream"):
        if request.path == "/v1/responses":
            return web.json_response({"error": {"message": f"{status}: {message}", "code": 400}}, status=400)
        return web.json_response(error, status=status)
    if request.path in ("/v1/messages", "/v1/responses"):
        return await send_typed_events(request, message)
    if request.path == "/generate":
        error = {"meta_info": {"finish_reason": {"type": "abort", "status_code": status, "message": message}}}
    return web.Response(text=f"data: {json.dumps(error)}\n\ndata: [DONE]\n\n", content_type="text/event-stream")


@contextlib.asynccontextmanager
async def serve_pools():
    """Yield a router over two prefill and two decode instances, and their pools by role."""
    pools = {mode: Pool(mode) for mode in ("prefill", "decode")}
    pools["decode"].rooms = pools["prefill"].rooms
    async with contextlib.AsyncExitStack() as stack:
        urls = {}
        for mode, pool in pools.items():
            servers = [await stack.enter_async_context(RawTestServer(pool.handle)) for _ in range(2)]
            urls[mode] = tuple(f"http://127.0.0.1:{each.port}" for each in servers)
        async with serving([], wait_ready=False, engine=Engine.SGLANG, **urls) as cluster:
            records = cluster.router.cluster.registry.records
            await eventually(lambda: sum(each.is_ready for each in records.values()) == 4, "all are ready", 60)
            yield cluster, pools


@pytest.mark.parametrize("side", ["prefill", "decode"])
@pytest.mark.parametrize("stream", [False, True])
async def test_request_that_one_instance_sheds_is_served_by_another(side, stream):
    async with serve_pools() as (cluster, pools):
        for path in PATHS:
            pools[side].messages = [WAITED]
            pools[side].hosts.clear()
            response = await cluster.http.post(path, json={"stream": stream})
            assert (response.status_code, WAITED in response.text) == (200, False), path
            assert len(set(pools[side].hosts)) == 2, path


@pytest.mark.parametrize("side", ["prefill", "decode"])
async def test_request_that_all_instances_shed_gets_a_503_with_their_reason(side):
    async with serve_pools() as (cluster, pools):
        for path in PATHS:
            pools[side].messages = [WAITED] * 9
            response = await cluster.http.post(path, json={})
            assert (response.status_code, WAITED in response.text) == (503, True), response.text
            assert response.headers.get("x-should-retry") != "false"


@pytest.mark.parametrize("side", ["prefill", "decode"])
@pytest.mark.parametrize("stream", [False, True])
async def test_running_timeout_reaches_the_client_without_a_retry(side, stream):
    async with serve_pools() as (cluster, pools):
        for path in PATHS:
            pools[side].messages = [RAN]
            response = await cluster.http.post(path, json={"stream": stream})
            assert RAN in response.text, path
            assert response.status_code == (200 if stream and side == "decode" else 503), path
        assert len(pools["prefill"].hosts) == len(PATHS)


@pytest.mark.parametrize("path", ["/health_generate", "/ping"])
async def test_health_routes_fail_without_a_prefill_instance(path):
    async with serve_pair(prefill_mode="null") as (cluster, _, _):
        response = await cluster.http.get(path)
        assert (response.status_code, "prefill instance" in response.text) == (503, True)


@pytest.mark.parametrize("side", ["prefill", "decode"])
async def test_health_generate_needs_a_forward_pass_of_both_roles(side):
    async with serve_pools() as (cluster, pools):
        assert (await cluster.http.get("/health_generate")).status_code == 200
        pools[side].is_generating = False
        assert (await cluster.http.get("/health_generate")).status_code == 503
        assert (await cluster.http.get("/ping")).status_code == 200


async def test_later_samples_use_the_prefill_instance_of_the_first():
    async with serve_pools() as (cluster, pools):
        response = await cluster.http.post("/generate", json={"text": "a", "sampling_params": {"n": 8}})
        assert len(response.json()) == 8
        assert len(set(pools["prefill"].hosts)) == 1


async def test_scoring_runs_on_a_prefill_instance_and_is_retried_on_another():
    async with serve_pools() as (cluster, pools):
        pools["prefill"].messages = [WAITED]
        assert (await cluster.http.post("/v1/score", json={"query": "a"})).json() == {"text": "prefill"}
        assert (len(set(pools["prefill"].hosts)), pools["decode"].hosts) == (2, [])
        refused = await cluster.http.post("/v1/score", json={"query": "a", "kv_namespace": "acme"})
        assert (refused.status_code, "cache_salt" in refused.text) == (400, True)
