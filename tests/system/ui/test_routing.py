"""The explanation of a joint placement."""

import re

from playwright.sync_api import expect

from tests.fakes.mock_engine import write_model
from tests.system.e2e.cluster_process import started
from tests.system.ui.cluster import Cluster
from tests.system.ui.dashboard import ADMIN_KEY, open_dashboard


def test_request_details_show_the_predicted_ttft_and_the_routing_options_considered(browser, tmp_path):
    flags = "--prefill=2", "--pool-bytes=6MiB", "--placement=joint", f"--admin-key={ADMIN_KEY}"
    with (
        started(write_model(tmp_path / "model"), tmp_path / "run", *flags, mock=True, cls=Cluster) as cluster,
        open_dashboard(browser, cluster.url) as ui,
    ):
        cluster.store("joint", 6)
        stored = cluster.store("joint", 8, stream=True)  # The router sees the first token only in a stream.
        ui.show("Requests")
        ui.page.get_by_role("link", name=stored.request_id).click()
        details = ui.panel("Request details")
        expect(details).to_contain_text(re.compile(r"Predicted TTFT\d.*Actual, from dispatch\d"))
        expect(details.get_by_role("row")).to_contain_text(["Option", "chosen", "→", "Runner-up 1", "ttft", "stall", "total"])
        ui.page.screenshot(path=tmp_path / "routing.png", full_page=True)
        ui.check_layout()
        ui.check_accessibility()
