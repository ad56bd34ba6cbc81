"""The rule that tells a fault from rounding, on generated sketches."""

from dataclasses import replace

import numpy as np
import pytest

from kvferry.common.protocol.sketches import Outcome
from kvferry.router.audit.noise import ROUNDING_16_BITS, ROUNDING_FP8, ROUNDING_FP8_KV, choose_rounding
from kvferry.router.audit.rule import Comparison
from tests.fakes.noisy_kv import FP8, compute, draw_kv, shift, split

KV = draw_kv(0, (24, 4, 8))


def judge(served, references, witnesses=(), rounding=ROUNDING_FP8):
    comparison = Comparison(served, rounding, 1 << 20)
    for add, sketches in ((comparison.add_reference, references), (comparison.add_witness, witnesses)):
        for parts in sketches:
            if not comparison.is_settled:
                add(parts)
    return comparison.verdict


def recompute(kv, seeds, level=1.0):
    return (split(compute(kv, seed, level)) for seed in seeds)


@pytest.mark.parametrize(("shape", "count"), [((24, 2, 8), 20), ((61, 2, 1), 20), ((61, 256, 1), 4), ((80, 256, 8), 1)])
@pytest.mark.parametrize("rounding", [ROUNDING_FP8, ROUNDING_16_BITS], ids=["predicted", "four times as predicted"])
def test_healthy_kv_passes_the_audit_at_any_size(shape, count, rounding):
    for seed in range(0, 5 * count, 5):
        kv = draw_kv(seed, shape)
        references = recompute(kv, (seed + 1, seed + 2))
        verdict = judge(split(compute(kv, seed)), references, recompute(kv, (seed + 3, seed + 4)), rounding)
        assert (verdict.outcome, verdict.num_recomputed) == (Outcome.RIGHT, np.prod(shape))


def test_audit_tolerates_numerical_noise_between_instances_that_are_each_deterministic():
    kv = draw_kv(0, (24, 16, 1))
    served, reference, witness = (compute(kv, seed, 0.4) for seed in range(3))
    references = [split(reference)] * 2
    assert judge(split(served), references, rounding=ROUNDING_16_BITS).outcome is Outcome.WRONG
    replicated = split(witness.repeat(4, axis=2), 4)
    assert judge(split(served), references, [replicated], ROUNDING_16_BITS).outcome is Outcome.RIGHT


@pytest.mark.parametrize("is_repeated", [False, True], ids=["once", "also by the witness"])
@pytest.mark.parametrize(
    ("pages", "damage", "place"),
    [
        pytest.param(np.s_[17, :, 5], draw_kv(9, KV.shape[:3]), (17, 0, 1), id="foreign head"),
        pytest.param(np.s_[12:, 2], draw_kv(9, KV.shape[:3]), (12, 2, 0), id="foreign block in the second stage"),
        pytest.param(np.s_[23, 3, 6], KV * 0, (23, 3, 1), id="zeros"),
        pytest.param(np.s_[9, 1, 0], KV * np.nan, (9, 1, 0), id="NaN"),
        pytest.param(np.s_[1:, 2], shift(KV, 0.3, 9), (1, 2, 0), id="stale block"),
        pytest.param(np.s_[:, :, 4:], KV * 1.08, (0, 0, 1), id="scale on one rank"),
        pytest.param(np.s_[:], shift(KV, 0.08, 9), (0, 0, 0), id="other weights"),
    ],
)
def test_audit_locates_the_layer_block_and_rank_of_wrong_kv_despite_fp8_noise(pages, damage, place, is_repeated):
    served = compute(KV, 0)
    served[pages] = damage[pages]
    witnesses = [split(served)] * 2 if is_repeated else recompute(KV, (3, 4))
    page = judge(split(served, 2), recompute(KV, (1, 2)), witnesses).first
    assert (page.part.layer, page.block, page.part.rank) == (f"layer {place[0]}", *place[1:])


@pytest.mark.parametrize("shape", [(24, 1, 8), (24, 2, 8), (24, 3, 8), (61, 64, 1)])
@pytest.mark.parametrize(("rounding", "level"), [(ROUNDING_FP8, 1.0), (ROUNDING_16_BITS, 0.2)])
def test_audit_tolerates_one_token_whose_kv_diverges_because_rounding_made_it_an_attention_sink(shape, rounding, level):
    kv = draw_kv(0, shape)
    served = compute(kv, 0, level)
    served[6:, :1, :, :-1] = shift(served[6:, :1], 0.38, 9)[..., :-1]
    served[6:, 0, :, -1] *= 0.96
    assert judge(split(served), recompute(kv, (1, 2), level), rounding=rounding).outcome is Outcome.RIGHT


@pytest.mark.parametrize(
    ("details", "outcome"),
    [({"has_experts": "True"}, Outcome.RIGHT), ({}, Outcome.RIGHT), ({"has_experts": "False"}, Outcome.WRONG)],
)
def test_audit_tolerates_a_kv_difference_that_moe_expert_routing_can_explain(details, outcome):
    """Between TP1 and TP4, such a token moved a block of Granite 1B-A400M in bfloat16 by 7% from layer 1 on."""
    served = KV.copy()
    served[1:, :1] = shift(KV, 0.07, 9)[1:, :1]
    rounding = choose_rounding({"dtype": "bfloat16", **details})
    assert judge(split(served), [split(KV)] * 2, [split(served)] * 2, rounding).outcome is outcome


@pytest.mark.parametrize(("layer", "outcome"), [(9, Outcome.RIGHT), (10, Outcome.RIGHT), (15, Outcome.WRONG)])
def test_audit_tolerates_an_outlier_kv_page_near_a_numerically_unstable_layer(layer, outcome):
    """A healthy page of Pythia-160M in bfloat16 was off by 76% in layer 9, while recomputations differed by 32% in layer 10."""
    second = KV.copy()
    second[10, 2, 5, 0] += 0.32
    served = KV.copy()
    served[layer, 1, 1, 0] += 0.76
    assert judge(split(served), [split(KV), split(second)], rounding=ROUNDING_16_BITS).outcome is outcome


def test_audit_detects_a_recurrent_state_that_is_off_by_one_token():
    states = draw_kv(0, (48, 1, 1))
    references = [split(compute(states, seed), tensor="state 1") for seed in (1, 2)]
    served = compute(states, 0)
    assert judge(split(served, tensor="state 1"), references).outcome is Outcome.RIGHT
    assert judge(split(shift(served, 0.15, 9), tensor="state 1"), references).outcome is Outcome.WRONG


@pytest.mark.parametrize(("factor", "outcome"), [(0.5, Outcome.RIGHT), (1.3, Outcome.WRONG)])
def test_audit_verdict_states_the_smallest_fault_that_it_could_detect(factor, outcome):
    references = [split(KV)] * 2
    limits = judge(split(KV), references)
    block, page, scaled = (KV.copy() for _ in range(3))
    block[:, 1, :, 0] += factor * limits.min_block_fault
    page[20, 1, 3, 0] += factor * limits.min_page_fault
    scaled *= 1 + factor * limits.min_scale_fault
    assert [judge(split(each), references).outcome for each in (block, page, scaled)] == [outcome] * 3


def test_one_faulty_recomputation_does_not_get_correct_kv_judged_wrong():
    faulty = KV.copy()
    faulty[10, 1] = 0
    assert judge(split(KV), [split(faulty)]).outcome is Outcome.UNTESTED
    assert judge(split(KV), [split(faulty), split(KV)]).outcome is Outcome.RIGHT


def test_audit_verdict_is_inconclusive_if_an_engines_recomputations_disagree():
    assert "too much noise" in judge(split(compute(KV, 0, 6)), recompute(KV, (1, 2), 6)).reason
    assert "NaNs" in judge(split(KV * np.nan), [split(KV * np.nan)]).reason


def test_audit_detects_wrong_kv_even_if_a_second_instance_recomputes_the_same_wrong_values():
    served, other = (compute(KV, seed) for seed in (0, 3))
    served[:, 2:] = draw_kv(8, KV.shape[:3])[:, 2:]
    other[:, 1:] = draw_kv(9, KV.shape[:3])[:, 1:]
    verdict = judge(split(served), recompute(KV, (1, 2)), [split(served), split(other)])
    assert (verdict.outcome, verdict.first and verdict.first.block) == (Outcome.WRONG, 2)


def test_audit_counts_only_pages_present_in_both_the_served_and_the_recomputed_kv():
    sampled = [replace(part, blocks=part.blocks[1::2], values=part.values[1::2]) for part in split(KV)]
    verdict = judge(split(KV), [sampled + split(KV, tensor="state 0")])
    assert (verdict.num_recomputed, verdict.max_error, verdict.skipped) == (24 * 2 * 8, 0, ("state 0 of some layers",))
    assert judge(split(KV), [split(KV, tensor="keys")]).outcome is Outcome.UNTESTED


def test_kv_audit_tolerance_for_rounding_errors_depends_on_the_model_and_cache_dtypes():
    dense = {"has_experts": "False"}
    assert choose_rounding(dense | {"dtype": "torch.bfloat16", "cache_dtype": "auto"}) == ROUNDING_16_BITS
    assert choose_rounding(dense | {"dtype": "bfloat16", "kv_cache_dtype": "fp8_e4m3"}) == ROUNDING_FP8_KV
    assert choose_rounding(dense | FP8) == choose_rounding(dense | {"dtype": "auto"}) == ROUNDING_FP8
