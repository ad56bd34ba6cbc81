"""Opens the dashboard in headless Chromium and measures its first paint."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING

from kvferry.errors import ConfigError

if TYPE_CHECKING:
    from playwright.sync_api import Browser

_BROWSERS = ("chromium", "chromium-browser", "google-chrome")
_TIMEOUT_MS = 120_000
# The page sets the mark while it draws the maps. The next animation frame starts after they have been painted.
_RECORD_PAINT = """
new PerformanceObserver((entries) => {
  if (entries.getEntriesByName("block-map-drawn").length > 0) {
    requestAnimationFrame(() => { document.body.dataset.paintedMs = performance.now(); });
  }
}).observe({ type: "mark" });
"""


@contextmanager
def launch_browser() -> Iterator[Browser]:
    """Run the Chromium on PATH. Raises ConfigError if it or Playwright is missing. Do not call this in an event loop."""
    try:
        from playwright.sync_api import sync_playwright
    except ImportError as error:
        raise ConfigError("Playwright is not installed", hint="Install kvferry with the bench extra.") from error
    executable = next(filter(None, map(shutil.which, _BROWSERS)), None)
    if executable is None:
        raise ConfigError("Chromium is not installed", hint="On Debian, run: apt-get install chromium")
    with (
        sync_playwright() as playwright,
        closing(playwright.chromium.launch(executable_path=executable, args=["--disable-gpu"])) as browser,
    ):
        yield browser


@contextmanager
def open_page(url: str) -> Iterator[float]:
    """Load the dashboard at ``url`` with an empty browser cache, and keep it open.

    Yields the seconds from the start of the navigation until the block maps have been painted with data.
    """
    with launch_browser() as browser:
        page = browser.new_page(viewport={"width": 1366, "height": 768})
        page.set_default_timeout(_TIMEOUT_MS)
        page.add_init_script(_RECORD_PAINT)
        page.goto(url)
        page.evaluate("location.hash = '#/placement'")
        yield float(page.locator("[data-painted-ms]").evaluate("body => body.dataset.paintedMs")) / 1000
