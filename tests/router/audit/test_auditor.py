"""Which instances the auditor consults, and what it concludes if they fail or disagree."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from kvferry.common.protocol.audits import Engine, Sketch
from kvferry.common.protocol.copies import CopyVerdict
from kvferry.common.protocol.sketches import Outcome
from kvferry.errors import DeadlineExceededError, ProtocolError
from kvferry.router.audit.auditor import Audit, Auditor, Served, estimate_handoff_seconds
from tests.fakes.noisy_kv import draw_kv, shift, split

KV = draw_kv(0, (4, 2, 4))
OTHER_KV = shift(KV, 0.1, 1)


def sketch(kv, num_loaded=0, **details):
    engine = Engine(16, 64, 256, 1000, details={"dtype": "bfloat16", "has_experts": "False", **details})
    return Sketch(engine, tokens=tuple(range(32)), num_loaded=num_loaded, source="hand-off", parts=tuple(split(kv)))


class FakeTarget:
    """An instance whose recomputations all give ``result``, or raise it."""

    def __init__(self, name, result, is_sglang=False):
        self.name = name
        self.is_sglang = is_sglang
        self.monitor = SimpleNamespace(instance=SimpleNamespace(name=name, role=SimpleNamespace(prefills=name != "decode")))
        self._result = result

    async def run(self, action, tokens, salt):
        if isinstance(self._result, Exception):
            raise self._result

    async def collect(self, id_):
        return self._result


async def check(*served, **options):
    audit = Audit("tenant", list(served), **options)
    await Auditor([], lambda: "key").check(audit)
    return audit


@pytest.mark.parametrize(
    ("is_sglang", "waits", "seconds"), [(True, (2, 2.25), 0.25), (True, (2, 1.75), 0), (True, (2,), 2), (False, (2, 0.25), 0.25)]
)
def test_time_added_by_a_handoff_excludes_the_prefill(is_sglang, waits, seconds):
    served = [Served(FakeTarget("a", None, is_sglang), replace(sketch(KV), wait_seconds=wait)) for wait in waits]
    assert estimate_handoff_seconds(served) == seconds


@pytest.mark.parametrize(("error", "outcome"), [(DeadlineExceededError("busy"), "untested"), (ProtocolError("no key"), "wrong")])
async def test_kv_mismatch_is_inconclusive_if_the_cross_check_times_out_but_stands_if_it_is_refused(error, outcome):
    decode = Served(FakeTarget("decode", sketch(KV)), sketch(OTHER_KV, 32))
    audit = await check(Served(FakeTarget("prefill", error), sketch(OTHER_KV)), decode)
    assert (audit.verdict.outcome, bool(audit.finding)) == (outcome, outcome == "wrong")


@pytest.mark.parametrize("wants_second_opinion", [False, True])
async def test_recomputation_on_a_peer_exposes_an_sglang_prefill_instance_that_computes_different_kv(wants_second_opinion):
    prefill = Served(FakeTarget("prefill", sketch(OTHER_KV), is_sglang=True), sketch(OTHER_KV))
    decode = Served(FakeTarget("decode", AssertionError(), is_sglang=True), sketch(OTHER_KV, 32))
    peer = FakeTarget("peer", sketch(KV), is_sglang=True)
    audit = await check(prefill, decode, reference=peer, wants_second_opinion=wants_second_opinion)
    assert ("prefill and peer compute different KV" in str(audit.finding)) == wants_second_opinion


@pytest.mark.parametrize(
    ("third", "blamed", "ending"),
    [
        (KV, "prefill", "third agrees with decode"),
        (OTHER_KV, "decode", "third agrees with prefill"),
        (None, "decode", "prefill and decode compute different KV"),
    ],
)
async def test_audit_blames_computation_and_not_the_handoff_if_kv_was_copied_exactly_but_recomputes_differently(
    monkeypatch, third, blamed, ending
):
    monkeypatch.setattr("kvferry.router.audit.auditor.compare_copy", lambda *_: CopyVerdict(Outcome.RIGHT, num_tokens=32))
    prefill = Served(FakeTarget("prefill", sketch(OTHER_KV)), sketch(OTHER_KV))
    decode = Served(FakeTarget("decode", sketch(KV)), sketch(OTHER_KV, 32))
    audit = await check(prefill, decode, reference=None if third is None else FakeTarget("third", sketch(third)))
    assert (audit.finding.served.target.name, audit.finding.source) == (blamed, "computation")
    assert str(audit.finding).endswith(ending)


def double_blocks(original):
    return replace(original, parts=tuple(replace(part, block_tokens=32) for part in original.parts))


@pytest.mark.parametrize(("error", "outcome"), [(0.025, "right"), (0.1, "wrong")])
async def test_audit_tolerates_noise_between_instances_with_different_block_sizes(error, outcome):
    handed_off = shift(KV, error, 1)
    handed_off[0] = KV[0]
    theirs = double_blocks(sketch(handed_off))
    decode = Served(FakeTarget("decode", sketch(KV)), sketch(handed_off, 32))
    audit = await check(Served(FakeTarget("prefill", theirs), theirs), decode)
    assert audit.verdict.outcome == outcome
    assert ("prefill could not confirm it: its pages have another size" in str(audit.finding)) == (outcome == "wrong")


async def test_audit_reports_its_check_against_a_second_instance_as_skipped_if_no_kv_pages_are_comparable():
    prefill = Served(FakeTarget("prefill", sketch(KV), is_sglang=True), sketch(KV))
    decode = Served(FakeTarget("decode", AssertionError(), is_sglang=True), sketch(KV, 32))
    peer = FakeTarget("peer", double_blocks(sketch(KV)), is_sglang=True)
    audit = await check(prefill, decode, reference=peer, wants_second_opinion=True)
    assert audit.verdict.outcome == "right"
    assert "a second instance's recomputation (the sketches have no page in common)" in audit.verdict.skipped


async def test_kv_audit_ignores_the_speculative_draft_layer_that_older_releases_report():
    served = KV.copy()
    served[-1] = OTHER_KV[0]
    audit = await check(Served(FakeTarget("decode", sketch(KV, method="eagle")), sketch(served, 32, method="eagle")))
    assert (audit.verdict.outcome, audit.verdict.num_recomputed, audit.num_computed) == ("right", 3 * 2 * 4, 32)
    assert "not compared: the bits from the hand-off" in audit.verdict.describe_coverage()
