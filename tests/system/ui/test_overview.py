"""The first screen: health, savings and the causes of misses."""

import re

from playwright.sync_api import expect

from kvferry.common.metrics import Metrics
from kvferry.proto import admin_pb2 as pb
from kvferry.router.admin.savings import Savings
from kvferry.router.admin.service import Reply
from kvferry.router.misses.causes import Cause, Miss
from tests.system.e2e.cluster_process import wait_until
from tests.system.ui.cluster import BLOCK_TOKENS
from tests.system.ui.dashboard import ADMIN_KEY, open_dashboard


def test_first_screen_shows_health_savings_and_predictions(browser, unused_cluster, tmp_path):
    cluster = unused_cluster

    def count_saved():
        saved = cluster.http.post(f"{cluster.url}/admin/api/GetSavings", json={}).json()["saved"]
        return {each["name"]: int(each["numTokens"]) for each in saved}

    first = cluster.store("savings", 6)
    copy = {"prefix": {"text": first.prompt}, "destination": first.other}
    cluster.http.post(f"{cluster.url}/admin/api/MigratePrefix", json=copy, headers={"x-api-key": ADMIN_KEY}).raise_for_status()
    cluster.store("savings", 8)
    num_saved = 6 * BLOCK_TOKENS
    wait_until(lambda: any(count_saved().values()), 60, "a health check has read the hit")
    assert count_saved() == {"engine": 0, "memory": num_saved, "disk": 0, "peer": 0, "objects": 0}
    metrics = cluster.http.get(f"{cluster.url}/metrics").text
    assert re.search(rf'^kvferry_fleet_saved_tokens_total\{{.*source="memory"\}} {num_saved}.0$', metrics, re.MULTILINE)
    assert re.search(r'^kvferry_fleet_lost_seconds_total\{cause="never_stored",.*seen_by="store"', metrics, re.MULTILINE)

    with open_dashboard(browser, cluster.url, view=None) as ui:
        expect(ui.page.get_by_label("Summary")).to_contain_text(re.compile(r"Healthy.*Nothing"))
        expect(ui.page.get_by_label("Savings")).to_contain_text(re.compile(r"\d%.*saved[\d.]+ [µm]?s"))
        expect(ui.row("Saved by caches", "Host memory")).to_contain_text(re.compile(rf"%{num_saved:,}[\d.]+ [µm]?s"))
        ui.click("All store lookups")
        expect(ui.row("Lost to misses", "never stored")).to_contain_text(re.compile(r"\d [µm]?s"))
        expect(ui.panel("Would more memory pay?").get_by_role("img")).to_contain_text(re.compile(r"%.*0.5.*now.*iB2"))
        assert 'kvferry_fleet_predicted_hit_ratio{size_factor="2"}' in metrics
        ui.page.screenshot(path=tmp_path / "overview.png", full_page=True)


def test_overview_shows_the_cause_of_a_real_miss(ui, cluster):
    cluster.store("new to the cluster", 3)
    ui.show("Overview")
    expect(ui.row("Lost to misses", Cause.NEW_CONTENT.description)).to_contain_text(re.compile(r"^new content.*%[1-9]"))


def test_every_cause_of_a_miss_is_named_and_explained(ui, cluster, tmp_path):
    misses = [Miss(cause, 100 + index, f"detail {index}") for index, cause in enumerate(Cause)]
    savings = Savings(Metrics())
    for miss in misses:
        savings.add_miss("m", miss)
    explained = pb.ExplainRequestResponse(miss_descriptions={cause.value: cause.description for cause in Cause})
    explained.request.misses.extend(pb.RequestMiss(**each._asdict()) for each in misses)
    for method, response in (("GetSavings", savings.describe([], is_admin=True)), ("ExplainRequest", explained)):
        body = Reply(response).json
        ui.page.route(f"**/{method}", lambda route, _, body=body: route.fulfill(body=body, content_type="application/json"))

    ui.show("Overview")
    for cause, num_tokens, _ in misses:
        expect(ui.row("Lost to misses", cause.description)).to_contain_text(
            re.compile(f"^{cause.replace('_', ' ')}.*%{num_tokens}")
        )
    ui.page.screenshot(path=tmp_path / "causes.png", full_page=True)
    ui.check_layout()
    ui.page.goto(f"{cluster.url}/admin#/requests?id=planted")
    expect(ui.page.get_by_role("list", name="Misses").get_by_role("listitem")).to_have_text(
        [f"{cause.replace('_', ' ')} {num_tokens} tokens: {detail}{cause.description}" for cause, num_tokens, detail in misses]
    )
