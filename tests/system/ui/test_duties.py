"""Duties over time and advised splits."""

import re
import time

from anyio.from_thread import start_blocking_portal
from playwright.sync_api import expect

from kvferry.proto import admin_pb2 as pb
from kvferry.router.admin.duty_log import DutyLog
from tests.router.admin.split_rig import _fixed_needs, get_pools, set_needs, start_fleet  # noqa: F401 (an autouse fixture)
from tests.system.ui.cluster import MARKUP
from tests.system.ui.dashboard import open_dashboard


def list_large_history():
    """Return the changes of 128 instances, of which more and more decode."""
    names = [f"large-{number:03}" for number in range(128)]
    now = time.time()
    changes = [pb.DutyChange(time=now - 900, model="large", instances=names, duty="prefill", reason="At first.")]
    for step in range(12):
        instances = names[8 * step : 8 * step + 8]
        changes.append(
            pb.DutyChange(time=now - 280 + 20 * step, model="large", instances=instances, duty="decode", reason=MARKUP)
        )
    return changes


def test_cluster_view_shows_duties_their_reasons_and_advice(browser, tmp_path, monkeypatch):
    large = list_large_history()
    list_changes = DutyLog.list_changes
    monkeypatch.setattr(DutyLog, "list_changes", lambda *arguments: large + list_changes(*arguments))
    with (
        start_blocking_portal() as portal,
        portal.wrap_async_context_manager(start_fleet(prefill="nn", decode="nn", both="mmmm")) as router,
        open_dashboard(browser, router.url, view="cluster") as ui,
    ):
        set_needs(router, "m", prefill=0.6, decode=2.4)
        [pool] = [each for each in get_pools(router).pools if each.model == "m"]
        pool.records[0].backlog.handoffs.num_recent_handoffs = 1e9
        set_needs(router, "n", prefill=1.8, decode=0.3)
        expect(ui.row("Prefill and decode", "4 both")).to_contain_text(re.compile(r"1 prefill, 3 decode.*derived from the step"))
        expect(ui.row("Prefill and decode", "under pressure")).to_contain_text("3 prefill and 1 decode would sustain about 1.5")
        expect(ui.row("Instances", "both (decode)")).to_have_count(3)
        expect(ui.row("Changes of duty", "hands off most")).to_contain_text("prefill")
        expect(ui.panel("Duties").get_by_role("img")).to_have_count(132)
        ui.page.screenshot(path=tmp_path / "duties.png", full_page=True)
        ui.check_layout()
        ui.check_accessibility()

        ui.panel("Duties").get_by_role("img", name="large-009: prefill, then decode").click()
        expect(ui.panel("Duties").get_by_role("img")).to_have_count(1)
        expect(ui.row("Changes of duty", MARKUP)).to_contain_text("large-009")

        ui.show("Overview")
        expect(ui.row("Models", "0.75")).to_contain_text(re.compile(r"on 1 instance.*on 3 instances"))
        expect(ui.page.get_by_role("status", name="Cluster warnings")).to_contain_text("Model n is under pressure.")
        ui.page.screenshot(path=tmp_path / "overview.png", full_page=True)
        ui.check_layout()
