"""A known conversation's next turn is placed without its new tokens, unless they could change the choice."""

import json

import numpy as np
import pytest

from kvferry.router.backends.proxy.prefixes.known_prompts import KnownPrompt, Prompt
from kvferry.router.backends.proxy.prefixes.next_turns import describe_turn, estimate_hits
from kvferry.router.fleet.instances import Instance
from kvferry.router.fleet.records import Record
from kvferry.types import Role


def write_chat(*sizes):
    messages = [{"role": ("user", "assistant")[index % 2], "content": "x" * size} for index, size in enumerate(sizes)]
    return json.dumps(messages, separators=(",", ":")).encode()


BASE = KnownPrompt(Prompt(b"", write_chat(400_000)), np.zeros(100_000, np.uint32), 0)
# Another router has served the turn in between.
TURN = describe_turn(BASE, write_chat(400_000, 1000, 7000, 1000, 3000), len(BASE.prompt.text) - 1, 0)


@pytest.fixture
def records():
    roles = {"p0": Role.PREFILL, "p1": Role.PREFILL, "d0": Role.DECODE, "d1": Role.DECODE}
    return {name: Record(Instance(name, role), is_ready=True) for name, role in roles.items()}


def test_sole_instance_that_served_a_conversation_is_assumed_to_cache_all_earlier_turns(records):
    hits = estimate_hits(TURN, {"p0": 0.999, "p1": 0.1, "d1": 1.0}, records, 0)
    num_cached = {name: ratio * TURN.num_tokens for name, ratio in hits.items()}
    assert num_cached == pytest.approx({"p0": 102_000, "p1": 10_000, "d1": 102_000}, abs=50)
    assert TURN.num_tokens == pytest.approx(103_000, abs=50)


@pytest.mark.parametrize("hits", [{}, {"d0": 1}, {"p0": 0.9}, {"p0": 1, "p1": 0.9}, {"p0": 1, "d0": 1, "d1": 1}])
def test_router_does_not_guess_cache_hits_unless_one_instance_clearly_caches_the_conversation(records, hits):
    assert estimate_hits(TURN, hits, records, 0) is None


def test_next_turn_does_not_simply_follow_its_conversation_to_a_busy_or_failed_instance(records):
    records["p0"].backlog.prefills.busy_until = 3
    records["p1"].is_ready = False
    assert estimate_hits(TURN, {"p0": 1}, records, 0) is None
    assert estimate_hits(TURN, {"p1": 1}, records, 0) is None
    assert estimate_hits(TURN, {"p0": 1}, records, 3)


def test_edited_or_much_longer_prompt_is_not_treated_as_the_next_turn_of_a_conversation():
    assert describe_turn(BASE, write_chat(400_000, 10, 10), 300_000, 0) is None
    assert describe_turn(BASE, write_chat(400_000, 10, 200_000), 400_000, 0) is None


@pytest.mark.parametrize(
    ("num_new_bytes", "num_confirmed", "age", "needs_rendering"),
    [(8000, 99_000, 30, False), (24_000, 99_000, 30, True), (8000, 0, 30, True), (8000, 99_000, 90, True)],
)
def test_next_chat_turn_skips_tokenization_only_if_it_adds_little_to_a_prompt_recently_seen_in_a_cache(
    num_new_bytes, num_confirmed, age, needs_rendering
):
    base = KnownPrompt(BASE.prompt, BASE.tokens, expires=600, num_confirmed=num_confirmed)
    turn = describe_turn(base, write_chat(400_000, 10, num_new_bytes), len(BASE.prompt.text) - 1, now=age)
    assert turn.needs_rendering is needs_rendering
