"""The features that instances run without."""

import asyncio
import contextlib
import threading

import pytest
from playwright.sync_api import expect

from kvferry.common.protocol.features import FeatureOff
from tests.compat.routes import run_router
from tests.fakes.features import ReportingVllm
from tests.fakes.vllm import listening
from tests.system.ui.cluster import MARKUP
from tests.system.ui.dashboard import ADMIN_KEY, open_dashboard

PANEL = "Features that are off"


@pytest.fixture
def serve():
    """Return a function that starts a fake engine and returns its URL. Playwright occupies this thread's event loop."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    stack = contextlib.AsyncExitStack()
    yield lambda server: asyncio.run_coroutine_threadsafe(stack.enter_async_context(listening(server)), loop).result()
    asyncio.run_coroutine_threadsafe(stack.aclose(), loop).result()
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()


def test_cluster_view_lists_disabled_features_and_warns_only_about_faults(browser, serve, tmp_path):
    rust = ReportingVllm({}, off=None, announced="", owner="vllm-frontend-rs")
    others = [ReportingVllm({}, off=[FeatureOff("audits", f"it has no key {MARKUP}", expected=True)]) for _ in range(4)]
    flags = [f"--decode={serve(rust)}", *(f"--prefill={serve(each)}" for each in others), f"--admin-key={ADMIN_KEY}"]
    with run_router(*flags, wait_for="/ready") as router, open_dashboard(browser, str(router.base_url), view="cluster") as ui:
        banner = ui.page.get_by_role("status", name="Cluster warnings")
        expect(banner).to_contain_text(f"{rust.url} runs without cache_feed, connector_metrics, failover, moves_with_kv, because")
        expect(ui.row(PANEL, "failover")).to_contain_text(f"unexpected{rust.url}the engine's Rust frontend")
        expect(ui.row(PANEL, "audits")).to_contain_text(f"it has no key {MARKUP}")
        ui.row(PANEL, "audits").get_by_text("4 instances").click()
        expect(ui.row(PANEL, "audits").get_by_role("link")).to_have_count(4)
        ui.page.screenshot(path=tmp_path / "features.png", full_page=True)
        ui.check_layout()
        ui.check_accessibility()

        vars(rust).update(off=[], announced="resume", owner="vllm")
        expect(ui.row(PANEL, "failover")).to_have_count(0)
        expect(banner).to_have_count(0)
