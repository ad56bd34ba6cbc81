"""The router's time series, event log and cache of admin replies."""

import asyncio
from contextlib import aclosing

import pytest

from kvferry.errors import OverloadedError
from kvferry.router.admin.control.memo import Memo
from kvferry.router.admin.events import EventLog
from kvferry.router.admin.requests import FinishedRequest
from kvferry.router.admin.series import TimeSeries


def test_series_reports_rates_quantiles_and_gaps():
    series = TimeSeries(started=1000)
    for n in range(1, 101):
        outcome = "ok" if n % 10 else "internal"
        series.add(FinishedRequest("r", 1000, 0, 1, "", "", "", outcome, prompt_tokens=40, cached_tokens=10, ttft=n / 100))
    busy, idle = series.sample(0, now=1009).samples
    assert (busy.requests_per_second, busy.errors_per_second, busy.prompt_tokens_per_second, busy.hit_ratio) == (20, 2, 800, 0.25)
    assert (busy.ttft_p50_seconds, busy.ttft_p99_seconds) == pytest.approx((0.5, 0.99), rel=0.025)
    assert not idle.HasField("ttft_p50_seconds")
    assert len(series.sample(10**9, now=10**6).samples) == 60


@pytest.mark.parametrize(("after", "expected"), [(0, 501), (700, 701), (9999, 501), (None, 1501)])
async def test_watching_resumes_at_the_oldest_retained_event(after, expected):
    log = EventLog()
    for _ in range(1500):
        log.add("instance", "info", "", "")
    asyncio.get_running_loop().call_soon(log.add, "instance", "info", "", "")
    async with aclosing(log.follow(after)) as events:
        assert (await anext(events)).sequence == expected


async def test_memo_shares_bounds_and_forgets_calls():
    memo, numbers = Memo(1), iter(range(9))

    async def compute():
        return next(numbers)

    first, second, other = await asyncio.gather(*(memo.get(key, 0, compute) for key in "aab"), return_exceptions=True)
    assert (first, second, type(other)) == (0, 0, OverloadedError)
    assert [await memo.get("a", age, compute) for age in (1e9, 0)] == [0, 1]
    memo.clear()
    assert await memo.get("a", 1e9, compute) == 2
