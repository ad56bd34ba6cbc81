"""Shapes from the content of a ``config.json``."""

import pytest

from kvferry.sim.shapes.reader import read_shape
from tests.kvferry.sim.shapes import published
from tests.kvferry.sim.shapes.published import DEEPSEEK_V3, GPT_OSS_120B, LLAMA_70B, MIXTRAL


@pytest.mark.parametrize(
    ("config", "total", "active"),
    [
        (LLAMA_70B, 70.6, 70.6),
        (MIXTRAL, 46.7, 12.9),
        (published.QWEN3_235B, 235, 22),
        (DEEPSEEK_V3, 671, 37),
        (published.DEEPSEEK_V2_LITE, 15.7, 2.4 + 0.21),  # The published figure leaves out the input embeddings.
        (published.KIMI_K2, 1026, 32),
        (published.GLM_45, 355, 32 + 1.55),  # That leaves out both embeddings.
        (GPT_OSS_120B, 116.8, 5.13 + 0.58),  # That leaves out the input embeddings.
        (published.LLAMA4_MAVERICK, 400, 17),
        (published.GRANITE_3B, 3.3, 0.8 + 0.08),  # That leaves out the tied embeddings.
        (published.GEMMA3_4B, 3.88, 3.88),
    ],
    ids=lambda value: value["model_type"] if isinstance(value, dict) else "",
)
def test_parameter_counts_match_the_published_ones(config, total, active):
    shape = read_shape(config)
    assert shape.parameters / 1e9 == pytest.approx(total, rel=0.007)
    assert (shape.active_parameters or shape.parameters) / 1e9 == pytest.approx(active, rel=0.03)


def compressed(weights, activations=None, **others):
    group = {"weights": weights, "input_activations": activations}
    return {"quant_method": "compressed-tensors", "config_groups": {"group_0": group}, **others}


FLOAT8 = {"num_bits": 8, "type": "float"}
INT4 = {"num_bits": 4, "type": "int", "group_size": 32}


@pytest.mark.parametrize(
    ("quantization", "bits", "is_fp8"),
    [
        (None, 16, False),
        ({"quant_method": "fp8", "modules_to_not_convert": ["model.layers.0.self_attn.q_norm", "lm_head"]}, 8, True),
        ({"quant_method": "modelopt", "quant_algo": "FP8"}, 8, True),
        ({"quant_method": "modelopt", "quant_algo": "NVFP4"}, 4.5, False),
        ({"quant_method": "awq", "bits": 4, "group_size": 128}, 4.125, False),
        ({"quant_method": "gptq", "bits": 8, "group_size": -1}, 8, False),
        ({"quant_method": "bitsandbytes", "load_in_4bit": True, "load_in_8bit": False}, 4.5, False),
        (compressed(FLOAT8, FLOAT8, ignore=["re:vision_tower.*self_attn.*"]), 8, True),
        (compressed(FLOAT8), 8, False),
        (compressed(INT4), 4.5, False),
    ],
)
def test_quantization_applies_to_the_layers_but_not_to_the_embeddings(quantization, bits, is_fp8):
    shape = read_shape({**LLAMA_70B, "quantization_config": quantization})
    embeddings = 2 * 128256 * 8192
    assert shape.parameters * shape.weight_bits == pytest.approx(16 * embeddings + bits * (shape.parameters - embeddings))
    assert shape.is_fp8 == is_fp8


@pytest.mark.parametrize(
    ("config", "gigabytes"),
    [(GPT_OSS_120B, 65.3), ({**published.KIMI_K2, "quantization_config": compressed(INT4, ignore=["re:.*self_attn.*"])}, 594)],
)
def test_checkpoints_that_quantize_only_their_experts_have_the_published_size(config, gigabytes):
    shape = read_shape(config)
    assert shape.parameters * shape.weight_bits / 8e9 == pytest.approx(gigabytes, rel=0.005)


@pytest.mark.parametrize(
    ("changes", "kv_share", "attention_share"),
    [
        ({"sliding_window": 4096}, 0.5, 0.75),
        ({"sliding_window": 4096, "use_sliding_window": False}, 1, 1),
        ({"sliding_window": 4096, "use_sliding_window": True, "max_window_layers": 40}, 0.75, 0.875),
        ({"sliding_window": 4096, "sliding_window_pattern": 2}, 0.75, 0.875),
        ({"sliding_window": 131072}, 1, 1),
        ({"layer_types": ["linear_attention", "full_attention"] * 40}, 0.5, 0.5),
        ({"full_attention_interval": 4}, 0.25, 0.25),
    ],
)
def test_windowed_and_recurrent_layers_cost_a_share_of_full_attention(changes, kv_share, attention_share):
    shape = read_shape({**LLAMA_70B, **changes})
    assert (shape.kv_share, shape.attention_share) == (kv_share, attention_share)


def test_unchecked_model_type_is_read_with_a_note():
    assert read_shape(LLAMA_70B).notes == ()
    assert '"novel" has not been checked' in read_shape({**LLAMA_70B, "model_type": "novel"}).notes[0]


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"hidden_size": None}, "hidden_size is missing"),
        ({"hidden_size": "4,096"}, 'hidden_size must be a whole number .* got "4,096"'),
        ({"hidden_size": float("nan")}, "hidden_size must be"),
        ({"num_attention_heads": 0}, "num_attention_heads must be"),
        ({"num_hidden_layers": True}, "num_hidden_layers must be"),
        ({"num_hidden_layers": 10**6}, "from 1 to 10,000"),
        ({"num_key_value_heads": 64}, "exceeds num_attention_heads"),
        ({"num_experts_per_tok": 9}, "num_experts_per_tok must be a whole number from 1 to 8"),
        ({"num_local_experts": None}, "number of experts is missing"),
        ({"tie_word_embeddings": "no"}, "must be true or false"),
        ({"text_config": []}, "text_config must be an object"),
        ({"quantization_config": "fp8"}, "quantization_config must be an object"),
        ({"kv_lora_rank": 512}, "qk_rope_head_dim is missing"),
        ({"layer_types": ["full_attention"]}, "has 1 entries"),
        ({"layer_types": ["novel"] * 32}, '"novel" is not supported'),
        ({"layer_types": ["mamba"] * 32}, "no attention layer"),
        ({"hybrid_override_pattern": "M*M-"}, "hybrid_override_pattern are not supported"),
        ({"is_encoder_decoder": True}, "not a decoder-only"),
        ({"peft_type": "LORA", "base_model_name_or_path": "owner/base"}, 'adapter of "owner/base"'),
    ],
)
def test_error_for_an_invalid_config_names_the_key(changes, message):
    with pytest.raises(ValueError, match=message):
        read_shape({**MIXTRAL, **changes})
