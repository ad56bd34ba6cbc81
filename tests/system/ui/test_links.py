"""The links view, with real probes and with the incidents of a modelled fleet."""

import re

from playwright.sync_api import expect

from kvferry.proto import admin_pb2 as pb
from kvferry.router.admin.control.links import get_links
from kvferry.router.admin.service import Reply
from tests.fakes.link_fabric import RATE, ModelledFabric
from tests.system.ui.cluster import MARKUP


def test_probing_links_fills_the_dashboards_link_matrix(ui):
    ui.show("Links")
    ui.click("Probe now")
    cells = ui.panel("Link matrix").locator("[data-level]")
    expect(cells).to_have_text([re.compile(r"B/s")] * 6)
    ui.click("Latency")
    expect(cells).to_have_text([re.compile(r"[µm]s")] * 6)


def test_faulty_port_is_highlighted_in_the_link_matrix_with_its_evidence(ui, tmp_path):
    names = [f"{role}-{index}" for role in ("prefill", "decode") for index in range(20)]
    fabric = ModelledFabric(names, rails=[f"mlx5_{index}/1" for index in range(8)]).run(45)
    fabric.effects = {
        ("prefill-3", None, "mlx5_2/1"): {"bytes_per_second": RATE / 6, "counters": {"ack_timeouts": 40}},
        (None, "decode-1", "mlx5_2/1"): {"bytes_per_second": 0.0, "error": MARKUP},
    }
    body = Reply(get_links(fabric.run(30), pb.GetLinksRequest())).json
    ui.page.route("**/GetLinks", lambda route: route.fulfill(body=body, content_type="application/json"))
    ui.show("Links")
    expect(ui.panel("Link matrix")).to_contain_text("16 of 40 sidecars")
    expect(ui.row("Link matrix", re.compile("^prefill-3")).locator("[data-level='3']")).to_have_text(["8.0 GB/savoided"] * 4)
    for summary, evidence in (("Sending from prefill-3", "ACK timeouts: 40"), ("Receiving at decode-1", MARKUP)):
        ui.panel("Incidents").get_by_text(summary).click()
        expect(ui.panel("Incidents").get_by_text(evidence).first).to_be_visible()
    for theme in ("light", "dark"):
        ui.page.screenshot(path=tmp_path / f"{theme}.png", full_page=True)
        ui.check_layout()
        ui.check_accessibility()
        ui.page.keyboard.press("t")
