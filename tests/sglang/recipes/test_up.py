"""``kvferry up --engine sglang``, and its dashboard in Chromium."""

import sys

import pytest
from playwright.sync_api import expect

from tests.sglang.support.checks import PROMPTS, read_tokens
from tests.sglang.support.servers import ports, wait_until
from tests.system.ui.browser import launch_browser
from tests.system.ui.dashboard import ADMIN_KEY, open_dashboard

TEXT = "Where are my blocks?" * 5  # 100 tokens, which fill 6 pages.


@pytest.fixture(scope="module", params=[["--instances=1"], []], ids=["pool", "roles"])
def up(servers, model, request):
    port = next(ports)
    command = [sys.executable, "-m", "tests.sglang", "up", "--engine=sglang", f"--model={model}", f"--port={port}"]
    options = ["--dtype=float32", "--pool-bytes=2MiB", "--store-bytes=2MiB", f"--run-dir={servers.directory}", *request.param]
    up = servers.start(f"up-{port}", [*command, *options, f"--admin-key={ADMIN_KEY}"], port, ready_path="/ready")
    yield up.wait()
    up.process.terminate()
    assert up.process.wait(60) == 0


def test_kvferry_up_serves_fills_the_store_and_counts_savings(fleet, up):
    assert read_tokens(up.generate(PROMPTS[0])) == fleet.expected[0]
    wait_until(lambda: up.sum_metric("kvferry_namespace_blocks") >= 900 // 16, "the prompt is stored")
    up.generate(PROMPTS[0]).raise_for_status()
    wait_until(lambda: up.sum_metric("kvferry_fleet_saved_seconds_total") > 0, "the repeated prompt has saved time")


@pytest.mark.parametrize("tenant", ["", "acme"])
def test_dashboard_finds_a_prompt_in_the_engine_and_the_store(up, tenant):
    prompt = tenant + TEXT
    fields = {"kv_namespace": tenant} if tenant else {}
    up.post("/v1/completions", model="default", prompt=prompt, max_tokens=4, **fields).raise_for_status()
    is_pool = "--instances=1" in up.process.args
    holder = "both-0" if is_pool else "prefill-0"
    with launch_browser() as browser, open_dashboard(browser, up.url) as ui:
        expect(ui.row("Prefixes", "96").first).to_contain_text(holder)
        wait_until(lambda: ui.count_cells(holder, "cached", "Engine cache") >= 6, "the engine's blocks are shown")
        ui.search(prompt, tenant)
        for tier in ("Engine cache", "Host memory"):
            ui.expect_cells(holder, 6, tier=tier)

        ui.show("Requests")
        ui.row("Recent requests", holder if is_pool else "prefill-0 → decode-0").first.get_by_role("link").click()
        expect(ui.panel("Request details").get_by_role("list", name="Stages")).to_contain_text("decode")
        ui.show("Cluster")
        ui.check_layout()
