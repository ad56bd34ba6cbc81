"""The core alone hands off and stores without changing vLLM, and an engine that has not chosen kvferry is left alone."""

import contextlib
import json

import httpx
import pytest

from kvferry.workers.vllm.features import ADAPTER
from tests.fakes.cluster import eventually
from tests.fakes.vllm import router_process
from tests.support.tiny_models import tiny_llama
from tests.vllm.support.fleet import Server, make_prompts
from tests.vllm.support.installed import PYTHON
from tests.vllm.support.servers import managed_config, ready, serving

pytestmark = [
    pytest.mark.slow,
    pytest.mark.vllm_ci,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm"),
]

WAITING_HOOK = "vllm.entrypoints.launchers.app.init_entrypoints_middleware"
CORE = {"KVFERRY_FEATURES": "core", "VLLM_SERVER_DEV_MODE": "0"}


async def inspect(folder):
    """Return what the API server, the scheduler and the worker of an instance report, together."""
    folder.mkdir()
    found = {"changed": set(), "patched": set(), "classes": set()}

    def have_all_reported():
        for path in folder.glob("*.json"):
            for kind, names in json.loads(path.read_text()).items():
                found[kind].update(names)
        return {"AsyncLLM", "BlockPool", "CPUWorker"} <= found["classes"]

    await eventually(have_all_reported, "all processes have reported", 60)
    return found


async def test_core_serves_one_engines_tokens_and_neither_it_nor_the_idle_plugin_changes_vllm(tmp_path):
    model = tiny_llama(tmp_path / "model", head_dim=32)
    plans = {
        # Without a prefix cache, a repeated prompt can come only from the store. The core has no route that resets the cache.
        "prefill": (CORE, managed_config("kv_producer", store_bytes="16MiB"), "--no-enable-prefix-caching"),
        "decode": (CORE, managed_config("kv_consumer")),
        "other": ({}, {"kv_connector": "NixlConnector", "kv_role": "kv_both"}),
    }
    async with contextlib.AsyncExitStack() as stack:
        urls = []
        servers = []
        for name, (variables, *arguments) in plans.items():
            own = variables | {"KVFERRY_TEST_INSPECTION": str(tmp_path / name)}
            starting = serving(
                model, tmp_path / f"{name}.log", *arguments, module="tests.vllm.support.launchers.inspected", variables=own
            )
            urls.append(await stack.enter_async_context(starting))
            http = httpx.AsyncClient(base_url=urls[-1], timeout=120, trust_env=False, headers={"connection": "close"})
            servers.append(Server(await stack.enter_async_context(http)))
        prefill, decode, other = servers
        await ready(urls)
        router = Server(await stack.enter_async_context(router_process(urls[:1], urls[1:2])))

        prompts = make_prompts(0, count=1, length=140)
        expected = await other.generate(prompts)
        async with decode.counts(received=1, lost=0):
            assert await router.generate(prompts) == expected
        async with prefill.counts(fetched=1, lost=0):
            assert await prefill.generate(prompts) == expected

        async def is_choice_shown():
            instances = (await router.http.get("/ready")).json()["instances"]
            shown = [{(off["feature"], off["expected"]) for off in each["features_off"]} for each in instances]
            return shown == [{(feature.name, True) for feature in ADAPTER.features}] * 2

        await eventually(is_choice_shown, "the router shows that all features are left out", 60)

        assert (await other.http.get("/v1/kvferry/features")).status_code == 404
        assert not any("kvferry" in name for name in (await other.http.get("/health")).headers)
        unconfigured = await inspect(tmp_path / "other")
        assert unconfigured["patched"] == {WAITING_HOOK}
        for name in ("prefill", "decode"):
            found = await inspect(tmp_path / name)
            assert found["patched"] == set()
            assert found["changed"] - unconfigured["changed"] == set()  # vLLM assigns some of its globals itself.
