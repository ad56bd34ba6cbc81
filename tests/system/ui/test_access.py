"""Keys, cross-site requests, the content security policy, and a router that is empty or gone."""

import re
import subprocess
import sys

import pytest
from playwright.sync_api import Error, expect

from kvferry.launch.cluster import free_port
from tests.system.e2e.cluster_process import wait_until
from tests.system.ui.cluster import suspended
from tests.system.ui.dashboard import ADMIN_KEY, open_dashboard

_POST = """([url, body, options]) =>
  fetch(url, {method: "POST", headers: {"content-type": "application/json"}, body: JSON.stringify(body), ...options})
  .then((response) => response.status, () => "blocked")"""


@pytest.fixture
def locked_router(tmp_path):
    """Yield the URL and process of a router without instances that needs API keys and warns of its plaintext listener."""
    keys = tmp_path / "keys.toml"
    log = tmp_path / "log"
    port = free_port("127.0.0.1", 0)
    keys.write_text(
        "".join(f'[[keys]]\nname="{role}"\nrole="{role}"\nkey="{role}+0123456789/abcdef="\n' for role in ("user", "viewer"))
    )
    flags = ("--host=0.0.0.0", f"--port={port}", f"--api-keys-file={keys}", f"--directory-listen=unix:{tmp_path}/d.sock")
    command = [sys.executable, "-m", "kvferry.cli", "router", *flags]
    with log.open("w") as output, subprocess.Popen(command, stderr=output) as process:
        try:
            wait_until(lambda: "serving on" in log.read_text(), 60, "the router is serving")
            yield f"http://127.0.0.1:{port}", process
        finally:
            process.kill()


def test_actions_and_prompt_search_need_the_admin_key(browser, cluster):
    stored = cluster.store("anonymous", 4, kv_namespace="secret-tenant")
    with open_dashboard(browser, cluster.url, key=None) as ui:
        ui.search(stored.prompt)
        expect(ui.dialog).to_contain_text("need an admin key")
        ui.click("Close")

        ui.expected_errors += ["status of 401", "status of 403"]
        prefix = {"prefix": {"text": stored.prompt, "tenant": "secret-tenant"}}
        calls = dict.fromkeys(("LocatePrefix", "PinPrefix", "UnpinPrefix", "EvictPrefix"), prefix)
        calls |= {"MigratePrefix": {**prefix, "destination": stored.other}, "DrainInstance": {"instance": stored.holder}}
        calls["EraseCache"] = {"everything": True}
        for method, body in calls.items():
            assert ui.page.evaluate(_POST, [f"/admin/api/{method}", body]) in (401, 403), method
        ui.search(stored.request_id)
        ui.expect_cells(stored.holder, 4)
        expect(ui.panel("Prefixes")).to_contain_text("hidden")
        assert "secret-tenant" not in ui.page.content()

        ui.show("Cluster")
        ui.click("Drain", ui.row("Instances", "decode-0"))
        ui.sign_in("wrong")
        expect(ui.dialog.get_by_role("alert")).to_contain_text("not an admin key")
        ui.sign_in(f" {ADMIN_KEY} ")
        expect(ui.dialog).to_contain_text("No other decode instance")
        ui.click("Cancel")
        ui.click("Admin")
        ui.click("Sign out")
        expect(ui.page.get_by_role("button", name="Read-only")).to_be_visible()
        assert ui.page.evaluate("sessionStorage.length") == 0


def test_signing_in_keeps_the_pasted_prompt_and_signing_out_discards_it(browser, cluster):
    stored = cluster.store("draft", 2)
    with open_dashboard(browser, cluster.url, key=None) as ui:
        box = ui.page.get_by_role("textbox", name="Search")
        ui.search(stored.prompt)
        ui.sign_in(ADMIN_KEY)
        expect(box).to_have_attribute("placeholder", re.compile("Paste a prompt"))
        assert box.input_value() == stored.prompt
        ui.click("Locate")
        ui.expect_cells(stored.holder, 2)
        ui.click("Admin")
        ui.click("Sign out")
        expect(box).to_have_value("")
        expect(ui.selection).to_have_count(0)


def test_erasing_a_tenant_needs_a_typed_confirmation(ui, cluster):
    stored = {tenant: cluster.store("erasing", 4, kv_namespace=tenant) for tenant in ("leaving", "staying")}
    ui.show("Holds and tenants")
    ui.click("Erase")
    ui.dialog.get_by_label("Tenant name").fill("leaving")
    ui.click("Erase", ui.dialog)
    confirmation = ui.dialog.get_by_label("to confirm")
    expect(confirmation).to_be_focused()
    confirmation.fill("erase")
    ui.confirm("Erase")
    ui.show("Actions")
    expect(ui.row("Audit log", "erased tenant")).to_contain_text("3 of 3 sidecars done, 8 blocks (memory 8)")
    ui.show("Placement")
    ui.search(stored["staying"].prompt, "staying")
    ui.expect_cells(stored["staying"].holder, 4)


def test_another_origin_cannot_use_a_signed_in_browser(ui, cluster):
    stored = cluster.store("cross-site", 4)
    other = ui.page.context.new_page()
    other.goto(f"{cluster.url.replace('127.0.0.1', 'localhost')}/health")
    request = [f"{cluster.url}/admin/api/EvictPrefix", {"prefix": {"text": stored.prompt}}]
    assert other.evaluate(_POST, [*request, {"credentials": "include"}]) == "blocked"
    other.evaluate(_POST, [*request, {"credentials": "include", "mode": "no-cors"}])
    other.close()
    ui.search(stored.prompt)
    ui.expect_cells(stored.holder, 4)


def test_content_security_policy_forbids_parsing_strings_as_markup(ui):
    ui.expected_errors.append("TrustedHTML")
    with pytest.raises(Error, match="TrustedHTML"):
        ui.page.evaluate("document.body.innerHTML = '<b>text</b>'")


def test_dashboard_bundle_is_compressed_and_revalidated(cluster):
    url = f"{cluster.url}/admin/admin.js"
    compressed, plain = (cluster.http.get(url, headers={"accept-encoding": each}) for each in ("br, gzip", "gzip;q=0"))
    assert compressed.content == plain.content
    assert compressed.num_bytes_downloaded < plain.num_bytes_downloaded / 2
    assert cluster.http.get(url, headers={"if-none-match": plain.headers["etag"]}).status_code == 304
    notices = cluster.http.get(f"{cluster.url}/admin/licenses.txt").text
    assert all(f"\n{name} " in notices for name in ("preact", "uplot"))


def test_dashboard_handles_sign_in_warnings_empty_views_and_a_router_outage(browser, locked_router):
    url, process = locked_router
    with open_dashboard(browser, url, key=None) as ui:
        ui.expected_errors += ["status of 401", "status of 403"]
        expect(ui.panel("Sign in")).to_contain_text("requires an API key")
        ui.sign_in("user+0123456789/abcdef=")
        expect(ui.page.get_by_role("alert")).to_contain_text("viewer")
        ui.check_accessibility()
        ui.sign_in("viewer+0123456789/abcdef=")
        expect(ui.page.get_by_role("banner")).to_contain_text("Not serving")
        expect(ui.page.get_by_role("main")).not_to_contain_text("plaintext")
        ui.click("Not secured")
        expect(ui.dialog).to_contain_text("plaintext")
        ui.click("Close")
        empty = {
            "Overview": "No instances yet",
            "Placement": "No instances yet",
            "Cluster": "No links",
            "Requests": "No requests yet",
            "Actions": "No actions yet",
        }
        for view, text in empty.items():
            ui.show(view)
            expect(ui.page.get_by_role("main")).to_contain_text(text)

        ui.click("Read-only")
        ui.click("Sign out")
        ui.page.goto(f"{url}/admin#key=viewer+0123456789/abcdef=")
        expect(ui.page.get_by_role("main")).to_contain_text("No instances yet")
        expect(ui.page.get_by_label("Summary")).to_contain_text("Not serving")
        ui.expected_errors += ["status of 502", "net::ERR_"]
        ui.page.route("**/admin/api/*", lambda route: route.fulfill(status=502, body="Bad Gateway"))
        expect(ui.page.get_by_role("alert")).to_contain_text("A proxy cannot reach the router")
        ui.page.unroute("**/admin/api/*")
        expect(ui.page.get_by_role("button", name="Live")).to_be_visible()
        process.kill()
        expect(ui.page.get_by_role("alert")).to_contain_text("The router is not responding. The data below is out of date.")


def test_frozen_router_is_neither_healthy_nor_live_before_a_call_times_out(browser, unused_cluster):
    with open_dashboard(browser, unused_cluster.url) as ui:
        ui.page.add_init_script("AbortSignal.timeout = () => new AbortController().signal")
        ui.page.reload()
        banner = ui.page.get_by_role("banner")
        live = banner.get_by_role("button", name="Live")
        expect(banner).to_contain_text("Healthy")
        expect(live).to_be_visible()
        with suspended(unused_cluster.process.pid, unused_cluster.pid("router")):  # The supervisor could restart the router.
            expect(ui.page.get_by_role("alert").first).to_contain_text("The router is not responding")
            expect(banner).not_to_contain_text("Healthy")
            expect(live).to_be_hidden()
        expect(live).to_be_visible()
