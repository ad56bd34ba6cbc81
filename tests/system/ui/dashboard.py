"""Drives the dashboard by roles and labels, and reads the block map from the pixels of its canvases."""

import contextlib
import re
from pathlib import Path

from playwright.sync_api import expect

from tests.system.e2e.cluster_process import wait_until

ADMIN_KEY = "test-admin-key-0123456789"
VIEWS = ("Overview", "Placement", "Cluster", "Requests", "Holds and tenants", "Actions", "Links")

_TIMEOUT_SECONDS = 60
_AXE = Path(__file__).parents[3] / "router/admin/ui/node_modules/axe-core/axe.min.js"
# Cells are separated by gaps, so each one has exactly one top-left corner.
_COUNT_CELLS = """(canvas, name) => {
  const { width, height } = canvas;
  const context = new OffscreenCanvas(width, height + 1).getContext("2d");
  context.drawImage(canvas, 0, 0);
  context.fillStyle = getComputedStyle(canvas).getPropertyValue(`--${name}`);
  context.fillRect(0, height, 1, 1);
  const pixels = new Uint32Array(context.getImageData(0, 0, width, height + 1).data.buffer);
  const color = pixels[width * height];
  const isCorner = (pixel, at) => pixel === color && pixels[at - 1] !== color && pixels[at - width] !== color;
  return pixels.subarray(0, width * height).filter(isCorner).length;
}"""
_FIND_OVERFLOW = """() => [...document.querySelectorAll("html, .panel, .table, .card, dialog")]
  .filter((each) => each.scrollWidth > each.clientWidth + 1).map((each) => each.innerText.slice(0, 80))"""


class Dashboard:
    """One browser tab. ``expected_errors`` holds substrings of the console errors that a test provokes on purpose."""

    def __init__(self, page):
        self.page = page
        self.dialog = page.get_by_role("dialog")
        self.selection = self.panel("Selected prefix")
        self.expected_errors = []

    def panel(self, title):
        return self.page.get_by_role("region", name=title, exact=True)

    def row(self, title, text):
        return self.panel(title).get_by_role("row").filter(has_text=text)

    def card(self, instance):
        return self.page.get_by_role("article", name=instance, exact=True)

    def grid(self, instance, tier="Host memory"):
        return self.page.get_by_label(f"{tier} of {instance}", exact=True)

    def click(self, name, within=None):
        (within or self.page).get_by_role("button", name=name, exact=True).click()

    def show(self, view):
        self.page.get_by_role("navigation").get_by_role("link", name=view).click()
        expect(self.page).to_have_title(re.compile(view))
        expect(self.page.locator("[aria-busy]")).to_have_count(0)

    def search(self, text, tenant=""):
        self.page.get_by_role("textbox", name="Tenant").fill(tenant)
        self.page.get_by_role("textbox", name="Search").fill(text)
        self.click("Locate")

    def sign_in(self, key):
        self.page.get_by_label("Key", exact=True).fill(key)
        self.click("Sign in")

    def confirm(self, verb):
        self.click(verb, self.dialog)
        expect(self.dialog.get_by_role("button", name="Done").or_(self.dialog.get_by_role("alert"))).to_be_visible()
        assert "succeeded" in self.dialog.inner_text(), self.dialog.inner_text()
        self.click("Done")

    def count_cells(self, instance, color="match", tier="Host memory"):
        return self.grid(instance, tier).evaluate(_COUNT_CELLS, color)

    def expect_cells(self, instance, count, color="match", tier="Host memory"):
        what = f"{tier} of {instance} has {count} cells in the color {color}"
        wait_until(lambda: self.count_cells(instance, color, tier) == count, _TIMEOUT_SECONDS, what)

    def check_layout(self):
        assert self.page.evaluate(_FIND_OVERFLOW) == []

    def check_accessibility(self):
        if not self.page.evaluate("'axe' in window"):
            self.page.evaluate(_AXE.read_text())
        violations = self.page.evaluate("axe.run({preload: false, resultTypes: ['violations']}).then((each) => each.violations)")
        serious = [each for each in violations if each["impact"] in ("serious", "critical")]
        assert not serious, "\n".join(f"{node['html']}: {node['failureSummary']}" for each in serious for node in each["nodes"])


@contextlib.contextmanager
def open_dashboard(browser, url, key=ADMIN_KEY, view="placement", **options):
    """Open the dashboard at laptop size. Fails on exit if the page logged an error or contacted another origin."""
    expect.set_options(timeout=_TIMEOUT_SECONDS * 1000)
    with browser.new_context(viewport={"width": 1280, "height": 800}, **options) as context:
        page = context.new_page()
        errors = []
        requests = []
        page.set_default_timeout(_TIMEOUT_SECONDS * 1000)
        page.on("console", lambda message: message.type == "error" and errors.append(f"{message.text} {message.location['url']}"))
        page.on("pageerror", lambda error: errors.append(error.stack))
        page.on("request", lambda request: requests.append(request.url))
        page.goto(f"{url}/admin#key={key}" if key else f"{url}/admin")
        if view:
            page.goto(f"{url}/admin#/{view}")
        dashboard = Dashboard(page)
        try:
            yield dashboard
        finally:
            print(page.locator("body").inner_text())  # pytest shows this if the test fails.
        assert [error for error in errors if not any(each in error for each in dashboard.expected_errors)] == []
        assert [each for each in requests if not each.startswith(f"{url}/admin")] == []
