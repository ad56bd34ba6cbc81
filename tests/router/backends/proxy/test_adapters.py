"""An adapter that an operator loads through any router is on all instances of its model, whatever starts or restarts later."""

import asyncio
import contextlib
import shutil
from dataclasses import replace

import pytest

from kvferry.clock import SystemClock
from kvferry.kvstore.directory import EmbeddedDirectory
from kvferry.kvstore.redis_directory import RedisDirectory
from kvferry.node import EngineInfo
from kvferry.types import Role
from kvferry.workers.adapter_receipts import ReceiptMiddleware
from tests.fakes.adapters import AdapterEngine
from tests.fakes.cluster import eventually, serving
from tests.fakes.sidecar import fake_sidecar
from tests.fakes.vllm import listening
from tests.support.redis_server import RedisServer

ADMIN = {"authorization": "Bearer operator"}
only_vllm = pytest.mark.parametrize("fleet", ["vllm"], indirect=True)


class Fleet:
    """Announced instances, whose role is the first letter of their name. Calls go to the router that started last."""

    def __init__(self, engine, stack):
        self.engine = engine
        self.stack = stack
        self.directory = EmbeddedDirectory(SystemClock())
        self.files = {"/a": "first", "/b": "second"}
        self.kept = {}
        self.servers = {}
        self.router = None
        self.redis = None

    def connect_redis(self):
        directory = RedisDirectory(self.redis.url)
        self.stack.push_async_callback(directory.close)
        return directory

    async def start_router(self, **options):
        directory = self.connect_redis() if self.redis else self.directory
        running = serving([], wait_ready=False, listed_in=directory, admin_key="operator", **options)
        self.router = await self.stack.enter_async_context(running)
        await self.wait_until_ready()
        return self.router

    async def add(self, *names, model="m"):
        for name in names:
            role = Role.PREFILL if name[0] == "p" else Role.DECODE
            server = self.servers[name] = AdapterEngine(self.engine, role.value, model, self.files, self.kept)
            url = await self.stack.enter_async_context(listening(server))
            node = await self.stack.enter_async_context(fake_sidecar(name, role))
            engine = EngineInfo(self.engine, url, 1, replace(node.worker, model=model))
            await self.directory.announce(replace(node, worker=None, engine=engine), 600)
        if self.router:
            await self.wait_until_ready()

    async def start(self, **options):
        await self.add("p", "d")
        return await self.start_router(**options)

    async def wait_until_ready(self):
        records = self.router.router.cluster.registry.records
        await eventually(lambda: sum(each.is_ready for each in records.values()) == len(self.servers), "all are ready", 60)

    async def call(self, verb, headers=ADMIN, **body):
        prefix = "/v1" if self.engine == "vllm" else ""
        return await self.router.http.post(f"{prefix}/{verb}_lora_adapter", json={"lora_name": "tuned", **body}, headers=headers)

    async def load(self, path="/a", **body):
        return await self.call("load", lora_path=path, **body)

    async def generate(self, name="tuned"):
        model = name if self.engine == "vllm" else f"m:{name}"
        return (await self.router.http.post("/v1/completions", json={"model": model, "prompt": "a"})).status_code

    def read(self, name="tuned"):
        return [server.read(name) for server in self.servers.values()]

    async def wait_for(self, content, name="tuned"):
        await eventually(lambda: set(self.read(name)) == {content}, f"all instances have {content}", 60)


@pytest.fixture(params=["vllm", "sglang"])
async def fleet(request, monkeypatch):
    monkeypatch.setattr("kvferry.router.cluster._POLL_SECONDS", 0.05)
    monkeypatch.setattr("kvferry.router.fleet.pairs._HEALTH_CHECK_SECONDS", 0.2)
    monkeypatch.setattr("kvferry.kvstore.directory.redis_link._CALL_SECONDS", 60.0)
    monkeypatch.setattr("kvferry.router.shared.state._WAIT_SECONDS", 20.0)
    async with contextlib.AsyncExitStack() as stack:
        yield Fleet(request.param, stack)


async def test_adapter_reaches_present_new_and_restarted_instances_until_it_is_unloaded(fleet):
    await fleet.start()
    fleet.servers["d"].loaded["direct"] = "/b", "second"
    response = await fleet.load()
    assert (response.status_code, response.json(), fleet.read()) == (200, "added", ["first"] * 2)
    assert await fleet.generate() == 200
    await fleet.add("d2")
    fleet.servers["p"].loaded.clear()
    await fleet.wait_for("first")
    assert ((await fleet.call("unload")).json(), fleet.read()) == ("removed", [None] * 3)
    assert await fleet.generate() == 404
    assert fleet.read("direct") == [None, "second", None]


@only_vllm
async def test_adapter_that_is_loaded_on_first_use_reaches_the_other_instances_of_its_model(fleet):
    await fleet.add("d-other", model="other")
    await fleet.start()
    for server in fleet.servers.values():
        server.resolvable["tuned"] = "/a"
    fleet.servers["d"].loaded["tuned"] = "/a", "first"
    assert await fleet.generate() == 200
    registry = fleet.router.router.cluster.registry
    await eventually(lambda: registry.list_ready("tuned", "vllm", 0), "a prefill instance serves it", 20)
    assert fleet.read() == [None, "first", "first"]


@only_vllm
async def test_only_an_admin_key_changes_adapters(fleet, tmp_path):
    keys = tmp_path / "keys.toml"
    keys.write_text('[[keys]]\nname="a"\nkey="tenant"\n')
    await fleet.start()
    assert (await fleet.load(headers={})).status_code == 401
    await fleet.start_router(api_keys_file=keys)
    for verb in ("load", "unload"):
        assert (await fleet.call(verb, headers={"authorization": "Bearer tenant"})).status_code == 403
    assert not any(each.num_calls for each in fleet.servers.values())


@pytest.mark.parametrize("fleet", ["sglang"], indirect=True)
async def test_router_uses_sglangs_admin_key_or_says_that_it_lacks_it(fleet, monkeypatch):
    await fleet.start()
    for server in fleet.servers.values():
        server.admin_key = "engine-admin"
    response = await fleet.load()
    assert response.status_code == 401
    assert "SGLANG_ADMIN_API_KEY" in response.text
    monkeypatch.setenv("SGLANG_ADMIN_API_KEY", "engine-admin")
    assert (await fleet.load()).status_code == 200
    fleet.servers["d"].loaded.clear()
    await fleet.wait_for("first")


async def test_refusals_are_the_engines_own_and_change_nothing(fleet):
    await fleet.start()
    missing, internal = (404, 500) if fleet.engine == "vllm" else (400, 400)
    fleet.servers["d"].loaded["direct"] = "/b", "second"
    responses = [await fleet.load("/none"), await fleet.call("unload"), await fleet.load(lora_name=None)]
    responses += [await fleet.load(), await fleet.load(), await fleet.load("/b"), await fleet.load(lora_name="direct")]
    for server in fleet.servers.values():
        server.is_refusing = True
    responses.append(await fleet.call("unload"))
    assert [(each.status_code, each.json()) for each in responses] == [
        (missing, "no such path"),
        (missing, "no such adapter"),
        (400, "lora_name is required"),
        (200, "added"),
        *[(400, "already loaded")] * 3,
        (internal, "out of memory"),
    ]
    assert (fleet.read(), fleet.read("direct")) == (["first"] * 2, [None, "second"])
    assert await fleet.generate() == 200
    assert (await fleet.load("/" * 20_000)).status_code == 413


async def test_with_two_base_models_the_call_names_one(fleet):
    await fleet.add("p2", "d2", model="other")
    await fleet.start()
    response = await fleet.load()
    assert response.status_code == 400
    assert "m, other" in response.text
    assert (await fleet.load(model="third")).status_code == 404
    assert (await fleet.load(model="m", lora_name="other")).status_code == 400
    assert (await fleet.load(model="m")).status_code == 200
    assert (await fleet.load(model="other")).status_code == 400
    assert (await fleet.call("unload", model="other")).status_code == 400
    await fleet.add("d3", model="other")
    await fleet.add("d4")
    await eventually(lambda: fleet.servers["d4"].loaded, "the new instance has the adapter", 60)
    assert fleet.read() == [None, None, "first", "first", None, "first"]
    assert (await fleet.call("unload")).status_code == 200
    assert not any(fleet.read())


async def test_partial_failure_names_the_instance_and_can_be_repeated(fleet, monkeypatch):
    monkeypatch.setattr("kvferry.router.backends.proxy.adapters.keeper._CHECK_SECONDS", 3600)
    await fleet.start()
    for verb, content in (("load", "first"), ("unload", None)):
        fleet.servers["d"].is_refusing = True
        for _ in range(2):
            response = await fleet.call(verb, lora_path="/a")
            assert response.status_code == 502
            assert all(each in response.text for each in ("1 of 2", fleet.servers["d"].url, "out of memory"))
        fleet.servers["d"].is_refusing = False
        assert (await fleet.call(verb, lora_path="/a")).status_code == 200
        assert fleet.read() == [content] * 2


async def test_instance_that_missed_new_content_at_the_same_path_catches_up(fleet):
    await fleet.start()
    await fleet.load()
    fleet.files["/a"] = "retrained"
    fleet.servers["d"].is_refusing = True
    if fleet.engine == "sglang":
        await fleet.call("unload")
    assert (await fleet.load(load_inplace=True)).status_code == 502
    assert fleet.read() == ["retrained", "first"]
    fleet.servers["d"].is_refusing = False
    await fleet.wait_for("retrained")


@only_vllm
async def test_request_after_a_restart_waits_for_the_adapter_or_gets_a_status_that_sdks_retry(fleet):
    await fleet.start()
    await fleet.load()
    fleet.servers["d"].loaded.clear()
    assert await fleet.generate() == 200
    fleet.files.clear()
    for server in fleet.servers.values():
        server.loaded.clear()
    assert await fleet.generate() == 503
    assert (await fleet.call("unload")).status_code == 200
    assert await fleet.generate() == 404


@pytest.mark.parametrize("fleet", ["sglang"], indirect=True)
async def test_adapter_that_sglang_has_evicted_is_loaded_again_only_for_a_request(fleet):
    await fleet.add("p", "d")
    for server in fleet.servers.values():
        server.inner.info["max_host_loras"] = 1
    await fleet.start_router()
    await fleet.load()
    await fleet.load("/b", lora_name="newer")
    await fleet.add("d2")
    await eventually(lambda: len(fleet.servers["d2"].loaded) == 2, "the router has checked all instances", 60)
    assert fleet.servers["p"].num_calls == 2
    assert await fleet.generate() == 200
    assert fleet.servers["p"].read("tuned") == "first"


async def test_router_without_redis_learns_its_predecessors_orders_from_the_instances(fleet):
    first = await fleet.start()
    for server in fleet.servers.values():
        server.app = ReceiptMiddleware(server.app)
        server.loaded["direct"] = "/b", "second"
    await fleet.load()
    await fleet.load(lora_name="retired")
    fleet.servers["d"].is_refusing = True
    await fleet.call("unload", lora_name="retired")
    await first.stop()
    fleet.servers["d"].is_refusing = False
    await fleet.start_router()
    await fleet.add("d2")
    await fleet.wait_for("first")
    await fleet.wait_for(None, "retired")
    assert list(fleet.servers["d2"].loaded) == ["tuned"]


@pytest.mark.skipif(not shutil.which("redis-server"), reason="redis-server is not installed (apt-get install redis-server)")
async def test_routers_that_share_redis_act_as_one(fleet, tmp_path):
    redis = fleet.redis = RedisServer(tmp_path)
    fleet.stack.callback(redis.kill)
    await eventually(redis.socket.exists, "Redis listens")
    fleet.directory = fleet.connect_redis()
    routers = [await fleet.start(), await fleet.start_router()]
    await asyncio.gather(fleet.load(), fleet.load(lora_name="retired"))
    fleet.router = routers[0]
    assert await fleet.generate() == 200
    assert (await fleet.call("unload", lora_name="retired")).status_code == 200
    assert [each.num_calls for each in fleet.servers.values()] == [3, 3]
    for router in routers:
        await router.stop()
    for server in fleet.servers.values():
        server.loaded.clear()
    await fleet.start_router()
    await fleet.wait_for("first")
    assert fleet.read("retired") == [None, None]


async def test_dashboard_warns_while_a_later_instance_cannot_load_an_adapter(fleet):
    async def list_warnings():
        cluster = (await fleet.router.http.post("/admin/api/GetCluster", json={}, headers=ADMIN)).json()
        return [each for each in cluster["warnings"] if "adapter" in each["message"]]

    async def is_resolved():
        return not await list_warnings()

    await fleet.start()
    await fleet.load()
    assert await is_resolved()
    del fleet.files["/a"]
    await fleet.add("d2")
    await eventually(list_warnings, "the dashboard warns", 60)
    [warning] = await list_warnings()
    assert (warning["instance"], warning["model"]) == ("d2", "m")
    assert all(each in warning["message"] for each in ("cannot load the adapter 'tuned'", "no such path"))
    fleet.files["/a"] = "first"
    await eventually(is_resolved, "the warning is gone", 60)


@only_vllm
async def test_sagemakers_routes_change_the_same_adapters_with_the_same_authority(fleet):
    http = (await fleet.start()).http
    body = {"name": "tuned", "src": "/a", "preload": True}
    assert [each.status_code for each in (await http.post("/adapters", json=body), await http.delete("/adapters/a"))] == [401] * 2
    for invalid, status in (({"src": "/none"}, 404), ({"name": ""}, 400), ({"src": None}, 400), ({"model": "other"}, 404)):
        assert (await http.post("/adapters", json=body | invalid, headers=ADMIN)).status_code == status
    response = await http.post("/adapters", json=body, headers=ADMIN)
    assert (response.status_code, response.text) == (200, "Adapter tuned registered")
    await fleet.add("d2")
    await fleet.wait_for("first")
    assert (await http.post("/adapters?name=second&src=/b", headers=ADMIN)).status_code == 200
    assert fleet.read("second") == ["second"] * 3
    response = await http.delete("/adapters/tuned", headers=ADMIN | {"X-Amzn-SageMaker-Adapter-Alias": "alias"})
    assert (response.text, fleet.read()) == ("Adapter alias unregistered", [None] * 3)
    assert (await http.delete("/adapters/tuned", headers=ADMIN)).status_code == 404
