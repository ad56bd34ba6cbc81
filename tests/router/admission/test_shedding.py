"""Which requests get 429 when the router's memory is full, and how little that costs."""

import asyncio
import gc
import json
import math
import sys

import pytest
from multidict import CIMultiDict

from kvferry.router.admission.queue import Entry
from kvferry.router.api import floods
from kvferry.router.api.keys import Principal
from kvferry.router.api.tenants import Tenant
from kvferry.router.backends.vllm import endpoints
from kvferry.router.fleet.instances import VLLM
from kvferry.router.scheduling.demand import Demand
from tests.router.admission.bursts import LONG_PROMPT, connect, two_models, wait_for_arrival
from tests.router.admission.pools import NOW, Pools


def create_entry(tenant):
    return Entry(Demand("m", prompt_tokens=1000, engine=VLLM), tenant, NOW, num_bytes=1)


def submit(pools, tenant, count=1):
    """Submit requests of one byte, and return the tenants of those that are shed."""
    shed = []
    for _ in range(count):
        assert pools.controller.submit(create_entry(tenant), NOW) is None
        while rejection := pools.controller.shed(NOW):
            shed.append(rejection.entry.tenant)
    return shed


def count_lines(work):
    events = []

    def trace(_frame, event, _argument):
        events.append(event)
        return trace

    previous = sys.gettrace()
    was_collecting = gc.isenabled()
    gc.disable()  # A collection would add the lines of other tests' finalizers.
    sys.settrace(trace)
    try:
        work()
    finally:
        sys.settrace(previous)
        if was_collecting:
            gc.enable()
    return events.count("line")


def test_cost_of_a_refusal_does_not_grow_with_the_queue():
    def measure(num_waiting):
        pools = Pools()
        pools.occupy_prefills(100)
        pools.controller.max_bytes = num_waiting * 8 / 7
        assert submit(pools, "batch", num_waiting + 1) == ["batch"]
        assert pools.controller.predict_shedding(create_entry("batch"))
        return count_lines(lambda: (pools.controller.predict_shedding(create_entry("batch")), submit(pools, "batch")))

    assert measure(700) == measure(7) > 0


def test_running_requests_that_fill_the_memory_leave_others_a_short_queue():
    pools = Pools()
    pools.controller.max_bytes = 64
    assert submit(pools, "batch", 60) == []
    pools.occupy_prefills(100)
    assert submit(pools, "chat", 2) == []
    assert submit(pools, "batch", 10) == ["batch"] * 8
    assert submit(pools, "chat", 2) == ["batch"] * 2


def identify(ending=b"", headers=(), principal=None, path="/v1/completions"):
    body = b'{"model": "m", "prompt": "text"%b}' % ending
    return floods.identify(path, principal or Principal(), CIMultiDict(headers), body)


@pytest.mark.parametrize(
    "other",
    [
        *({"ending": b', "%b": "1"' % name} for name in (b"model", b"lora_path", b"kv_namespace", b"cache_salt", b"priority")),
        *({"ending": each} for each in (b', "\\u0070riority": -1', b', "priority": -1.5', b', "cache_salt": ["a"]', b", ]")),
        *({"headers": {name: "1"}} for name in ("X-Kvferry-Namespace", "X-Vllm-Priority", "X-Override-Priority")),
        {"headers": {"X-Amzn-SageMaker-Adapter-Identifier": "lora"}},
        {"ending": b', "request_id": "mine"'},
        {"principal": Principal("key", tenant="chat")},
        {"path": "/tokenize"},
    ],
    ids=str,
)
def test_request_that_may_rank_differently_is_not_taken_for_the_flood(other):
    assert identify(**other) != identify()


def test_prompts_and_sampling_options_do_not_tell_a_flood_apart():
    ending = b', "max_tokens": 3, "messages": [{"content": %b, "priority": 1}]' % json.dumps('"model": "other"').encode()
    assert identify(ending, {"x-request-id": "1"}) == identify() is not None


def test_refusal_is_forgotten_after_a_second_or_many_others():
    known = floods.Floods()
    refusal = floods.Refusal(create_entry(""), Tenant(), {}, NOW)
    for identity in range(65):
        known.add(identity, refusal)
    assert known.find(1, NOW + 0.9) is refusal
    assert known.find(1, NOW + 1) is None
    assert known.find(0, NOW) is None


async def test_flood_is_refused_without_parsing_while_others_displace_it(monkeypatch):
    monkeypatch.setattr(floods, "_REMEMBERED_SECONDS", math.inf)
    parsed = []
    read = endpoints.read
    monkeypatch.setattr(endpoints, "read", lambda raw: parsed.append(len(raw)) or read(raw))
    hold = asyncio.Event()
    async with two_models({"hold": hold}, {}, max_inflight_bytes=6 << 20) as router, connect(router) as post:
        flood = []
        for number in range(16):
            flood.append(post(prompt=f"{number}{LONG_PROMPT}", kv_namespace="batch"))
            await wait_for_arrival(router, flood)
        assert len(parsed) == 13  # Twelve fit, and the next one is the first to be refused.
        body = {"model": "m", "prompt": LONG_PROMPT, "kv_namespace": "batch"}
        refusal = await router.http.post("/v1/completions", json=body, headers={"x-request-id": "mine"})
        assert len(parsed) == 13
        assert (refusal.status_code, refusal.headers["x-request-id"]) == (429, "mine")
        assert int(refusal.headers["retry-after"]) >= 1
        assert "--max-inflight-bytes" in refusal.text
        lines = (await router.http.get("/metrics")).text.splitlines()
        [counted] = [each for each in lines if 'status="429"' in each and not each.endswith(" 0.0") and "_total" in each]
        assert 'model="m"' in counted
        assert 'tenant="none"' not in counted
        assert counted.endswith(" 5.0")
        others = []
        for fields in ({"kv_namespace": "chat"}, {"priority": -1}, {"headers": {"x-vllm-priority": "-2"}}, {"model": "other"}):
            others.append(post(**{"prompt": LONG_PROMPT, "kv_namespace": "batch"} | fields))
            await wait_for_arrival(router, flood + others)
        hold.set()
        assert await asyncio.gather(*others) == [200] * 4
        assert await asyncio.gather(*flood) == [200] * 8 + [429] * 8
        assert await post(prompt=LONG_PROMPT, kv_namespace="batch") == 200
