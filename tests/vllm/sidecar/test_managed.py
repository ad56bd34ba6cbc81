"""Instances of ``vllm serve`` that start their own sidecars."""

import asyncio
import contextlib
import os
import re
import signal
from pathlib import Path

import pytest
from playwright.sync_api import expect

from tests.support.daemons import eventually
from tests.support.process_table import find_processes, get_parent, list_descendants, read_command
from tests.support.tiny_models import tiny_llama
from tests.system.e2e.cluster_process import wait_until
from tests.system.ui.browser import launch_browser
from tests.system.ui.dashboard import open_dashboard
from tests.vllm.support.deployment import Deployment, start
from tests.vllm.support.fleet import expected_tokens, make_prompts
from tests.vllm.support.installed import PYTHON
from tests.vllm.support.servers import get_pid, managed_config, ready
from tests.vllm.support.verifying import verify_fleet

pytestmark = [
    pytest.mark.extended,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm"),
]


def find_sidecar(instance):
    """Return the process and the socket directory of an instance's only sidecar."""
    [directory] = re.findall(r"starting a sidecar in (\S+)", instance.log.read_text())
    [pid] = find_processes(f"--socket-dir={directory}\0")
    return pid, Path(directory)


async def check_kill(instance, pid):
    """Kill one process of an instance, after which all others must end. Its shared memory has no name, and goes with them."""
    _, directory = find_sidecar(instance)
    pids = list_descendants(get_pid(instance.url))
    os.kill(pid, signal.SIGKILL)

    async def is_clean():
        return not (directory.exists() or find_processes(str(directory)) or any(map(read_command, pids)))

    await eventually(is_clean, "nothing is left of the instance", 90)


def check_dashboard(url, names):
    """The engines have no --kv-events-config, and yet their caches are on the map."""
    with launch_browser() as browser, open_dashboard(browser, url, key=None, view=None) as ui:
        expect(ui.page.get_by_label("Summary")).to_contain_text("Healthy")
        expect(ui.page.get_by_label("Savings")).to_contain_text(re.compile(r"saved[\d.]+ [µm]?s"))
        ui.show("Placement")
        wait_until(lambda: all(ui.count_cells(each, "cached", "Engine cache") for each in names), 60, "the blocks are shown")
        ui.check_layout()


@pytest.mark.parametrize("parallelism", ["--tensor-parallel-size=2", "--data-parallel-size=2"])
@pytest.mark.healthy_fleet
async def test_replicas_on_one_host_run_and_clean_up_their_own_sidecars(tmp_path, parallelism):
    model = tiny_llama(tmp_path / "tiny", head_dim=32)
    async with contextlib.AsyncExitStack() as stack:
        deployment = Deployment(tmp_path, stack)
        options = {"directory": deployment.target, "store_bytes": "16MiB"}
        same = {"engine_id": "same"}
        prefill = await start(deployment, "prefill", model, managed_config("kv_producer", **options) | same, parallelism)
        decode = await start(deployment, "decode", model, managed_config("kv_consumer", **options) | same)
        await ready([prefill.url, decode.url])
        await verify_fleet([prefill.url], [decode.url], directory=deployment.target, has_stores=True)
        router = await deployment.start_router(decode)
        instances = (await router.post("/admin/api/ListInstances")).json()["instances"]
        assert {each["url"]: each["role"] for each in instances} == {prefill.url: "prefill", decode.url: "decode"}
        prompts = make_prompts("managed")
        async with decode.counts(received=len(prompts), lost=0):
            assert await router.generate(prompts) == expected_tokens(model, prompts)
        if "data" in parallelism:
            await router.generate(prompts)
            await asyncio.to_thread(check_dashboard, str(router.http.base_url).rstrip("/"), [each["name"] for each in instances])

        os.kill(find_sidecar(decode)[0], signal.SIGKILL)
        before = await decode.read_counter("kvferry_received_prompts")

        async def hands_off_again():
            await router.complete(make_prompts(os.urandom(8), 1)[0])
            return await decode.read_counter("kvferry_received_prompts") > before

        await eventually(hands_off_again, "the restarted sidecar receives KV", 90)
        await check_kill(prefill, get_parent(find_sidecar(prefill)[0]))
        await check_kill(decode, get_pid(decode.url))
