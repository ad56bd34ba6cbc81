"""The dashboard's placement and request views in Chromium, over ``kvferry up --engine vllm``."""

import json
import re
import subprocess
import sys

import pytest
from playwright.sync_api import expect

from tests.support.tiny_models import tiny_llama
from tests.system.e2e.cluster_process import started, wait_until
from tests.system.ui.browser import launch_browser
from tests.system.ui.dashboard import ADMIN_KEY, open_dashboard
from tests.vllm.support.engines import ENVIRONMENT
from tests.vllm.support.installed import PYTHON

pytestmark = [pytest.mark.timeout(900), pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm")]

_INSTANCE = "both-0"
# 200 tokens, which fill 6 blocks.
_PROMPT = "Where are my blocks?" * 10
# The system prompt fills 3 blocks, and each question 3 more. A browser's text area turns their line endings into LF.
_SYSTEM_PROMPT = "Be helpful, OK\r\n" * 6
_KEPT_PROMPT = _SYSTEM_PROMPT + "Keep me.\r\n" * 10
_EVICTED_PROMPT = _SYSTEM_PROMPT + "Drop me.\r\n" * 10


@pytest.fixture
def model(tmp_path):
    return tiny_llama(tmp_path / "tiny", head_dim=32)


@pytest.fixture
def cluster(model, tmp_path):
    with start_cluster(model, tmp_path / "run") as cluster:
        yield cluster


def start_cluster(model, run_dir, *extra_flags, vllm_args=""):
    flags = (
        *("--engine=vllm", "--context=1024", "--pool-bytes=24MiB", "--store-bytes=24MiB", f"--admin-key={ADMIN_KEY}"),
        f"--vllm-args=--enforce-eager --block-size 32 --max-num-seqs 8 --max-num-batched-tokens 256 {vllm_args}",
    )
    environment = {name: value for name, value in ENVIRONMENT.items() if name != "VLLM_CPU_KVCACHE_SPACE"}
    return started(model, run_dir, *flags, *extra_flags, env=environment, python=PYTHON)


def count_stored_blocks(cluster):
    """Return the store's blocks in memory and on disk, as ``kvferry blocks`` reports them."""
    command = [sys.executable, "-m", "kvferry.cli", "blocks", f"--router={cluster.url}", "--json"]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    return [(each["pool"]["cached"], each["on_disk"]) for each in json.loads(done.stdout) if each["on_disk"] is not None]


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


def test_dashboard_searches_pins_and_evicts_prompts_and_finds_the_rest_on_disk_after_a_restart(model, tmp_path):
    flags = ("--instances=1", f"--disk-dir={tmp_path / 'disk'}", "--disk-bytes=24MiB")
    with launch_browser() as browser:
        with start_cluster(model, tmp_path / "first", *flags) as cluster:
            for prompt in (_KEPT_PROMPT, _EVICTED_PROMPT):
                cluster.complete(prompt=prompt, max_tokens=4).raise_for_status()
            with open_dashboard(browser, cluster.url, key=None) as ui:
                ui.expect_cells(_INSTANCE, 9, "cached", tier="Disk")
                check_search(ui)
                check_pin(ui)
                check_eviction(ui)
        restarted = start_cluster(model, tmp_path / "second", *flags, vllm_args="--enable-prompt-tokens-details")
        with restarted as cluster, open_dashboard(browser, cluster.url) as ui:
            check_disk_after_restart(ui, cluster)


def get_tier(ui, name):
    """Return the line of the selected prefix that counts its blocks in a tier."""
    return ui.selection.get_by_role("link").filter(has_text=name)


def check_search(ui):
    ui.search(_KEPT_PROMPT)
    ui.sign_in(ADMIN_KEY)
    box = ui.page.get_by_role("textbox", name="Search")
    expect(box).to_have_attribute("placeholder", re.compile("Paste a prompt"))
    expect(box).to_have_value(_KEPT_PROMPT.replace("\r\n", "\n"))
    ui.click("Locate")
    for tier in ("Engine cache", "Host memory", "Disk"):
        expect(get_tier(ui, tier)).to_contain_text("6 of 6 blocks")

    for text, explanation in (("too short", "only full blocks are cached"), ("cmpl-never-sent", "No sidecar remembers")):
        ui.search(text)
        expect(ui.selection).to_contain_text(explanation)
        expect(ui.selection).not_to_contain_text("evicted")


def check_pin(ui):
    ui.search(_KEPT_PROMPT)
    ui.click("Pin")
    ui.dialog.get_by_label("Hard pin").check()
    ui.confirm("Pin")
    ui.click("Clear selection")
    pinned = ui.row("Prefixes", "hard pin")
    pinned.filter(has_not_text="branches").get_by_role("link").click()  # The system prompt has a row of its own.
    expect(ui.selection.get_by_role("listitem").filter(has_text=_INSTANCE)).to_contain_text("hard pin")
    ui.click("Unpin")
    ui.confirm("Unpin")
    expect(pinned).to_have_count(0)
    expect(ui.selection).not_to_contain_text("hard pin")
    ui.click("Clear selection")
    expect(ui.selection).to_have_count(0)


def check_eviction(ui):
    ui.search(_EVICTED_PROMPT)
    expect(get_tier(ui, "Disk")).to_contain_text("6 of 6 blocks")
    ui.click("Evict")
    ui.confirm("Evict")
    expect(ui.selection).to_contain_text("Actions apply to the 3 leading blocks")
    expect(get_tier(ui, "Disk")).to_contain_text("3 of 6 blocks")
    expect(ui.selection.get_by_role("button", name="Evict")).to_have_count(0)


def check_disk_after_restart(ui, cluster):
    ui.expect_cells(_INSTANCE, 6, "cached", tier="Disk")
    wait_until(lambda: count_stored_blocks(cluster) == [(0, 6)], 60, "the command counts 6 blocks, all on disk")
    expect(ui.row("Prefixes", f"{_INSTANCE} (disk)")).to_contain_text("192")
    ui.search(_EVICTED_PROMPT)
    expect(get_tier(ui, "Disk")).to_contain_text("3 of 6 blocks")
    ui.search(_KEPT_PROMPT)
    expect(get_tier(ui, "Disk")).to_contain_text("6 of 6 blocks")
    expect(get_tier(ui, "Host memory")).to_have_count(0)

    usage = cluster.complete(prompt=_KEPT_PROMPT, max_tokens=4).raise_for_status().json()["usage"]
    assert usage["prompt_tokens_details"]["cached_tokens"] == 192
    expect(get_tier(ui, "Host memory")).to_contain_text("6 of 6 blocks")
