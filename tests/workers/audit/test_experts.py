"""Engines report whether their model has experts, and the router then allows for more noise."""

from types import SimpleNamespace

import pytest

from kvferry.router.audit.noise import ROUNDING_16_BITS, ROUNDING_FP8, choose_rounding
from kvferry.workers.audit.experts import describe_experts


@pytest.mark.parametrize(
    ("settings", "rounding"),
    [
        ({"id2label": {0: "a"}, "num_hidden_layers": 24}, ROUNDING_16_BITS),
        ({"num_local_experts": 0, "num_experts_per_tok": 2}, ROUNDING_16_BITS),
        ({"num_experts": 1, "n_routed_experts": None}, ROUNDING_16_BITS),
        ({"num_local_experts": 32}, ROUNDING_FP8),
        ({"n_routed_experts": 256}, ROUNDING_FP8),
        ({"num_experts": [64, 64]}, ROUNDING_FP8),
        ({"ffn_config": {"moe_num_experts": 16}}, ROUNDING_FP8),
    ],
)
def test_audit_of_a_mixture_of_experts_model_uses_the_fp8_rounding_tolerance(settings, rounding):
    details = describe_experts(SimpleNamespace(to_dict=lambda: settings))
    assert choose_rounding({"dtype": "bfloat16", **details}) == rounding
