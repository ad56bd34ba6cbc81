"""Which requests the continuous audit samples, and how many tokens it may compute for them."""

import asyncio
import logging
from collections import Counter
from types import SimpleNamespace

import pytest

from kvferry.common.protocol.features import OptionalFeature
from kvferry.common.protocol.sketches import Outcome, Verdict
from kvferry.config import RouterConfig
from kvferry.errors import ProtocolError
from kvferry.router.audit import sampling
from kvferry.router.audit.sampling import OVERHEAD_TOKENS, Budget, ContinuousAudit

RATE = 0.5
AUDIT_TOKENS = 500 - OVERHEAD_TOKENS  # Requests repay one audit by computing 1,000 tokens.


class Metric:
    def __init__(self, counts, name):
        self.counts = counts
        self.name = name

    def labels(self, label):
        return Metric(self.counts, label)

    def inc(self, amount=1):
        self.counts[self.name] += amount


class Rig:
    """A sampler, with this object as its auditor and as its source of random numbers."""

    def __init__(self, rate=RATE):
        self.records = {}
        self.draw = 0.0
        self.verdict = Verdict(Outcome.RIGHT)
        self.error = None
        self.waiting = []
        self.collected = []
        self.findings = []
        self.counts = Counter()
        metrics = SimpleNamespace(counter=lambda name: Metric(self.counts, name))
        self.sampler = ContinuousAudit(
            rate, self, self.act, metrics=metrics, registry=self, gate=SimpleNamespace(controller=self)
        )

    def random(self):
        return self.draw

    def create_mark(self, action):
        return "mark"

    async def collect(self, request, mark):
        self.collected.append(request)
        if self.error:
            raise self.error
        return ["sketch"]

    async def check(self, audit):
        audit.num_computed = AUDIT_TOKENS
        audit.verdict = self.verdict
        audit.finding = "finding" if self.verdict.outcome is Outcome.WRONG else None

    async def act(self, audit, request):
        self.findings.append((audit.tenant, request))

    def start(self, path="/v1/completions", size=0, prompt_tokens=0, cached_tokens=None, pair="pair", refusal=None):
        call = SimpleNamespace(path=path, size=size, audit=None)
        stats = SimpleNamespace(prompt_tokens=prompt_tokens, cached_tokens=cached_tokens)
        run = SimpleNamespace(position=SimpleNamespace(pair=pair), stats=stats)
        request = SimpleNamespace(call=call, run=run, refusal=refusal)
        self.sampler.start(request)
        return request

    async def finish(self, request):
        self.sampler.finish(request, "acme")
        await asyncio.sleep(0)


@pytest.fixture
async def rig(monkeypatch):
    rig = Rig()
    monkeypatch.setattr(sampling, "random", rig)
    task = asyncio.create_task(rig.sampler.run())
    yield rig
    task.cancel()
    await asyncio.wait([task])


def test_audit_token_budget_is_unlimited_at_a_sampling_rate_of_one():
    budget = Budget(1.0)
    budget.spend(10**9)
    assert budget.is_available


def test_unused_audit_token_budget_accumulates_only_up_to_a_cap():
    budget = Budget(RATE)
    budget.earn(10**9)
    budget.spend(100_000)
    assert budget.is_available
    budget.spend(100_000)
    assert not budget.is_available


async def test_audit_samples_generation_requests_at_the_configured_rate_and_skips_tokenize_requests(rig):
    assert not rig.start(path="/tokenize").call.audit
    rig.draw = RATE - 0.01
    assert rig.start().call.audit
    rig.draw = RATE
    assert not rig.start().call.audit


@pytest.mark.parametrize("error", [None, ProtocolError("no sketch"), RuntimeError("a bug")])
async def test_at_most_eight_requests_await_their_audit_however_audits_end(rig, error, caplog):
    rig.error = error
    requests = [rig.start(prompt_tokens=10_000) for _ in range(9)]
    assert [bool(each.call.audit) for each in requests] == [True] * 8 + [False]
    for request in requests[-3:]:
        await rig.finish(request)
    assert [bool(rig.start().call.audit) for _ in range(3)] == [True, True, False]
    num_logged = 1 if isinstance(error, RuntimeError) else 2  # A recurring bug is logged once.
    assert len(caplog.records) == (num_logged if error else 0)
    assert rig.counts["right"] == (0 if error else 2)


@pytest.mark.parametrize(
    ("fields", "num_computed"),
    [
        ({"prompt_tokens": 600, "size": 40}, 600),
        ({"prompt_tokens": 600, "cached_tokens": 500}, 100),
        ({"size": 2400}, 600),
        ({"size": 400, "cached_tokens": 500}, 0),
        ({"prompt_tokens": 600, "path": "/tokenize"}, 0),
        ({"prompt_tokens": 600, "pair": None}, 0),
        ({"prompt_tokens": 600, "refusal": "too long"}, 0),
    ],
    ids=str,
)
async def test_sampling_pauses_after_an_audit_until_served_traffic_refills_the_token_budget(rig, fields, num_computed):
    await rig.finish(rig.start())
    await rig.finish(rig.start(**fields))
    await rig.finish(rig.start(prompt_tokens=999 - num_computed))
    assert not rig.start().call.audit
    await rig.finish(rig.start(prompt_tokens=1))
    assert rig.start().call.audit
    assert rig.counts == {"right": 1, "audit_tokens": AUDIT_TOKENS}


async def test_audits_are_skipped_while_requests_queue_but_pending_kv_samples_are_still_fetched(rig):
    request = rig.start()
    rig.waiting.append("another request")
    assert not rig.start().call.audit
    await rig.finish(request)
    assert rig.collected == [request]
    assert rig.counts == {"untested": 1, "audit_tokens": 0}


@pytest.mark.parametrize("outcome", Outcome)
async def test_audit_reports_a_request_only_if_its_kv_is_wrong_and_logs_a_reason_only_if_inconclusive(rig, outcome, caplog):
    caplog.set_level(logging.INFO)
    rig.verdict = Verdict(outcome, reason="the reason")
    request = rig.start()
    await rig.finish(request)
    assert rig.findings == ([("acme", request)] if outcome is Outcome.WRONG else [])
    assert ("the reason" in caplog.text) == (outcome is Outcome.UNTESTED)
    assert rig.counts[outcome.value] == 1


def test_default_rate_applies_only_with_an_audit_key():
    keyed = {"KVFERRY_AUDIT_KEY": "secret"}
    assert [sampling.choose_rate(RouterConfig().audit_rate, environ) for environ in ({}, keyed)] == [0, 0.005]
    assert sampling.choose_rate(0.0, keyed) == 0
    assert sampling.choose_rate(0.005, {}) == 0.005


async def test_default_audit_waits_for_traffic_and_for_instances_that_can_be_audited(monkeypatch):
    rig = Rig(RouterConfig().audit_rate)
    monkeypatch.setattr(sampling, "random", rig)
    first = rig.start(prompt_tokens=210_000)
    assert not first.call.audit
    await rig.finish(first)
    assert rig.start().call.audit
    rig.records["p"] = SimpleNamespace(features_off=[SimpleNamespace(feature=OptionalFeature.AUDITS)])
    assert not rig.start().call.audit
