"""What caches have saved and misses have cost."""

import random
from types import SimpleNamespace as Fake

import pytest

from kvferry.common.metrics import Metrics
from kvferry.router.admin import service
from kvferry.router.admin.control.fleet import Member
from kvferry.router.admin.savings import Savings
from kvferry.router.backends.proxy import miss_tracking
from kvferry.router.backends.vllm.monitor import Monitor
from kvferry.router.fleet.engine_cache import EngineCache, PromptTotals
from kvferry.router.misses.causes import Cause, Miss
from kvferry.router.request.timeline import Span, Timeline
from kvferry.router.request.ttft import measure_prefill
from tests.fakes.cluster import eventually
from tests.fakes.sglang import serve_pair
from tests.fakes.vllm import vllm_cluster
from tests.fakes.vllm_events import PROMPT


def test_savings_count_each_hit_once_even_if_the_prefill_estimate_changes(run_seed):
    """SGLang does not say which tier served a hit, so the router estimates that from the store's counters."""
    rng = random.Random(run_seed)
    savings = Savings(Metrics())
    num_hit = 0
    status = Fake(info=Fake(address="a"), disk=Fake(restored=0), reads=[], objects=None, reuse=None, namespaces=[])
    status.predicted_hit_ratios = []
    member = Fake(is_follower=False, is_reference=False, error="", model="m", worker=None, engines=[0], block_tokens=16)
    member.stores = {0: [Fake(status=status)]}
    for step in range(1, 100):
        num_hit += rng.choice((0, 1600))
        status.disk.restored += rng.choice((0, 70))
        member.cache = Fake(totals=PromptTotals("engine", 2000 * step, {}, 0.001, num_stored_tokens=num_hit))
        savings.update([member])
        assert sum(each.num_tokens for each in savings.describe([], is_admin=True).saved) == num_hit


async def call(router, method):
    return (await router.http.post(f"/admin/api/{method}", json={})).json()


async def sum_lost_seconds(router):
    return sum(each["seconds"] for each in (await call(router, "GetSavings"))["requestMisses"])


def set_average(monkeypatch, token_seconds):
    def read_totals(monitor, _):
        monitor.cache.totals = PromptTotals(monitor.client.name, 1, {}, token_seconds)

    monkeypatch.setattr(Monitor, "_read_totals", read_totals)


def report(savings, num_tokens, saved):
    cache = EngineCache()
    cache.models = ("m",)
    cache.totals = PromptTotals("engine", num_tokens, saved, 0.5)
    savings.update([Member("p", [], cache)])


@pytest.mark.parametrize("is_stream", [True, False])
@pytest.mark.parametrize("average", [1e-12, 1000])
async def test_miss_costs_the_measured_prefill_whatever_the_engines_average(is_stream, average, monkeypatch):
    set_average(monkeypatch, average)
    async with vllm_cluster([{}], [{"token_seconds": 0.01}]) as router:
        body = {"model": "m", "prompt": PROMPT, "stream": is_stream}
        (await router.http.post("/v1/completions", json=body)).raise_for_status()
        await eventually(lambda: sum_lost_seconds(router), "the miss is counted")
        [request] = (await call(router, "ListRequests"))["requests"]
        [prefill] = [each for each in request["stages"] if each["name"] == "prefill"]
        assert await sum_lost_seconds(router) == pytest.approx(prefill["endSeconds"] - prefill["startSeconds"], abs=1e-5)


@pytest.mark.parametrize(("average", "expected"), [(0.25, 0.25), (1000, 2)])
async def test_miss_of_a_mostly_cached_prompt_costs_at_most_the_engines_average(average, expected, monkeypatch):
    set_average(monkeypatch, average)
    monkeypatch.setattr(miss_tracking, "measure_prefill", lambda *_: 20.0)
    monkeypatch.setattr(miss_tracking.usage, "count", lambda _: Fake(prompt=100, cached=90))
    async with vllm_cluster([{}], [{}]) as router:
        await router.ask(prompt=PROMPT)
        await eventually(lambda: sum_lost_seconds(router), "the miss is counted")
        assert await sum_lost_seconds(router) == pytest.approx(10 * expected)


async def test_miss_without_a_measured_prefill_costs_at_most_the_whole_request(monkeypatch):
    set_average(monkeypatch, 1000)
    monkeypatch.setattr(miss_tracking, "measure_prefill", lambda *_: None)
    async with vllm_cluster([{}], [{}]) as router:
        await router.ask(prompt=PROMPT)
        await eventually(lambda: sum_lost_seconds(router), "the miss is counted")
        [request] = (await call(router, "ListRequests"))["requests"]
        assert await sum_lost_seconds(router) <= request["durationSeconds"]


def test_prefill_is_not_measured_without_a_first_token_or_a_hand_off():
    timeline = Timeline([Span("lookup", 0, 1), Span("decode", 1, 9)])
    pair = Fake(decode=Fake(kv_format=Fake(engine="vllm")))
    assert measure_prefill(timeline, 3, pair, None) == 2
    assert measure_prefill(timeline, None, pair, None) is None


def test_only_misses_without_a_measured_time_are_estimated():
    savings = Savings(Metrics())
    savings.add_miss("m", Miss(Cause.NEW_CONTENT, 100), 0.065)
    savings.add_miss("m", Miss(Cause.NEW_CONTENT, 4))
    report(savings, 104, {})
    savings.add_miss("m", Miss(Cause.NEW_CONTENT, 10), 0.01)
    [miss] = savings.describe([], is_admin=True).request_misses
    assert (miss.num_tokens, miss.seconds) == (114, pytest.approx(2.075))
    assert savings.count_misses() == {"m": {"new_content": 114}}


def test_recent_hits_leave_out_what_is_older_than_ten_marks():
    savings = Savings(Metrics())
    report(savings, 1000, {"disk": 900})
    assert savings.describe_recent(0).num_prompt_tokens == 0
    for minute in range(1, 21):
        report(savings, 1000 + 100 * minute, {"disk": 900, "engine": 10 * minute})
        savings.mark(60 * minute)
    recent = savings.describe_recent(1230)
    assert (recent.seconds, recent.num_prompt_tokens) == (570, 900)
    assert (recent.saved_tokens["engine"], recent.saved_tokens["disk"]) == (90, 0)


async def test_router_follows_recent_hits_without_being_scraped(monkeypatch):
    marked = []

    def mark_once(savings, now, mark=Savings.mark):
        if not marked and savings.describe([], is_admin=True).num_prompt_tokens:
            marked.append(now)
            mark(savings, now)

    monkeypatch.setattr(service, "_SAVINGS_SECONDS", 0.05)
    monkeypatch.setattr(Savings, "mark", mark_once)
    async with serve_pair() as (router, prefill, _):
        prefill.totals = {"num_tokens": 1000, "num_cached": 900}
        await eventually(lambda: marked, "the router has read the totals by itself", 60)
        prefill.totals = {"num_tokens": 1100, "num_cached": 920}

        async def has_grown():
            return (await call(router, "GetSavings"))["recent"]["numPromptTokens"] == "100"

        await eventually(has_grown, "the growth is recent", 60)
        assert (await call(router, "GetSavings"))["recent"]["savedTokens"]["engine"] == "20"
