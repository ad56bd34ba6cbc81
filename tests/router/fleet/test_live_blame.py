"""Whose fault the router finds a failure to be, over fake vLLM and SGLang servers."""

import asyncio
import contextlib
import json
import time

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from kvferry.config import Engine
from tests.fakes.cluster import eventually, serving
from tests.fakes.vllm import ANSWER, INVALID, REQUEST, VllmCluster, fake_connector, vllm_cluster

CRASHES = ("EngineCore encountered an issue. See stack trace.", "The server had an error while processing your request.")
ADAPTED = {"models": ("m", "tuned"), "adapters": ("tuned",)}
STREAM_REFUSALS = {
    "completions": 'data: {"error": {"message": "no logit_bias with speculation", "code": 400}}\n\ndata: [DONE]\n\n',
    "messages": 'event: error\ndata: {"type":"error","error":{"type":"invalid_request_error","message":"no"}}\n\n',
    "responses": 'event: response.created\ndata: {}\n\nevent: response.failed\ndata: {"type":"response.failed"}\n\n',
}


@pytest.fixture(autouse=True)
def _frequent_checks(monkeypatch):
    monkeypatch.setattr("kvferry.router.cluster._POLL_SECONDS", 0.05)
    monkeypatch.setattr("kvferry.router.fleet.pairs._HEALTH_CHECK_SECONDS", 0.1)


def count_asked(servers):
    return sum(len(server.asked) for server in servers)


@pytest.mark.parametrize("fields", [{}, {"stream": True}, {"n": 2}])
@pytest.mark.parametrize("size", [1, 3])
async def test_engine_error_that_recurs_on_a_second_instance_is_returned_to_the_client(size, fields):
    servers = [{"message": f"cannot open {CRASHES[0]}"}] * size
    async with vllm_cluster(servers, servers) as router:
        response = await router.ask(prompt=INVALID, **fields)
        assert (response.status_code, response.json()) == (500, {"error": {"message": servers[0]["message"], "code": 500}})
        assert count_asked(router.prefill + router.decode) == (1 if size == 1 and "n" in fields else 2)
        assert not any(record.cooldown_seconds for record in router.cluster.router.cluster.registry.records.values())
        assert (await router.ask()).json()["text"] == ANSWER
        assert sum(server.fetched for server in router.decode) == 1


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize(("path", "num_api_servers"), [("completions", 1), ("messages", 1), ("responses", 1), ("responses", 2)])
async def test_a_request_that_a_stopping_engine_aborts_is_completed_by_its_peer(path, num_api_servers, stream):
    async with vllm_cluster(decode=[{"aborts": "stopping", "num_api_servers": num_api_servers}, {}]) as router:
        assert "fox" in (await router.ask(path, stream=stream)).text
        assert (len(router.decode[0].asked), router.decode[1].fetched) == (1, 1)


@pytest.mark.parametrize("paused", [None, False], ids=["without /is_paused", "with /is_paused"])
async def test_request_that_an_operator_aborts_on_the_engine_is_returned_as_aborted_and_not_retried(paused):
    async with vllm_cluster(decode=[{"aborts": "asked", "paused": paused}, {}]) as router:
        assert (await router.ask()).json()["choices"][0]["finish_reason"] == "abort"
        assert not router.decode[1].asked


@pytest.mark.parametrize("message", CRASHES)
async def test_request_is_retried_after_one_decode_crash_but_not_after_a_second(message):
    async with vllm_cluster(decode=[{"message": message}] * 3) as router:
        for server in router.decode:
            server.hold = asyncio.Event()
        asking = asyncio.create_task(router.ask())
        for server in router.decode[:2]:
            await eventually(lambda server=server: server.asked, "the request has arrived")
            server.status = 500
            server.hold.set()
        assert ((await asking).status_code, (await asking).headers["x-should-retry"]) == (500, "false")
        assert not router.decode[2].asked


async def test_prefill_kv_is_freed_even_if_the_router_never_receives_the_prefill_response():
    declined = []
    async with fake_connector(declined) as address, vllm_cluster([{"connector": address}], [{}]) as router:
        await router.ask()
        router.prefill[0].token_seconds = 60
        asking = asyncio.create_task(router.ask("responses"))  # It may be stored, so no decode request takes the KV meanwhile.
        await eventually(lambda: router.prefill[0].kept, "the prompt is prefilled")
        asking.cancel()
        await eventually(lambda: declined == list(router.prefill[0].kept), "the KV is released")


@pytest.mark.parametrize("path", STREAM_REFUSALS)
async def test_prefill_kv_is_released_if_decode_rejects_the_request_with_an_error_in_its_response_stream(path):
    declined = []
    refusal = STREAM_REFUSALS[path]
    async with fake_connector(declined) as address, vllm_cluster([{"connector": address}], [{"refusal": refusal}]) as router:
        assert (await router.ask(path, stream=True)).text == refusal
        [name] = router.prefill[0].kept
        await eventually(lambda: name in declined, "the KV is released")


async def test_failed_kv_transfers_of_a_lora_adapter_disable_remote_prefill_only_for_that_adapter(monkeypatch):
    monkeypatch.setattr("kvferry.router.fleet.blame._MIN_ERROR_SECONDS", 60.0)
    async with vllm_cluster([ADAPTED], [ADAPTED | {"loses": True}]) as router:

        async def is_local():
            return (await router.ask(model="tuned")).json()["kvferry"]["prefill"] == router.decode[0].url

        await eventually(is_local, "the adapter's prompts are computed on the decode instance")
        router.decode[0].loses = False
        assert (await router.ask()).json()["text"] == ANSWER
        assert router.decode[0].fetched == 1
        assert (await router.http.get("/ready")).json()["whole"]


class Sglang:
    """An SGLang instance. ``refusal`` is the text of its failed hand-offs, and ``is_running`` is cleared during a long step."""

    def __init__(self, mode):
        self.info = {"page_size": 16, "weight_version": "1", "served_model_name": "m", "disaggregation_mode": mode}
        self.info |= {"disaggregation_bootstrap_port": 9001, "disaggregation_transfer_backend": "kvferry"}
        self.info["data"] = [{"id": "m"}, {"id": "tuned", "parent": "m"}]
        self.refusal = ""
        self.timestamp = 0.0
        self.num_asked = 0
        self.is_running = asyncio.Event()
        self.is_running.set()

    async def handle(self, request):
        if request.method == "POST" or request.path == "/health":
            self.num_asked += request.method == "POST"
            await self.is_running.wait()
        if request.method == "GET":
            self.timestamp = time.time() if self.is_running.is_set() else self.timestamp
            load = {"timestamp": self.timestamp, "num_running_reqs": 0, "num_used_tokens": 0, "max_total_num_tokens": 160}
            return web.json_response(self.info | {"loads": [load]})
        body = await request.json()
        if body.get("prompt") == INVALID:
            return web.json_response({"message": "cannot open the image"}, status=500)
        if self.info["disaggregation_mode"] == "decode":
            await self.prefill.is_running.wait()
        if self.refusal and ("adapter" not in self.refusal or "tuned" in json.dumps(body)):
            return web.json_response({"message": f"KVTransferError(bootstrap_room=1): {self.refusal}"}, status=500)
        return web.json_response({"text": ANSWER})


@contextlib.asynccontextmanager
async def sglang_cluster(**options):
    prefill = Sglang("prefill")
    decode = Sglang("decode")
    decode.prefill = prefill
    async with RawTestServer(prefill.handle) as first, RawTestServer(decode.handle) as second:
        urls = {"prefill": (f"http://127.0.0.1:{first.port}",), "decode": (f"http://127.0.0.1:{second.port}",)}
        async with serving([], engine=Engine.SGLANG, **urls, **options) as cluster:
            yield VllmCluster(cluster.http, [], [], cluster), prefill, decode


async def test_sglangs_error_is_passed_on():
    async with sglang_cluster() as (router, prefill, _):
        response = await router.ask(prompt=INVALID)
        assert (response.status_code, response.json()) == (500, {"message": "cannot open the image"})
        assert prefill.num_asked <= 2
        assert (await router.http.get("/ready")).json()["whole"]


async def test_requests_wait_for_a_long_step_of_the_only_prefill_instance():
    async with sglang_cluster(stall_timeout=0.3) as (router, prefill, _):
        prefill.is_running.clear()
        first = asyncio.create_task(router.ask())
        await router.until(lambda body: "hung" in str(body["why"]))
        second = asyncio.create_task(router.ask())
        await eventually(lambda: len(router.cluster.router.cluster.stall_listeners) == 2 or second.done(), "both wait")
        prefill.is_running.set()
        assert [(await each).json()["kvferry"]["attempts"] for each in (first, second)] == [1, 1]


async def test_sglang_weights_without_a_version_are_reported_and_requests_wait_until_they_have_one():
    async with sglang_cluster() as (router, prefill, decode):
        for instance in (prefill, decode):
            instance.info["kvferry_unidentified_weights"] = "give the update a version"
        decode.refusal = "the weights of the instances differ or are unidentified"
        asking = asyncio.create_task(router.ask())
        assert "give the update a version" in (await router.until(lambda body: not body["ready"]))["why"]
        for instance in (prefill, decode):
            assert not (await asyncio.wait({asking}, timeout=0.4))[0]
            del instance.info["kvferry_unidentified_weights"]
            instance.info["weight_version"] = "2"
        decode.refusal = ""
        assert (await asking).json()["text"] == ANSWER


@pytest.mark.parametrize("fields", [{"model": "tuned"}, {"lora_path": "tuned"}])
async def test_lora_mismatch_between_instances_delays_only_requests_for_an_adapter(fields):
    async with sglang_cluster() as (router, _, decode):
        decode.refusal = "the instances have different LoRA adapters"
        asking = asyncio.create_task(router.http.post("/v1/completions", json=REQUEST | fields))
        await eventually(lambda: decode.num_asked > 3 or asking.done(), "the usual attempts are used up")
        assert (await router.ask()).json()["kvferry"]["attempts"] == 1
        assert (await router.http.get("/ready")).json()["whole"]
        decode.refusal = ""
        assert (await asking).json()["text"] == ANSWER
