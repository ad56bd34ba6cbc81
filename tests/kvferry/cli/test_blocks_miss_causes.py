"""What was never stored for a request, but for others: the reason is the one thing in which they differ."""

from __future__ import annotations

from dataclasses import replace

from hypothesis import given
from hypothesis import strategies as st

from kvferry.keys import Fingerprint, Namespace
from kvferry.layout import DType, Layout
from kvferry.node import WorkerInfo
from kvferry.router.admin.control.miss_causes import Guess, Sighting, guesses, refined
from kvferry.stored import LookupPart, MissReason
from kvferry.types import Role

OURS = WorkerInfo(
    Role.PREFILL, "t", "m", "/m", 64, Layout(1, 2, 1, 8, DType.FLOAT32, block_tokens=16), Fingerprint("m", "r1", "float32")
)
A = Namespace("a")
B = Namespace("b")


def test_miss_diagnosis_tries_key_variants_that_differ_in_only_the_namespace_the_model_or_the_layout() -> None:
    newer = replace(OURS, fingerprint=replace(OURS.fingerprint, revision="r2"))
    larger = replace(OURS, layout=replace(OURS.layout, block_tokens=32))
    found = guesses(A, OURS, {A, B}, [OURS, newer, larger, newer])
    assert [(guess.reason, guess.namespace, guess.fingerprint, guess.block_tokens) for guess in found] == [
        (MissReason.NAMESPACE, B, OURS.fingerprint, 16),
        (MissReason.FINGERPRINT, A, newer.fingerprint, 16),
        (MissReason.LAYOUT, A, OURS.fingerprint, 32),
    ]
    assert "revision" in found[1].detail
    assert "r2" in found[1].detail


def test_miss_is_attributed_to_layout_only_for_the_tokens_stored_under_another_block_size() -> None:
    parts = (
        LookupPart(0, 2),
        LookupPart(2, 1, MissReason.EVICTED, "", 3.0),
        LookupPart(3, 4, MissReason.NEVER_STORED),
    )
    guess = Guess(MissReason.LAYOUT, "stored in blocks of 32 tokens", A, OURS.fingerprint, 32)
    assert refined(parts, 16, [Sighting(guess, "n1", 64), Sighting(guess, "n2", 96)]) == (
        *parts[:2],
        LookupPart(3, 3, MissReason.LAYOUT, "stored in blocks of 32 tokens, at n2"),
        LookupPart(6, 1, MissReason.NEVER_STORED),
    )


@given(st.lists(st.tuples(st.integers(1, 4), st.sampled_from([None, *MissReason])), max_size=5), st.integers(0, 300))
def test_breakdown_of_a_lookup_by_miss_cause_covers_each_block_exactly_once(
    fates: list[tuple[int, MissReason | None]], tokens: int
) -> None:
    parts = []
    first = 0
    for blocks, missed in fates:
        parts.append(LookupPart(first, blocks, missed))
        first += blocks
    guess = Guess(MissReason.NAMESPACE, "", B, OURS.fingerprint, 16)
    told = refined(parts, 16, [Sighting(guess, "n", tokens)])
    assert [part.first + place for part in told for place in range(part.blocks)] == list(range(first))
