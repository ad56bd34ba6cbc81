"""The Overview of an overloaded fleet, seen through the manual's nginx with its password and path prefix."""

import contextlib
import re

from anyio.from_thread import start_blocking_portal
from playwright.sync_api import expect

from tests.fakes.vllm import INVALID
from tests.router.admin.traffic_rig import ACME, KEY, occupied, two_models
from tests.support.nginx import PASSWORD, RECIPE, USER, run_nginx
from tests.system.ui.dashboard import open_dashboard


@contextlib.asynccontextmanager
async def overloaded():
    async with two_models(max_requests=1, max_queue=3) as router:
        for _ in range(4):
            await router.ask(model="n", stream=True, stream_options={"include_usage": True})
        await router.ask(model="n", prompt=INVALID)
        async with occupied(router, num_waiting=3):
            for _ in range(15):
                await router.http.post("/v1/completions", json={"model": "m"}, headers={"x-kvferry-namespace": "acme"})
            yield router


def test_overview_shows_what_clients_get_behind_a_password(browser, tmp_path):
    options = {"http_credentials": {"username": USER, "password": PASSWORD}, "ignore_https_errors": True}
    with (
        start_blocking_portal() as portal,
        portal.wrap_async_context_manager(overloaded()) as router,
        run_nginx(RECIPE, router.cluster.url, tmp_path) as url,
        open_dashboard(browser, url, key=KEY, view=None, **options) as ui,
    ):
        summary = ui.page.get_by_label("Summary")
        expect(ui.page.get_by_role("button", name="Admin")).to_be_visible()
        expect(summary).to_contain_text(re.compile(r"Failing.*problem.*20 in all.*80%.*Queued now3"))
        expect(ui.row("Errors by cause", "overloaded")).to_contain_text(re.compile(r"overloadedm--max-"))
        ui.page.screenshot(path=tmp_path / "overview.png", full_page=True)
        ui.check_layout()
        ui.check_accessibility()

        ui.page.get_by_label("Filter by model").select_option("n")
        expect(summary).to_contain_text(re.compile(r" 5 in all.*20%.*Queued now0"))
        ui.page.get_by_label("Filter by model").select_option(label="All models")
        ui.page.get_by_label("Filter by tenant").select_option(label=f"acme ({ACME})")
        expect(summary).to_contain_text(re.compile(r"15 in all.*100%.*Queued now3"))

        ui.row("Errors by cause", "overloaded").get_by_role("link").click()
        expect(ui.panel("Request details")).to_contain_text(re.compile(r"Retry.*Status429Limit--max-.*ModelmTenantacme"))
        ui.page.screenshot(path=tmp_path / "request.png")
        ui.check_layout()
        ui.show("Requests")
        ui.page.screenshot(path=tmp_path / "requests.png")
        ui.check_layout()
