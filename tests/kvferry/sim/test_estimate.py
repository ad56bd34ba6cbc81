"""An instance's timings and capacity, from a model's shape and the options."""

import json
from dataclasses import asdict
from itertools import count

import pytest

from kvferry.errors import ConfigError
from kvferry.sim.config import PlanConfig
from kvferry.sim.inputs import build_cluster
from tests.kvferry.sim.shapes.published import DEEPSEEK_V3, LLAMA_70B, MIXTRAL

FP8_LLAMA = {**LLAMA_70B, "quantization_config": {"quant_method": "fp8"}}


@pytest.fixture
def build(tmp_path):
    numbers = count()

    def run(config=None, **options):
        if config:
            options["model"] = tmp_path / f"{next(numbers)}.json"
            options["model"].write_text(json.dumps(config))
        return build_cluster(PlanConfig(**options), 1, 1, 256 << 30)

    return run


def test_config_of_llama_gives_the_instance_of_its_preset(build):
    assert asdict(build(LLAMA_70B).engine) == pytest.approx(asdict(build().engine), rel=0.001)


def test_options_override_a_config(build):
    options = {"parameters": 10**10, "layers": 10, "kv_heads": 16, "weight_bits": 16}
    assert build(FP8_LLAMA, **options) == build(**options)


def test_fp8_weights_double_the_peak_only_on_gpus_with_fp8_and_not_for_attention(build):
    for gpu, speedup in (("h100", 2), ("a100", 1)):
        full = build(LLAMA_70B, gpu=gpu).engine
        fp8 = build(FP8_LLAMA, gpu=gpu).engine
        assert full.token_seconds / fp8.token_seconds == pytest.approx(speedup, rel=0.001)
        assert fp8.attention_seconds == full.attention_seconds
    assert build(weight_bits=8).engine.token_seconds == build().engine.token_seconds


def test_fp8_kv_cache_halves_the_bytes_per_token(build):
    assert build(kv_cache_dtype="fp8_e4m3").engine.kv_bytes_per_token == 160 * 1024


def test_each_rank_holds_the_mla_latent_and_the_store_holds_it_once(build):
    spec = build(DEEPSEEK_V3, gpu="h200", gpus_per_instance=8)
    latent_bytes = 70_272  # As published for DeepSeek V3.
    assert spec.engine.kv_bytes_per_token == 8 * latent_bytes
    assert spec.store_tokens == (256 << 30) // latent_bytes
    assert spec.engine.attention_seconds == pytest.approx(2 * 61 * 128 * (192 + 128) / (8 * 989e12 * 0.5))


def test_mla_decode_is_bound_by_compute_if_one_gpu_has_all_heads(build):
    engine = build(DEEPSEEK_V3, gpus_per_instance=1, kv_tokens=1000).engine
    assert engine.context_seconds == pytest.approx(2 * 61 * 128 * (576 + 512) / (989e12 * 0.5))


def test_step_reads_the_experts_of_a_batch(build):
    seconds_per_parameter = 2 / (4 * 3.35e12 * 0.7)
    lone = build(MIXTRAL, max_num_seqs=1).engine.step_seconds
    loaded = build(MIXTRAL).engine.step_seconds
    assert lone == pytest.approx(12.9e9 * seconds_per_parameter, rel=0.01)
    assert loaded == pytest.approx(46.7e9 * seconds_per_parameter, rel=0.01)
    assert build(MIXTRAL, step_time=0.005).engine.step_seconds == pytest.approx(0.005 + loaded - lone)


def test_unknown_quantization_needs_weight_bits(build):
    config = {**LLAMA_70B, "quantization_config": {"quant_method": "novel"}}
    with pytest.raises(ConfigError, match="Set --weight-bits"):
        build(config)
    assert build(config, weight_bits=4) == build(LLAMA_70B, weight_bits=4)
