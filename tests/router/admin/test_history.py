"""The router's time series, savings, request log, event log and cache of admin replies."""

import asyncio
from contextlib import aclosing

import pytest
from prometheus_client import generate_latest

from kvferry.common.metrics import Metrics
from kvferry.errors import InvalidRequestError, OverloadedError
from kvferry.proto import admin_pb2 as pb
from kvferry.router.admin.control.fleet import Member
from kvferry.router.admin.control.memo import Memo
from kvferry.router.admin.events import EventLog
from kvferry.router.admin.requests import FinishedRequest, RequestLog
from kvferry.router.admin.savings import Savings
from kvferry.router.admin.series import TimeSeries
from kvferry.router.fleet.engine_cache import EngineCache, PromptTotals
from kvferry.router.fleet.instances import Instance, Pair
from kvferry.router.misses.causes import Cause, Miss
from kvferry.router.request.timeline import Span, Timeline
from kvferry.types import Role


def test_time_series_reports_request_rates_and_ttft_quantiles_and_omits_quantiles_while_idle():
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
async def test_event_stream_resumes_at_the_oldest_retained_event(after, expected):
    log = EventLog()
    for _ in range(1500):
        log.add("instance", "info", "", "")
    asyncio.get_running_loop().call_soon(log.add, "instance", "info", "", "")
    async with aclosing(log.follow(after)) as events:
        assert (await anext(events)).sequence == expected


async def test_admin_reply_cache_merges_identical_calls_limits_concurrent_ones_and_expires_results():
    memo = Memo(1)
    numbers = iter(range(9))

    async def compute():
        return next(numbers)

    first, second, other = await asyncio.gather(*(memo.get(key, 0, compute) for key in "aab"), return_exceptions=True)
    assert (first, second, type(other)) == (0, 0, OverloadedError)
    assert [await memo.get("a", age, compute) for age in (1e9, 0)] == [0, 1]
    memo.clear()
    assert await memo.get("a", 1e9, compute) == 2


def test_cache_savings_survive_engine_restarts_and_are_converted_to_seconds_once_prefill_is_timed():
    savings = Savings(metrics := Metrics())
    cache = EngineCache()
    cache.models, members = ("m",), [Member("p", [], cache)]

    def report(num_tokens, num_saved, token_seconds):
        cache.totals = PromptTotals("http://p", num_tokens, {"disk": num_saved}, token_seconds)
        savings.update(members)
        response = savings.describe(members, is_admin=True)
        [disk] = [each for each in response.saved if each.name == "disk"]
        return response.num_prompt_tokens, disk.num_tokens, disk.seconds if disk.HasField("seconds") else None

    assert report(100, 40, 0) == (100, 40, None)
    assert report(200, 60, 0.5) == report(200, 60, 0.25) == (200, 60, 30)
    assert report(50, 8, 0) == (250, 68, 32)

    for cause in (Cause.OTHER_TENANT, Cause.NEW_CONTENT):
        savings.add_miss("m", Miss(cause, 4))
    savings.update([])
    assert len(savings.describe([], is_admin=True).request_misses) == 2
    [public] = savings.describe([], is_admin=False).request_misses
    assert (public.name, public.num_tokens, public.seconds) == ("new_content", 8, 2)
    assert b"other_tenant" not in generate_latest(metrics.registry)


@pytest.mark.parametrize(
    ("prefill", "spans", "expected"),
    [
        ("p", [("prefill", 0, 3.8), ("decode", 0.1, 7)], [("prefill", 0, 3.8), ("decode", 3.8, 7)]),
        ("p", [("prefill", 0, 7), ("decode", 0.1, 7)], [("prefill", 0, 7), ("decode", 4, 7)]),  # Decode has not waited for it.
        ("d", [("decode", 0, 7)], [("prefill", 0, 4), ("decode", 4, 7)]),
    ],
)
def test_request_history_shows_decode_as_starting_at_the_end_of_prefill_or_the_first_token(prefill, spans, expected):
    log = RequestLog()
    pair = Pair(*(Instance(name, Role.BOTH) for name in (prefill, "d")))
    log.add(
        FinishedRequest("r", 0, 0, 7, "", "", "", "ok", pair=pair, timeline=Timeline([Span(*each) for each in spans]), ttft=4)
    )
    for _ in range(2):
        assert [(each.name, each.start_seconds, each.end_seconds) for each in log.find("r").stages] == expected


def test_requests_sort_by_latency():
    log = RequestLog()
    for name, seconds, ttft in (("slow", 9, 1), ("late", 5, 4), ("new", 1, None)):
        log.add(FinishedRequest(name, 0, 0, seconds, "", "", "", "ok", ttft=ttft))
    for order, first in (("", "new"), ("duration", "slow"), ("ttft", "late")):
        assert log.list_requests(pb.ListRequestsRequest(order_by=order, page_size=1)).requests[0].id == first
    with pytest.raises(InvalidRequestError):
        log.list_requests(pb.ListRequestsRequest(order_by="size"))
