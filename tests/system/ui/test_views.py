"""The cluster, request and hold views, and the properties that every view must have."""

import os
import re
import signal
import subprocess
import sys

import pytest
from google.protobuf.json_format import MessageToJson
from playwright.sync_api import expect

from kvferry.proto.admin_pb2 import Hold, ListHoldsResponse, ListInstancesResponse
from kvferry.router.admin.control.fleet import Member
from kvferry.router.admin.control.usage import describe_member
from kvferry.router.admin.service import Reply
from kvferry.router.fleet.engine_cache import EngineCache
from tests.system.e2e.cluster_process import wait_until
from tests.system.ui.cluster import MARKUP, suspended
from tests.system.ui.dashboard import ADMIN_KEY, VIEWS, open_dashboard


def test_killed_worker_is_flagged_until_it_is_back(ui, cluster):
    expect(ui.page.get_by_role("banner")).to_contain_text("3 of 3 ready")
    with suspended(cluster.process.pid):  # The supervisor would restart the worker at once.
        os.kill(cluster.pid("prefill-1-worker"), signal.SIGKILL)
        expect(ui.card("prefill-1")).to_contain_text("no engine")
        expect(ui.page.get_by_label("Cluster errors")).to_contain_text("prefill-1")
        expect(ui.page.get_by_role("definition").first).to_contain_text(re.compile("of (1,536 blocks|18 MiB)"))
        ui.check_accessibility()
        ui.show("Cluster")
        expect(ui.panel("Instances").get_by_role("row").nth(1)).to_contain_text(re.compile(r"prefill-1no engine \w+"))
    cluster.wait_whole(3)
    expect(ui.page.get_by_role("banner")).to_contain_text("3 of 3 ready")


def test_drain_stops_the_sidecar(ui, cluster):
    pid = cluster.pid("prefill-1-daemon")
    ui.show("Cluster")
    ui.click("Drain", ui.row("Instances", "prefill-1"))
    ui.confirm("Drain")
    wait_until(lambda: cluster.list_processes().get("prefill-1-daemon", pid) != pid, 60, "the sidecar is restarted")
    cluster.wait_whole(3)


def test_pool_counts_agree_with_the_cli(ui, cluster):
    pool = f"{cluster.store('counts', 6).holder}.store0"
    command = [sys.executable, "-m", "kvferry.cli", "blocks", f"--router={cluster.url}"]
    line = next(each for each in subprocess.check_output(command, text=True).splitlines() if pool in each)
    counts = [word for word in line.split() if word.isdigit()]
    assert int(counts[2]) >= 6
    ui.show("Cluster")
    expect(ui.row("Pools", pool).get_by_role("cell")).to_have_text([pool, *counts[:6]])


def test_dashboard_shows_a_requests_stages_chosen_instance_and_cache_misses(ui, cluster):
    first = cluster.store("explain", 6)
    # With a replica on both instances, the hits do not depend on how soon the directory learns of the prefix.
    copy = {"prefix": {"text": first.prompt}, "destination": first.other}
    cluster.http.post(f"{cluster.url}/admin/api/MigratePrefix", json=copy, headers={"x-api-key": ADMIN_KEY}).raise_for_status()
    stored = cluster.store("explain", 8)
    ui.show("Requests")
    expect(ui.row("Recent requests", stored.request_id)).to_contain_text("73%")  # 96 of 131 tokens
    ui.page.get_by_role("link", name=stored.request_id).click()
    details = ui.panel("Request details")
    for stage in ("parse", "queue", "lookup", "prefill", "transfer", "decode"):
        expect(details.get_by_role("list", name="Stages")).to_contain_text(stage)
    expect(ui.row("Request details", stored.holder)).to_contain_text("chosen")
    expect(details).to_contain_text("6 of 8 blocks hit")
    expect(details).to_contain_text("never stored 2 blocks")
    details.get_by_role("link", name="Show on map").click()
    ui.expect_cells(stored.holder, 8)


def test_dashboard_shows_held_blocks_and_tenant_quotas(ui, cluster):
    """An engine holds its store's blocks only while it copies them, which is too short to see."""
    hold = Hold(instance="decode-0", node="decode-0.store0", owner="r1/decode", request_id="r1", stage="decode", num_blocks=12)
    hold.remaining_seconds = 30
    body = MessageToJson(ListHoldsResponse(holds=[hold], total_size=1), always_print_fields_with_no_presence=True)
    ui.page.route("**/ListHolds", lambda route: route.fulfill(body=body, content_type="application/json"))
    cluster.store("hold", 11, kv_namespace="capped")
    ui.page.goto(f"{cluster.url}/admin#/holds?instance=decode-0")
    expect(ui.row("Holds", "decode-0")).to_contain_text(re.compile(r"/decode.*12.*in \d+ (s|min)"))
    expect(ui.row("Tenants", "capped")).to_contain_text("% of 128")


def test_dashboard_shows_the_peer_and_cause_of_blocks_quarantined_by_a_failed_kv_load(ui):
    hold = Hold(instance="decode-0", node="decode-0", owner="r1/decode", request_id="r1", stage="handoff", num_blocks=37)
    hold.MergeFrom(Hold(held_seconds=12, peer="10.0.0.7:7100", cause=f"the source stopped responding {MARKUP}"))
    body = MessageToJson(ListHoldsResponse(holds=[hold], total_size=1), always_print_fields_with_no_presence=True)
    ui.page.route("**/ListHolds", lambda route: route.fulfill(body=body, content_type="application/json"))
    ui.show("Holds and tenants")
    for text in ("quarantined", hold.peer, "37", "when writes stop", hold.cause):
        expect(ui.row("Holds", "r1/decode")).to_contain_text(text)
    ui.check_layout()


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_views_are_accessible_unclipped_and_show_markup_as_text(browser, cluster, scheme):
    tenant = f"tenant{MARKUP}".ljust(256, "W")
    request_id = f"request{MARKUP}"
    stored = cluster.store(scheme, 4, kv_namespace=tenant)
    with open_dashboard(browser, cluster.url, color_scheme=scheme) as ui:

        def check(*texts):
            for text in texts:
                expect(ui.page.get_by_role("main")).to_contain_text(text)
            expect(ui.page.locator("img")).to_have_count(0)
            ui.check_layout()
            ui.check_accessibility()

        expect(ui.page.locator("html")).to_have_css("color-scheme", scheme)
        ui.click("Tenant")
        ui.search(stored.prompt, tenant)
        ui.click("Pin")
        check()
        ui.confirm("Pin")
        ui.click("Unpin")
        ui.confirm("Unpin")
        check(tenant, f"model{MARKUP}")
        ui.grid(stored.holder).click()
        check("per cell")
        ui.show("Cluster")
        expect(ui.page.get_by_role("figure").locator("canvas")).to_have_count(6)
        for view, text in zip(VIEWS, ("Saved by", tenant, f"model{MARKUP}", tenant, tenant, "unpin", "Link matrix"), strict=True):
            ui.show(view)
            check(text)
        ui.page.goto(f"{cluster.url}/admin#/requests?id={stored.request_id}")
        check("Cache lookups")
        ui.expected_errors.append("ExplainRequest")
        ui.page.goto(f"{cluster.url}/admin#/requests?id={request_id}")
        expect(ui.panel("Request details")).to_contain_text(request_id)


def test_dashboard_shows_the_remedy_if_the_router_cannot_see_an_engines_prefix_cache(ui, tmp_path):
    body = Reply(ListInstancesResponse(instances=[describe_member(Member("blind", [], EngineCache()))])).json
    ui.page.route("**/ListInstances", lambda route: route.fulfill(body=body, content_type="application/json"))
    expect(ui.card("blind")).to_contain_text(re.compile("contents unknown.*--kv-events-config"))
    ui.page.screenshot(path=tmp_path / "unknown.png")
    ui.check_layout()


def test_open_request_leaves_the_sorted_column_and_its_tenant_cannot_reverse_text(ui, cluster):
    stored = cluster.store("reversed", 2, kv_namespace="left\u202eright")
    ui.page.goto(f"{cluster.url}/admin#/requests?order=ttft&id={stored.request_id}")
    expect(ui.page.get_by_role("main")).to_contain_text(r"left\u202eright")
    assert "\u202e" not in ui.page.get_by_role("main").text_content()
    expect(ui.panel("Recent requests").get_by_role("columnheader", name="TTFT")).to_be_visible()
    ui.check_layout()


def test_cluster_view_shows_nvlink_domains_and_what_a_direct_path_would_save(ui, tmp_path):
    suggestion = "NVLink would save an estimated 21 of 24 ms per transfer: set KVFERRY_DEVICE_PATH=auto on prefill-0 and decode-0"

    def add_gpus(route):
        body = route.fetch().json()
        for instance in body.get("instances", ()):
            instance.update(nvlinkDomain="host-0123456789", devicePath="staged")
        for link in body.get("links", ()):
            link["suggestion"] = suggestion
        route.fulfill(json=body)

    ui.show("Cluster")
    expect(ui.panel("NVLink domains")).to_have_count(0)
    ui.page.route(re.compile("/(ListInstances|GetCluster)$"), add_gpus)
    expect(ui.row("NVLink domains", "host-0123456789")).to_contain_text(re.compile("one host.*staged"))
    expect(ui.page.get_by_text(suggestion).first).to_be_visible()
    ui.page.screenshot(path=tmp_path / "domains.png", full_page=True)
    ui.check_layout()
    ui.page.unroute_all(behavior="wait")
