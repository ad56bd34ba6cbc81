"""The README's two recipes on real vLLM, with their dashboards in Chromium."""

import asyncio
import contextlib
import json
import re
import subprocess
import sys

import pytest
from playwright.sync_api import expect

from tests.fakes.verify import ADMIN_KEY, check_passes
from tests.fakes.vllm import free_port, router_process
from tests.support.daemons import eventually
from tests.support.tiny_models import tiny_llama
from tests.system.ui.browser import launch_browser
from tests.system.ui.dashboard import open_dashboard
from tests.vllm.support.deployment import Deployment, start, wait_for_handoffs
from tests.vllm.support.fleet import Server, expected_tokens, make_prompts
from tests.vllm.support.installed import PYTHON
from tests.vllm.support.readme import read_handoff_recipe, read_nixl_recipe, read_router_flags
from tests.vllm.support.servers import ready, stock_router

pytestmark = [pytest.mark.timeout(900), pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm")]


def check_dashboard(router, instances, num_prompts, *, has_store):
    """Each prompt was found once in the prefill engine, and once in its store. The decode engine's hits save no prefill."""
    url = str(router.http.base_url).rstrip("/")
    tiers = ("Engine cache", "Host memory") if has_store else ("Engine cache",)
    with launch_browser() as browser, open_dashboard(browser, url, key=None, view=None) as ui:
        for tier in tiers:
            expect(ui.row("Saved by caches", tier)).to_contain_text(re.compile(rf"%{192 * num_prompts:,}[\d.]+ [µm]?s"))
        expect(ui.page.get_by_label("Summary")).to_contain_text("Healthy")
        if has_store:
            expect(ui.row("Lost to misses", "never stored")).to_contain_text(f"{192 * num_prompts:,}")
        ui.show("Placement")
        for instance in instances:
            for tier in tiers if instance["role"] == "prefill" else tiers[:1]:
                ui.expect_cells(instance["name"], 6 * num_prompts, "cached", tier)
        ui.check_layout()


async def test_readme_deployment_hands_off_kv_shows_it_in_the_dashboard_and_passes_the_verify_command(tmp_path, monkeypatch):
    monkeypatch.setenv("KVFERRY_AUDIT_KEY", "a secret of routers and engines")
    model = tiny_llama(tmp_path / "tiny", head_dim=32)
    directory = f"127.0.0.1:{free_port()}"
    prompts = make_prompts("README")  # Each fills 6 blocks of 32 tokens.
    async with contextlib.AsyncExitStack() as stack:
        deployment = Deployment(tmp_path, stack)
        prefill = await start(deployment, "prefill", model, read_handoff_recipe(directory, "kv_producer"))
        decode = await start(deployment, "decode", model, read_handoff_recipe(directory, "kv_consumer"))
        await ready([prefill.url, decode.url])
        monkeypatch.setenv("KVFERRY_ADMIN_KEY", ADMIN_KEY)
        router = Server(await stack.enter_async_context(router_process([], [], extra=read_router_flags(directory))))
        await wait_for_handoffs(router, decode)
        async with decode.counts(received=2 * len(prompts), lost=0):
            assert await router.generate(2 * prompts) == 2 * expected_tokens(model, prompts)
        instances = (await router.post("/admin/api/ListInstances")).json()["instances"]
        assert [each["role"] for each in instances] == ["prefill", "decode"]
        await asyncio.to_thread(check_dashboard, router, instances, len(prompts), has_store=False)
        await asyncio.to_thread(check_passes, str(router.http.base_url).rstrip("/"), ("hand-off", "speed", "load"))


async def test_readme_recipe_adds_the_kv_store_and_dashboard_to_instances_that_use_the_nixl_connector(tmp_path, monkeypatch):
    monkeypatch.setenv("UCX_NET_DEVICES", "lo")
    model = tiny_llama(tmp_path / "tiny", head_dim=32)
    directory = f"127.0.0.1:{free_port()}"
    prompts = make_prompts("beside NIXL")  # Each fills 6 blocks of 32 tokens.
    expected = expected_tokens(model, prompts)
    async with contextlib.AsyncExitStack() as stack:
        deployment = Deployment(tmp_path, stack)
        prefill = await start(deployment, "prefill", model, read_nixl_recipe(directory, "kv_producer"))
        decode = await start(deployment, "decode", model, read_nixl_recipe(directory, "kv_consumer"))
        await ready([prefill.url, decode.url])
        flags = [*read_router_flags(directory), "--no-inference"]
        observer = Server(await stack.enter_async_context(router_process([], [], extra=flags)))
        router = Server(await stack.enter_async_context(stock_router(prefill.url, decode.url, tmp_path / "router.log")))

        async def admin(method):
            return (await observer.post(f"/admin/api/{method}")).json()

        async def has_stored():
            return sum(each["numBlocks"] for each in (await admin("ListPrefixes"))["prefixes"]) >= 6 * len(prompts)

        assert await router.generate(prompts) == expected
        await eventually(has_stored, "the dashboard lists the prompts", 30)
        await asyncio.gather(prefill.reset_prefix_cache(), decode.reset_prefix_cache())
        async with prefill.counts(fetched=len(prompts), lost=0):
            assert await router.generate(prompts) == expected
        assert await decode.read_metric("nixl_bytes_transferred_count") == 2 * len(prompts)
        assert await decode.read_counter("kvferry_received_prompts") == 0

        instances = (await admin("ListInstances"))["instances"]
        assert [(each["url"], each["role"], each["state"]) for each in instances] == [
            (prefill.url, "prefill", "ready"),
            (decode.url, "decode", "ready"),
        ]
        assert (await admin("GetCluster"))["warnings"] == []
        assert await router.generate(prompts) == expected  # Now the engine has them.
        await asyncio.to_thread(check_dashboard, observer, instances, len(prompts), has_store=True)
        assert (await admin("ListRequests"))["requests"] == []
        command = sys.executable, "-m", "kvferry.cli", "blocks", "--json", f"--router={observer.http.base_url}"
        pools = {each["node"]: each["pool"] for each in json.loads(await asyncio.to_thread(subprocess.check_output, command))}
        assert pools[f"{instances[0]['name']}.store0"]["cached"] == 6 * len(prompts)

        # A router that starts now has missed everything, as after a restart.
        late = Server(await stack.enter_async_context(router_process([prefill.url], [decode.url])))

        async def count_cached():
            listed = (await late.post("/admin/api/ListInstances", instance=prefill.url)).json()["instances"]
            return next((each["counts"]["cached"] for each in listed[0]["tiers"] if not each["isUnknown"]), None)

        async def has_cached(num_blocks):
            return await count_cached() == num_blocks

        await eventually(lambda: has_cached(6 * len(prompts)), "the new router knows the engine's cache", 60)
        await prefill.reset_prefix_cache()
        await eventually(lambda: has_cached(0), "the reset is noticed", 60)
