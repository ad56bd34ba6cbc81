"""The Overview's plots of TTFT and TPOT, and its slow paths."""

import re
from collections import Counter

import pytest
from playwright.sync_api import expect

from kvferry.router.admin.requests import FinishedRequest
from kvferry.router.admin.series import TimeSeries
from kvferry.router.admin.service import Reply
from kvferry.router.request.ttft import TtftStage
from tests.system.e2e.cluster_process import wait_until

MILLISECONDS = dict(zip(TtftStage, (4, 6, 10, 20, 300, 130, 20, 30, 40), strict=True))
_COUNT_PIXELS = """(figure) => {
  const canvas = figure.querySelector("canvas");
  const data = canvas.getContext("2d").getImageData(0, 0, canvas.width, canvas.height).data;
  const pixels = new Uint32Array(data.buffer);
  return Object.fromEntries([...figure.querySelectorAll(".swatch")].map((swatch) => {
    const channels = [...getComputedStyle(swatch).backgroundColor.match(/\\d+/g), 255];
    const [color] = new Uint32Array(Uint8Array.from(channels).buffer);
    return [swatch.nextSibling.textContent, pixels.filter((pixel) => pixel === color).length];
  }));
}"""


def test_ttft_is_plotted_by_stage(ui, cluster, tmp_path):
    cluster.complete(prompt="latency", max_tokens=4, stream=True).raise_for_status()
    ui.show("Overview")
    ttft = ui.page.get_by_role("figure", name="Mean TTFT")
    expect(ttft).to_contain_text(re.compile(r"prefill [\d.]+ [µm]?s"))

    series = TimeSeries(started=1000)
    ui.page.route("**/GetTimeSeries", lambda route: route.fulfill(body=Reply(series.sample(0, now=1296)).json))
    ui.click("15 min")
    expect(ui.page.get_by_text("No streamed requests finished")).to_be_visible()
    ui.page.screenshot(path=tmp_path / "empty.png")

    for time in (*range(1000, 1100), *range(1130, 1295)):
        request = FinishedRequest("r", time, 0, 1, "", "", "", "ok", ttft=0.56, tpot=0.02)
        request.ttft_stages = {stage: each / 1000 for stage, each in MILLISECONDS.items()}
        request.timeline.lacks_fastokens = True
        series.add(request)
    slow_paths = Counter({("exact_routing_fallbacks", "media"): 7, ("sequential_dispatches", "decode_full"): 12})
    series.add_slow_paths(slow_paths, now=1200)
    ui.click("1 h")
    expect(ttft).to_have_text("Mean TTFT 560 ms" + "".join(f"{stage} {each} ms" for stage, each in MILLISECONDS.items()))
    expect(ui.page.get_by_role("figure", name="TPOT")).to_contain_text("mean 20 msp99 20.2 ms")
    expect(ui.page.get_by_text("takes 54% of TTFT")).to_contain_text("model.fastokens=true")
    expect(ui.row("Slow paths", "Routed by estimate")).to_contain_text("media7The prompt has images")
    wait_until(lambda: ttft.evaluate(_COUNT_PIXELS)["prefill"], 60, "the bars are drawn")
    areas = ttft.evaluate(_COUNT_PIXELS)
    drawn = {stage: 560 * area / sum(areas.values()) for stage, area in areas.items()}
    assert drawn == pytest.approx(MILLISECONDS, abs=10, rel=0.06)  # The thinnest bands have no pixel of their pure colour.
    ui.page.screenshot(path=tmp_path / "latency.png")
    ui.check_layout()
    ui.page.set_viewport_size({"width": 700, "height": 800})
    wait_until(lambda: ttft.locator("canvas").evaluate("(each) => each.width") < 700, 60, "the plot has shrunk")
