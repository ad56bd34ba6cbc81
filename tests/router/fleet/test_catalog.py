"""What clients get for a model that has lost its instances, and for a name that was never served."""

import contextlib
import shutil

import pytest

from kvferry.kvstore.redis_directory import RedisDirectory
from kvferry.router.fleet.catalog import Catalog
from kvferry.router.fleet.instances import ANY_MODEL
from kvferry.router.fleet.registry import Registry
from kvferry.router.shared.state import SharedState
from kvferry.types import Role
from tests.fakes.cluster import eventually, serving
from tests.fakes.vllm import FakeVllm, free_port, listening, vllm_cluster
from tests.router.fleet.pods import ask, assert_absent, wait_for_status
from tests.support.redis_server import RedisServer

ADMIN_KEY = "an-admin-key-of-sufficient-length"
ADMIN = {"authorization": f"Bearer {ADMIN_KEY}"}
only_sglang = pytest.mark.parametrize("pods", ["sglang"], indirect=True)


async def test_model_without_pods_is_unavailable_until_they_return(pods):
    await pods.start("a")
    await pods.start("b", "lora")
    router = await pods.start_router("a", "b", "lora")
    for role in (Role.DECODE, Role.PREFILL):
        await pods.stop(router, "b", [role])
        for name in ("b", "lora"):
            assert_absent(await ask(router, name), name)
            assert_absent(await ask(router, name, "/tokenize"), name)
            assert_absent(await router.http.get(f"/v1/models/{name}"), name)
    assert (await ask(router, "a")).status_code == 200
    assert (await ask(router, "never")).status_code == 404
    await pods.stop(router, "a")
    assert_absent(await ask(router, "b"), "b")
    await pods.start("b", "lora")
    await wait_for_status(router, "lora", 200)


@pytest.mark.skipif(not shutil.which("redis-server"), reason="redis-server is not installed (apt-get install redis-server)")
async def test_later_routers_know_an_absent_model_until_an_operator_deletes_it(pods, tmp_path):
    redis = RedisServer(tmp_path)
    pods.stack.callback(redis.kill)
    await eventually(redis.socket.exists, "Redis listens")
    pods.directory = RedisDirectory(redis.url)
    pods.stack.push_async_callback(pods.directory.close)
    for names in (["a"], ["org/b", "lora"], ["c"]):
        await pods.start(*names)
    first = await pods.start_router("a", "lora", "c")
    await pods.stop(first, "org/b")
    await first.router.cluster.shared.sync_now()
    second = await pods.start_router("a", admin_key=ADMIN_KEY)
    for name in ("org/b", "lora"):
        assert_absent(await ask(second, name), name)

    assert (await second.http.delete("/v1/models/org/b")).status_code == 401
    for name, status in (("a", 400), ("never", 404), ("", 404), ("org/b", 200)):
        assert (await second.http.delete(f"/v1/models/{name}", headers=ADMIN)).status_code == status
    for name in ("org/b", "lora"):
        await wait_for_status(first, name, 404)


async def test_deleting_a_model_of_failed_static_instances_names_their_flags():
    async with vllm_cluster([{}], [{}], admin_key=ADMIN_KEY) as router:
        for server in (*router.prefill, *router.decode):
            server.status = 503
        await router.until(lambda body: not body["ready"])
        response = await router.http.delete("/v1/models/m", headers=ADMIN)
    assert response.status_code == 400
    assert "--prefill and --decode" in response.json()["error"]["message"]


@pytest.mark.skipif(not shutil.which("redis-server"), reason="redis-server is not installed (apt-get install redis-server)")
@pytest.mark.parametrize("flag", ["decode", "expected_models"])
async def test_model_is_deleted_only_once_no_routers_flags_name_it(flag, tmp_path, monkeypatch):
    monkeypatch.setattr("kvferry.kvstore.directory.redis_link._CALL_SECONDS", 60.0)
    monkeypatch.setattr("kvferry.router.shared.state._WAIT_SECONDS", 20.0)
    async with contextlib.AsyncExitStack() as stack:
        redis = RedisServer(tmp_path)
        stack.callback(redis.kill)
        await eventually(redis.socket.exists, "Redis listens")

        async def start_router(**options):
            directory = RedisDirectory(redis.url)
            stack.push_async_callback(directory.close)
            return await stack.enter_async_context(serving([], wait_ready=False, listed_in=directory, **options))

        url = await stack.enter_async_context(listening(FakeVllm({})))
        old = await start_router(**{flag: (url,) if flag == "decode" else ("m",)})
        await eventually(lambda: "m" in old.router.cluster.registry.known_models, "the old router knows the model")
        await old.router.cluster.shared.sync_now()
        new = await start_router(admin_key=ADMIN_KEY)
        response = await new.http.delete("/v1/models/m", headers=ADMIN)
        assert response.status_code == 400
        assert "still configured on 1 other router" in response.text

        await old.stop()
        later = new.router.cluster.clock.now() + 10
        monkeypatch.setattr(new.router.cluster.catalog._claims._topic, "_now", lambda: later)
        # Only a name that an instance has listed outlives its router.
        assert (await new.http.delete("/v1/models/m", headers=ADMIN)).status_code == (200 if flag == "decode" else 404)


def test_router_restores_a_name_that_it_expects_if_another_deletes_it_unawares():
    shared = SharedState()
    catalog = Catalog(shared, Registry())
    catalog.expect(["m"], "vllm")
    catalog.note_models("vllm", ["m", "alias"], [ANY_MODEL])
    topic = shared._topics["models"]
    for name in ("m", "alias"):
        stored = topic.describe(name)
        topic.receive(stored._replace(version=stored.version + 1, data=b""))
    assert list(topic.read()) == ["m"]


async def test_expected_model_is_unavailable_before_its_first_pod(pods):
    await pods.start("a")
    router = await pods.start_router("a", expected_models=("b",))
    assert_absent(await ask(router, "b"), "b")
    assert (await ask(router, "never")).status_code == 404


async def test_unknown_name_is_retryable_while_engines_load_that_a_new_router_has_never_seen(pods, monkeypatch):
    monkeypatch.setattr("kvferry.router.fleet.registry._STARTUP_SECONDS", 0)
    await pods.start("a")
    await pods.directory.announce(pods.describe_sidecar("b-decode"), 600)
    router = await pods.start_router("a")
    response = await ask(router, "b")
    assert response.status_code == 503
    assert "b-decode has not reported its model" in response.text
    await pods.start("b")
    await wait_for_status(router, "b", 200)
    await wait_for_status(router, "never", 404)


async def test_new_router_reports_no_outage_while_it_serves_one_model_and_another_loads(pods):
    await pods.start("a")
    await pods.directory.announce(pods.describe_sidecar("b-decode"), 600)
    router = await pods.start_router()
    loading = router.router.cluster.loading
    await eventually(lambda: loading.was_paired("a"), "the first model has a pair", 60)
    assert (await ask(router, "a")).status_code == 200
    cluster = (await router.http.post("/admin/api/GetCluster", json={})).json()
    assert cluster["serving"]
    assert not cluster["ready"]
    assert "cannot be served" not in str(cluster["warnings"])


async def test_unknown_name_is_retryable_while_a_configured_instance_has_never_responded():
    async with listening(FakeVllm({})) as url:
        urls = (url, f"http://127.0.0.1:{free_port()}")
        async with serving([], wait_ready=False, prefill=urls, decode=urls) as router:
            await wait_for_status(router, "m", 200)
            assert (await ask(router, "b")).status_code == 503


async def test_unloaded_adapter_is_not_found(pods):
    await pods.start("a", "lora")
    router = await pods.start_router("lora")
    pods.set_adapters("a")
    await wait_for_status(router, "lora", 404)


@only_sglang
async def test_any_name_selects_sglangs_only_model(pods):
    await pods.start("a", "lora")
    router = await pods.start_router("a")
    for name in ("gpt-4", "gpt-4", "org/other", "gpt-4:lora"):
        assert (await ask(router, name)).status_code == 200
        assert pods.servers["a", Role.DECODE].bodies[-1]["model"] == name
    assert (await ask(router, "a:missing")).status_code == 404

    await pods.start("b", "other")
    await wait_for_status(router, "gpt-4", 404)
    await wait_for_status(router, "b:other", 200)
    await pods.stop(router, "b")
    assert_absent(await ask(router, "b:lora"), "b")
    assert_absent(await router.http.post("/generate", json={"text": "a", "lora_path": "other"}), "other")
