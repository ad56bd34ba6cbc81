"""Parameter counts against those of the models that transformers builds, without memory, from the same configuration."""

import json

import pytest

from kvferry.sim.shapes.reader import CHECKED_TYPES, read_shape

pytestmark = [pytest.mark.slow, pytest.mark.extended]

LAYERS = {"num_hidden_layers": 8}
CHANGES = {
    "deepseek_v2": {"q_lora_rank": None, "first_k_dense_replace": 1, "num_experts_per_tok": 6},
    "qwen3_moe": {"decoder_sparse_step": 2, "mlp_only_layers": [3]},
    "llama4_text": {"interleave_moe_layer_step": 2},
    "granite": {"tie_word_embeddings": True},
    "granitemoeshared": {"shared_intermediate_size": 1024},
    "granitemoehybrid": {"layer_types": ["mamba", "mamba", "mamba", "attention"] * 2},
}


@pytest.mark.parametrize("model_type", CHECKED_TYPES)
def test_parameter_count_matches_transformers(model_type):
    import torch
    from transformers import AutoConfig, AutoModelForCausalLM

    architecture = "deepseek_v3" if model_type == "kimi_k2" else model_type
    config = AutoConfig.for_model(architecture, **LAYERS, **CHANGES.get(model_type, {}))
    with torch.device("meta"):
        model = AutoModelForCausalLM.from_config(config)
    shape = read_shape({**json.loads(config.to_json_string(use_diff=False)), "model_type": model_type})
    assert shape.parameters == pytest.approx(model.num_parameters(), rel=0.001)
