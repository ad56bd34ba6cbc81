"""The dashboard's placement and request views in Chromium, over ``kvferry up --engine vllm``."""

import re

import pytest
from playwright.sync_api import expect

from tests.support.tiny_models import tiny_llama
from tests.system.e2e.cluster_process import started
from tests.system.ui.browser import launch_browser
from tests.system.ui.dashboard import ADMIN_KEY, open_dashboard
from tests.vllm.support.engines import ENVIRONMENT
from tests.vllm.support.installed import PYTHON

pytestmark = [pytest.mark.timeout(900), pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm")]

# 200 tokens, which fill 6 blocks.
_PROMPT = "Where are my blocks?" * 10


@pytest.fixture
def cluster(tmp_path):
    flags = (
        *("--engine=vllm", "--context=1024", "--pool-bytes=24MiB", "--store-bytes=24MiB", f"--admin-key={ADMIN_KEY}"),
        "--vllm-args=--enforce-eager --block-size 32 --max-num-seqs 8 --max-num-batched-tokens 256",
    )
    environment = {name: value for name, value in ENVIRONMENT.items() if name != "VLLM_CPU_KVCACHE_SPACE"}
    with started(tiny_llama(tmp_path / "tiny", head_dim=32), tmp_path / "run", *flags, env=environment, python=PYTHON) as cluster:
        yield cluster


def test_placement_and_request_views_show_live_data(cluster, tmp_path):
    with launch_browser() as browser, open_dashboard(browser, cluster.url) as ui:
        expect(ui.panel("Prefixes")).to_contain_text("No stored prefixes")
        request_id = cluster.complete(prompt=_PROMPT, max_tokens=4, kv_namespace="acme").raise_for_status().json()["id"]
        expect(ui.row("Prefixes", "acme")).to_contain_text("192")
        ui.expect_cells("prefill-0", 6, "cached")
        ui.search(_PROMPT, tenant="acme")
        ui.expect_cells("prefill-0", 6)
        for instance in ("prefill-0", "decode-0"):
            ui.expect_cells(instance, 6, tier="Engine cache")

        ui.show("Requests")
        ui.row("Recent requests", "prefill-0 → decode-0").get_by_role("link").click()
        details = ui.panel("Request details")
        for stage in ("prefill", "transfer", "decode"):
            expect(details.get_by_role("list", name="Stages")).to_contain_text(stage)
        expect(details).to_contain_text("336 KiB, shm")  # 7 blocks of 48 KiB
        expect(details).to_contain_text("never stored 6 blocks")
        expect(ui.row("Request details", "prefill-0")).to_contain_text("chosen")
        expect(details.get_by_role("list", name="Misses")).to_contain_text("new content 200 tokens")
        ui.page.screenshot(path=tmp_path / "request.png")
        ui.check_layout()

        ui.show("Overview")
        expect(ui.row("Lost to misses", "new content")).to_contain_text(re.compile(r"%200[\d.]+ [µm]?s"))

        ui.show("Placement")
        ui.search(request_id)
        ui.expect_cells("prefill-0", 6)
