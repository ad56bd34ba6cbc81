"""An abort by ID ends its request in any router's queue, in prefill and in decode, and never another tenant's."""

import asyncio
import contextlib
import json
import shutil

import pytest
from aiohttp import web

from kvferry.config import Engine
from kvferry.kvstore.redis_directory import RedisDirectory
from kvferry.router.backends.proxy.aborts.names import Names
from kvferry.router.backends.proxy.aborts.responses import build_aborted
from kvferry.router.backends.sglang import abort_route as sglang_route
from kvferry.router.backends.vllm import abort_route as vllm_route
from kvferry.router.payloads.bodies import read
from tests.fakes.cluster import eventually, serving, stream_events
from tests.fakes.sglang import FakeSglang
from tests.fakes.vllm import FakeVllm, listening
from tests.support.redis_server import RedisServer

KEYS = """
keys = [{name="a", key="a"}, {name="b", key="b"}, {name="any", key="any", tenant="*"}, {name="op", key="op", role="admin"}]
"""
PARTIAL = {"choices": [{"text": "so far", "finish_reason": "abort"}]}
only_vllm = pytest.mark.parametrize("fleet", ["vllm"], indirect=True)
only_sglang = pytest.mark.parametrize("fleet", ["sglang"], indirect=True)


class HoldingEngine:
    """Keeps each request, while ``is_holding``, until it is aborted or its connection closes."""

    def __init__(self, engine, role, kept):
        self.is_vllm = engine == "vllm"
        self.inner = FakeVllm(kept) if self.is_vllm else FakeSglang(role)
        self.is_holding = False
        self.held = {}
        self.aborts = []
        self.num_requests = 0
        self.num_lost_aborts = 0
        self.admin_key = ""
        self.url = ""

    async def handle(self, request):
        if "abort_request" in request.path:
            return self._abort(await request.json(), request.headers.get("authorization"))
        if request.path != "/v1/completions" or "x-request-id" not in request.headers:
            return await self.inner.handle(request)
        self.num_requests += 1
        if not self.is_holding:
            return await self.inner.handle(request)
        body = await request.json()
        aborted = asyncio.Event()
        self.held[aborted] = f"cmpl-{request.headers['x-request-id']}-0" if self.is_vllm else body.get("rid")
        try:
            if body.get("stream"):
                response = web.StreamResponse(headers={"content-type": "text/event-stream"})
                await response.prepare(request)
                await response.write(b'data: {"id":"drawn","choices":[{"index":0,"text":"so far","finish_reason":null}]}\n\n')
            await aborted.wait()
            return web.json_response(PARTIAL)
        finally:
            del self.held[aborted]

    def _abort(self, body, authorization):
        if self.admin_key and authorization != f"Bearer {self.admin_key}":
            return web.json_response({"error": "Unauthorized"}, status=401)
        self.aborts.append(body)
        for aborted, name in self.held.items():
            is_named = body.get("abort_all") or name in body.get("request_ids", [body.get("rid")])
            if is_named and len(self.aborts) > self.num_lost_aborts:
                aborted.set()
        return web.Response()


class Fleet:
    """A prefill and a decode instance. Calls go to the router that started last."""

    def __init__(self, engine, stack):
        self.engine = engine
        self.stack = stack
        kept = {}
        self.prefill = HoldingEngine(engine, "prefill", kept)
        self.decode = HoldingEngine(engine, "decode", kept)
        self.router = None

    async def start_router(self, **options):
        urls = {"prefill": (self.prefill.url,), "decode": (self.decode.url,)}
        running = serving([], wait_ready=False, engine=Engine(self.engine), **urls, **options)
        self.router = await self.stack.enter_async_context(running)
        records = self.router.router.cluster.registry.records
        await eventually(lambda: sum(each.is_ready for each in records.values()) == 2, "both are ready", 60)
        return self.router

    def send(self, name, key="any", **fields):
        body = {"prompt": "the fox", **({"rid": name} if self.engine == "sglang" else {}), **fields}
        headers = {"x-request-id": name, "x-kvferry-key": key}
        task = asyncio.create_task(self.router.http.post("/v1/completions", json=body, headers=headers))
        self.stack.callback(task.cancel)
        return task

    async def abort(self, name, key="any", index=0, headers=None, **fields):
        headers = {"x-kvferry-key": key, **(headers or {})}
        if self.engine == "sglang":
            return await self.router.http.post("/abort_request", json={"rid": name, **fields}, headers=headers)
        body = {"request_ids": [f"cmpl-{name}-{index}"]}
        return await self.router.http.post("/inference/v1/abort_requests", json=body, headers=headers)

    async def hold_in_prefill(self, name, **fields):
        self.prefill.is_holding = True
        self.decode.is_holding = True
        num_held = len(self.prefill.held)
        task = self.send(name, **fields)
        await eventually(lambda: len(self.prefill.held) > num_held, "it is in prefill")
        return task

    async def hold_in_decode(self, name, **fields):
        self.decode.is_holding = True
        num_held = len(self.decode.held)
        task = self.send(name, **fields)
        await eventually(lambda: len(self.decode.held) > num_held, "it is in decode")
        await eventually(lambda: all(each.has_reached_decode for each in self.list_runs()), "its prefill has responded")
        return task

    def list_runs(self):
        return [each.run for each in self.router.router._admission.running if each.run]


@pytest.fixture(params=["vllm", "sglang"])
async def fleet(request, monkeypatch):
    monkeypatch.setattr("kvferry.router.cluster._POLL_SECONDS", 0.05)
    monkeypatch.setattr("kvferry.kvstore.directory.redis_link._CALL_SECONDS", 60.0)
    monkeypatch.delenv("SGLANG_ADMIN_API_KEY", raising=False)
    async with contextlib.AsyncExitStack() as stack:
        fleet = Fleet(request.param, stack)
        for server in (fleet.prefill, fleet.decode):
            await stack.enter_async_context(listening(server))
        yield fleet


@pytest.fixture
def keys_file(tmp_path):
    path = tmp_path / "keys.toml"
    path.write_text(KEYS)
    return path


def assert_aborted(response, text=""):
    assert response.status_code == 200, response.text
    [choice] = response.json()["choices"]
    assert (choice["text"], choice["finish_reason"]) == (text, "abort")


@pytest.mark.parametrize("stream", [False, True])
async def test_aborted_request_does_not_count_as_abandoned(fleet, stream):
    await fleet.start_router(max_requests=1, max_queue=8)
    await fleet.hold_in_decode("running")
    request = fleet.send("mine", stream=stream)
    await eventually(lambda: len(fleet.list_runs()) == 2, "it is queued")
    await fleet.abort("mine")
    await request
    finished = fleet.router.router.admin._requests._requests
    await eventually(lambda: any(each.outcome == "cancelled" for each in finished), "the request is recorded")
    assert not any(each.left_after_seconds for each in finished)


async def test_queued_request_is_aborted_without_reaching_an_engine(fleet):
    await fleet.start_router(max_requests=1, max_queue=8)
    running = await fleet.hold_in_decode("running")
    queued = fleet.send("queued")
    streamed = fleet.send("streamed", stream=True)
    await eventually(lambda: len(fleet.list_runs()) == 3, "two are queued")
    for name in ("queued", "streamed"):
        assert (await fleet.abort(name)).status_code == 200
    assert_aborted(await queued)
    assert [event["choices"][0]["finish_reason"] for event in stream_events(await streamed)] == ["abort"]
    assert not running.done()
    assert (fleet.prefill.num_requests, fleet.decode.num_requests) == (1, 1)


async def test_full_router_takes_an_abort(fleet):
    await fleet.start_router(max_requests=1, max_queue=0)
    running = await fleet.hold_in_decode("running")
    assert (await fleet.send("refused")).status_code == 429
    assert (await fleet.abort("running")).status_code == 200
    assert_aborted(await running, "so far")


async def test_request_in_prefill_is_aborted_and_its_id_can_be_reused(fleet):
    await fleet.start_router()
    request = await fleet.hold_in_prefill("mine")
    await fleet.abort("mine")
    assert_aborted(await request)
    await eventually(lambda: not (fleet.prefill.held or fleet.decode.held), "both instances are free")
    assert fleet.prefill.num_requests == 1
    fleet.prefill.is_holding = False
    fleet.decode.is_holding = False
    assert "text" in (await fleet.send("mine")).json()


@pytest.mark.parametrize("num_lost_aborts", [0, 1])
async def test_decoding_request_keeps_its_output_even_if_the_abort_overtakes_it(fleet, num_lost_aborts):
    await fleet.start_router()
    fleet.decode.num_lost_aborts = num_lost_aborts
    request = await fleet.hold_in_decode("mine")
    await fleet.abort("mine")
    assert_aborted(await request, "so far")


async def test_stream_whose_instance_ignores_the_abort_ends_with_an_error(fleet, monkeypatch):
    monkeypatch.setattr("kvferry.router.backends.proxy.aborts.tracker._RETRY_SECONDS", 0.01)
    await fleet.start_router()
    fleet.decode.num_lost_aborts = 100
    request = await fleet.hold_in_decode("mine", stream=True)
    await eventually(lambda: fleet.list_runs()[0].stats.response_id, "the client has output")
    await fleet.abort("mine" if fleet.engine == "vllm" else "drawn")
    first, last = stream_events(await request)
    assert first["choices"][0]["text"] == "so far"
    assert "aborted" in last["error"]["message"]


async def test_tenant_aborts_only_its_own_request_although_another_has_the_same_id(fleet, keys_file):
    await fleet.start_router(api_keys_file=keys_file)
    requests = {key: await fleet.hold_in_decode("same", key=key) for key in ("a", "b", "any")}
    assert (await fleet.abort("same", "a", headers={"x-kvferry-namespace": "b"})).status_code == 403
    for key, caller, headers in (("a", "a", {}), ("b", "any", {"x-kvferry-namespace": "b"})):
        assert (await fleet.abort("same", caller, headers=headers)).status_code == 200
        assert_aborted(await requests.pop(key))
        await eventually(lambda: len(fleet.decode.held) == len(requests), "its connection is closed")
        assert not any(each.done() for each in requests.values())
    assert not fleet.decode.aborts


async def test_caller_without_the_engines_key_aborts_nothing(fleet, monkeypatch):
    await fleet.start_router()
    fleet.decode.admin_key = "secret"
    monkeypatch.setenv("SGLANG_ADMIN_API_KEY", "secret")
    request = await fleet.hold_in_prefill("mine")
    assert (await fleet.abort("mine")).status_code == 401
    if fleet.engine == "vllm":
        fleet.decode.inner.api_key = "secret"
    assert (await fleet.abort("mine", headers={"x-kvferry-namespace": "a"})).status_code == 401
    assert not request.done()
    assert (await fleet.abort("mine", headers={"authorization": "Bearer secret"})).status_code == 200
    assert_aborted(await request)


@only_sglang
async def test_abort_all_covers_a_tenants_own_requests_or_needs_an_admin_key(fleet, keys_file, monkeypatch):
    await fleet.start_router(api_keys_file=keys_file)
    fleet.decode.admin_key = "secret"
    monkeypatch.setenv("SGLANG_ADMIN_API_KEY", "secret")
    own = await fleet.hold_in_decode("1", key="a")
    decoding = await fleet.hold_in_decode("2", key="b")
    prefilling = await fleet.hold_in_prefill("3", key="b", n=2)
    assert (await fleet.abort("", "any", abort_all=True)).status_code == 403
    await fleet.abort("", "a", abort_all=True)
    assert_aborted(await own)
    assert not decoding.done()
    assert not prefilling.done()
    await fleet.abort("", "op", abort_all=True)
    assert_aborted(await decoding, "so far")
    assert [each["finish_reason"] for each in (await prefilling).json()["choices"]] == ["abort", "abort"]


@only_vllm
async def test_one_prompt_of_a_queued_batch_is_aborted_once_an_instance_has_it(fleet):
    await fleet.start_router(max_requests=1, max_queue=8)
    await fleet.hold_in_decode("running")
    batch = fleet.send("batch", prompt=["a", "b"])
    await eventually(lambda: len(fleet.list_runs()) == 2, "the batch is queued")
    await fleet.abort("batch")
    assert not batch.done()
    await fleet.abort("running")
    assert_aborted(await batch, "so far")


@pytest.mark.skipif(not shutil.which("redis-server"), reason="redis-server is not installed (apt-get install redis-server)")
async def test_abort_reaches_the_requests_of_another_router(fleet, keys_file, tmp_path):
    redis = RedisServer(tmp_path)
    fleet.stack.callback(redis.kill)
    await eventually(redis.socket.exists, "Redis listens")

    async def start_router():
        directory = RedisDirectory(redis.url)
        fleet.stack.push_async_callback(directory.close)
        return await fleet.start_router(listed_in=directory, api_keys_file=keys_file)

    await start_router()
    decoding = await fleet.hold_in_decode("decoding")
    own = await fleet.hold_in_prefill("same", key="a")
    other = await fleet.hold_in_prefill("same", key="b")
    await start_router()
    await fleet.abort("same", "a")
    await fleet.abort("decoding")
    assert_aborted(await own)
    assert_aborted(await decoding, "so far")
    assert not other.done()


@pytest.mark.parametrize("body", [b"", b"[]", b'{"request_ids": [1], "rid": 1}'])
async def test_malformed_abort_is_refused(fleet, body):
    await fleet.start_router()
    path = "/abort_request" if fleet.engine == "sglang" else "/inference/v1/abort_requests"
    assert (await fleet.router.http.post(path, content=body)).status_code == 400


def test_requests_have_the_ids_that_their_engines_derive():
    def name(path, **body):
        return vllm_route.name_request(path, {"x-request-id": "x"}, read(json.dumps(body).encode()))

    assert name("/v1/chat/completions") == name("/v1/messages") == Names(("chatcmpl-x",))
    assert name("/inference/v1/generate") == Names(("generate-tokens-x",))
    assert name("/v1/completions", prompt=[7] * 20_000) == Names(stem="cmpl-x-", num_prompts=1)
    assert vllm_route.name_request("/v1/chat/completions", {}, {"request_id": "y"}) == Names(("chatcmpl-y",))
    batch = name("/v1/completions", prompt=["a", "b"])
    assert [each for each in ("0", "1", "2", "01", "", "0-0") if batch.includes(f"cmpl-x-{each}")] == ["0", "1"]
    assert not batch.are_covered({"cmpl-x-1"})
    assert batch.are_covered({"cmpl-x-0", "cmpl-x-1"})
    assert sglang_route.name_request("/generate", {"rid": "x", "text": ["a", "b"]}) == Names(stem="x_", num_prompts=2)
    assert sglang_route.name_request("/generate", {"rid": ["x", "y"], "text": ["a", "b"]}) == Names(("x", "y"))


def test_response_to_an_aborted_request_has_the_shape_of_its_api():
    def build(path, **body):
        return build_aborted(path, body, "id", "m", 1)

    chat = json.loads(build("/v1/chat/completions", n=2))
    assert [(each["index"], each["message"]["content"]) for each in chat["choices"]] == [(0, ""), (1, "")]
    assert b'"choices":[],"usage"' in build("/v1/chat/completions", stream=True, stream_options={"include_usage": True})
    assert json.loads(build("/inference/v1/generate"))["choices"][0]["token_ids"] == []
    assert json.loads(build("/generate"))["meta_info"]["finish_reason"]["type"] == "abort"
    assert build("/v1/messages") is build("/v1/completions", n=10**9) is build("/generate", text=["a", "b"]) is None
