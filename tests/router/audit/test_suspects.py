"""Which findings withdraw an instance, for generated traffic whose conversations and shared prefixes the test knows."""

from random import Random

import numpy as np
import pytest

from kvferry.common.protocol.sketches import Part, WrongPage
from kvferry.router.audit.suspects import Evidence, Member, find_objection, hash_opening
from kvferry.types import Role

BLOCK_TOKENS = 16
PAIR = [Member("p", Role.PREFILL), Member("d", Role.DECODE)]


def accuse(member, tokens, wrong_token=0, *, tensor="keys", stamp=1):
    part = Part("layer 0", tensor, 0, 0, BLOCK_TOKENS, (), np.zeros((0, 0, 0), np.float32))
    page = WrongPage(part, wrong_token // BLOCK_TOKENS, 0, 0.5, is_zero=False)
    return Evidence(member.label, "m", member.role, hash_opening(tokens, page, b"key"), stamp)


def draw_tokens(rng, min_tokens, max_tokens):
    return [rng.randrange(50_000) for _ in range(rng.randint(min_tokens, max_tokens))]


def draw_conversation(rng, member, system):
    """Return findings for some turns and retries, each of which replaces the end of the previous prompt."""
    prompt = system + draw_tokens(rng, 600, 1000)
    tensor = rng.choice(("keys", "state"))
    findings = []
    for _ in range(rng.randint(1, 5)):
        # A page right after the system prompt could be taken for a part of it, which errs on the safe side.
        findings.append(accuse(member, prompt, rng.randrange(len(system) * 9 // 8 + 32, len(prompt)), tensor=tensor))
        if rng.random() < 0.7:
            prompt = prompt[: -rng.randint(1, 24)] + draw_tokens(rng, 30, 500)
    return findings


def test_an_instance_is_withdrawn_exactly_when_three_conversations_were_wrong(run_seed):
    rng = Random(run_seed)
    for _ in range(60):
        system = draw_tokens(rng, 0, 1000)
        num_conversations = rng.randint(1, 4)
        evidence = []
        for _ in range(num_conversations):
            evidence += draw_conversation(rng, PAIR[0], system)
        rng.shuffle(evidence)
        assert (find_objection(PAIR[0], PAIR, evidence) == "") == (num_conversations >= 3)


def test_wrong_pages_in_a_shared_prefix_count_once(run_seed):
    rng = Random(run_seed)
    system = draw_tokens(rng, 1024, 1024)
    evidence = [accuse(PAIR[0], system + draw_tokens(rng, 1, 3000), rng.randrange(len(system))) for _ in range(30)]
    assert "1 independent prompt" in find_objection(PAIR[0], PAIR, evidence)


def make_fleet(num_prefill, num_decode):
    prefills = [Member(f"p{number}", Role.PREFILL) for number in range(num_prefill)]
    return prefills + [Member(f"d{number}", Role.DECODE) for number in range(num_decode)]


@pytest.mark.parametrize(
    ("num_prefill", "num_decode", "num_blamed", "is_withdrawn"),
    [(2, 2, 1, True), (2, 2, 2, False), (1, 1, 2, False), (2, 98, 2, False), (30, 70, 3, True), (30, 70, 4, False)],
)
def test_findings_on_many_instances_blame_the_threshold(num_prefill, num_decode, num_blamed, is_withdrawn):
    fleet = make_fleet(num_prefill, num_decode)
    evidence = [accuse(fleet[0], [token] * 40) for token in range(3)]
    evidence += [accuse(each, [7] * 40) for each in fleet[1:num_blamed]]
    objection = find_objection(fleet[0], fleet, evidence)
    assert ("threshold" in objection, bool(objection)) == (not is_withdrawn, not is_withdrawn)


def test_a_withdrawn_instance_stays_a_suspect_after_its_evidence_has_expired():
    fleet = [*make_fleet(3, 3), Member("out", Role.PREFILL, is_withdrawn_by_audit=True)]
    assert "2 of 7" in find_objection(fleet[0], fleet, [accuse(fleet[0], [token] * 40) for token in range(3)])


def test_the_last_instance_that_serves_a_model_stays():
    last = Member("d", Role.DECODE, is_essential=True)
    assert "cannot be served" in find_objection(last, [PAIR[0], last], [accuse(last, [token] * 40) for token in range(3)])
