"""The README's recipe: a NIXL pair behind ``vllm-router`` gains the store and the dashboard through its engine flags alone."""

import asyncio
import contextlib
import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
from playwright.sync_api import expect

from kvferry.bench.dashboard.paint import launch_browser
from tests.e2e.cluster_process import wait_until
from tests.fakes.vllm import free_port, router_process
from tests.integration.daemons import eventually
from tests.tiny_models import tiny_llama
from tests.ui.dashboard import open_dashboard
from tests.vllm.conftest import PYTHON
from tests.vllm.deployment import Deployment
from tests.vllm.fleet import Server, expected_tokens, make_prompts
from tests.vllm.servers import ready
from tests.vllm.test_managed import start
from tests.vllm.test_router import stock_router

pytestmark = [pytest.mark.timeout(900), pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm")]


def read_recipe(directory, role):
    """Return the README's configuration, with a small store and NIXL's setting for CPUs."""
    readme = (Path(__file__).parents[2] / "README.md").read_text()
    [text] = re.findall(r"""'(\{"kv_connector": "MultiConnector".*?)'""", readme, re.DOTALL)
    config = json.loads(text.replace("ROUTER:7000", directory))
    nixl, kvferry = config["kv_connector_extra_config"]["connectors"]
    nixl |= {"kv_buffer_device": "cpu", "kv_role": role}
    kvferry["kv_connector_extra_config"]["sidecar"]["store_bytes"] = "16MiB"
    return config


def check_dashboard(url, prefill, num_prompts):
    """Each prompt was found once in the store and once in the prefill engine. The decode engine's hits save no prefill."""
    with launch_browser() as browser, open_dashboard(browser, url, key=None, view=None) as ui:
        for source in ("Engine cache", "Host memory"):
            expect(ui.row("Saved by caches", source)).to_contain_text(re.compile(rf"%{192 * num_prompts:,}[\d.]+ [µm]?s"))
        expect(ui.page.get_by_label("Summary")).to_contain_text("Healthy")
        expect(ui.row("Lost to misses", "never stored")).to_contain_text(f"{192 * num_prompts:,}")
        ui.show("Placement")
        wait_until(lambda: ui.count_cells(prefill, "cached", "Engine cache"), 60, "the engine's blocks are shown")


async def test_nixl_pair_gains_the_store_and_the_dashboard(tmp_path, monkeypatch):
    monkeypatch.setenv("UCX_NET_DEVICES", "lo")
    model, directory = tiny_llama(tmp_path / "tiny", head_dim=32), f"127.0.0.1:{free_port()}"
    prompts = make_prompts("beside NIXL")  # Each fills 6 blocks of 32 tokens.
    expected = expected_tokens(model, prompts)
    async with contextlib.AsyncExitStack() as stack:
        deployment = Deployment(tmp_path, stack)
        prefill = await start(deployment, "prefill", model, read_recipe(directory, "kv_producer"))
        decode = await start(deployment, "decode", model, read_recipe(directory, "kv_consumer"))
        await ready([prefill.url, decode.url])
        observer = Server(await stack.enter_async_context(router_process([], [], extra=[f"--directory-listen={directory}"])))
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
        await asyncio.to_thread(check_dashboard, str(observer.http.base_url).rstrip("/"), instances[0]["name"], len(prompts))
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
