"""How a comparison combines the evidence of several tensors, recomputations and witnesses."""

import numpy as np
import pytest

from kvferry.common.protocol.sketches import Outcome
from kvferry.router.audit.noise import ROUNDING_FP8
from kvferry.router.audit.rule import Comparison
from tests.fakes.noisy_kv import compute, draw_kv, shift, split

KV = draw_kv(0, (12, 4, 8))
FOREIGN = draw_kv(9, (12, 4, 8))
EXACT = split(KV)
OTHER_TENSOR = split(KV, tensor="keys")


def compare(served, references=(EXACT, EXACT), witnesses=(), num_reused=64):
    comparison = Comparison(served, ROUNDING_FP8, num_reused)
    for parts in references:
        comparison.add_reference(parts)
    for parts in witnesses:
        comparison.add_witness(parts)
    return comparison


@pytest.mark.parametrize(
    ("reference", "is_settled", "reason"),
    [(EXACT, True, ""), (OTHER_TENSOR, True, "no page in common"), (split(FOREIGN), False, "not confirmed")],
)
def test_audit_needs_a_second_recomputation_only_if_the_first_differs_from_the_served_kv(reference, is_settled, reason):
    comparison = compare(EXACT, [reference])
    assert (comparison.is_settled, comparison.is_witness_wrong) == (is_settled, False)
    assert reason in comparison.verdict.reason


@pytest.mark.parametrize("norm", [0, 1])
def test_wrong_kv_page_is_reported_as_zeroed_only_if_its_norm_is_zero(norm):
    served = KV.copy()
    served[5, 1, 2] = 0
    served[5, 1, 2, -1] = norm
    assert compare(split(served)).verdict.first.is_zero == (norm == 0)


@pytest.mark.parametrize(("num_reused", "block"), [(0, 3), (31, 3), (32, 1), (64, 1)])
def test_verdict_points_to_the_first_wrong_block_of_cached_kv_or_else_to_the_first_wrong_layer(num_reused, block):
    served = KV.copy()
    served[9, 1, 0] = 0
    served[4, 3, 0] = 0
    assert compare(split(served), num_reused=num_reused).verdict.first.block == block


@pytest.mark.parametrize(
    ("num_reused", "witnesses", "outcome"), [(1, [], Outcome.RIGHT), (0, [], Outcome.WRONG), (1, [EXACT], Outcome.WRONG)]
)
def test_audit_allows_more_numeric_error_in_cached_kv_unless_a_second_instance_also_recomputed_it(num_reused, witnesses, outcome):
    served = KV.copy()
    served[1:] = shift(KV[1:], 0.14, 1)
    comparison = compare(split(served), [EXACT], witnesses, num_reused)
    comparison.drop_witness()
    comparison.add_reference(EXACT)
    assert comparison.verdict.outcome is outcome


def test_kv_audit_reports_the_error_and_detection_limits_of_its_noisiest_tensor():
    served, *references = (split(compute(KV, seed, 2)) for seed in range(3))
    alone = compare(served, references).verdict
    both = compare(served + OTHER_TENSOR, [each + OTHER_TENSOR for each in references]).verdict
    for name in ("max_error", "min_block_fault", "min_page_fault", "min_scale_fault"):
        assert getattr(both, name) == getattr(alone, name), name


def test_one_very_noisy_tensor_makes_the_audit_inconclusive_and_blames_no_instance():
    served, witness, *references = (split(compute(KV, seed, 6)) + OTHER_TENSOR for seed in range(4))
    comparison = compare(served, references, [witness])
    assert "too much noise" in comparison.verdict.reason
    assert not comparison.is_witness_wrong


def test_cross_checking_instance_is_judged_wrong_if_one_of_its_kv_tensors_differs_from_the_reference():
    exact = EXACT + OTHER_TENSOR
    assert compare(exact, [exact] * 2, [split(FOREIGN) + OTHER_TENSOR]).is_witness_wrong


@pytest.mark.parametrize(
    ("pages", "is_wrong"),
    [
        pytest.param(np.s_[5:10:2, 1, 0], False, id="three layers"),
        pytest.param(np.s_[3:10:2, 1, 0], True, id="four layers"),
        pytest.param(np.s_[5, :, 0], True, id="one head of every block"),
    ],
)
def test_audit_tolerates_a_few_outlier_kv_pages_from_the_instance_that_gives_a_second_opinion(pages, is_wrong):
    witness = KV.copy()
    witness[..., 0][pages] += 0.35
    assert compare(EXACT, witnesses=[split(witness)]).is_witness_wrong == is_wrong


def test_audit_accepts_kv_whose_magnitude_matches_only_one_of_two_recomputations():
    assert compare(EXACT, [split(KV * 1.08), EXACT]).verdict.outcome is Outcome.RIGHT


def test_audit_distrusts_a_second_opinion_instance_whose_recomputed_kv_has_the_wrong_scale():
    assert compare(EXACT, witnesses=[EXACT, split(KV * 1.08)]).is_witness_wrong


def test_audit_does_not_blame_a_recomputing_instance_whose_kv_merely_varies_between_runs():
    witnesses = [KV.copy(), KV.copy()]
    for seed, witness in enumerate(witnesses):
        witness[4:] = shift(KV[4:], 0.9, seed)
    assert compare(EXACT, witnesses=[split(witnesses[0])]).is_witness_wrong
    assert not compare(EXACT, witnesses=map(split, witnesses)).is_witness_wrong
