"""An instance's timings and capacity, from a model's shape and the options."""

import json
import math
from dataclasses import asdict
from itertools import count

import pytest

from kvferry.errors import ConfigError
from kvferry.sim.config import PlanConfig
from kvferry.sim.estimate import estimate_prefill_engine, find_prefill_rate, find_step_time
from kvferry.sim.fitted import FITTED
from kvferry.sim.inputs import build_cluster
from tests.kvferry.sim.shapes.published import DEEPSEEK_V3, GPT_OSS_120B, LLAMA_70B, MIXTRAL, QWEN3_235B
from tests.sim.placement.deployments import DEPLOYMENTS, estimate_deployment

FP8_LLAMA = {**LLAMA_70B, "quantization_config": {"quant_method": "fp8"}}
DEEPSEEK = {"model": "deepseek-v3", "gpu": "h200", "gpus_per_instance": 8}


@pytest.fixture
def build(tmp_path):
    numbers = count()

    def run(config=None, **options):
        if config:
            options["model"] = tmp_path / f"{next(numbers)}.json"
            options["model"].write_text(json.dumps(config))
        return build_cluster(PlanConfig(**options), 1, 1, 256 << 30)

    return run


def time_products(engine):
    return engine.token_seconds * engine.dense_share


def test_config_of_llama_gives_the_instance_of_its_preset(build):
    assert asdict(build(LLAMA_70B).engine) == pytest.approx(asdict(build().engine), rel=0.001)


def test_options_override_a_config(build):
    options = {"parameters": 10**10, "layers": 10, "kv_heads": 16, "weight_bits": 16}
    assert build(FP8_LLAMA, **options) == build(**options)


def test_fp8_weights_double_the_peak_only_on_gpus_with_fp8_and_not_for_attention(build):
    for gpu, speedup in (("h100", 2), ("a100", 1)):
        full = build(LLAMA_70B, gpu=gpu).engine
        fp8 = build(FP8_LLAMA, gpu=gpu).engine
        assert time_products(full) / time_products(fp8) == pytest.approx(speedup, rel=0.001)
        assert fp8.attention_seconds == full.attention_seconds
    assert build(weight_bits=8).engine.token_seconds == build().engine.token_seconds


def test_fp8_kv_cache_halves_the_bytes_per_token(build):
    assert build(kv_cache_dtype="fp8_e4m3").engine.kv_bytes_per_token == 160 * 1024


def test_each_rank_holds_the_mla_latent_and_the_store_holds_it_once(build):
    spec = build(DEEPSEEK_V3, gpu="h200", gpus_per_instance=8)
    latent_bytes = 70_272  # As published for DeepSeek V3.
    assert spec.engine.kv_bytes_per_token == 8 * latent_bytes
    assert spec.store_tokens == (256 << 30) // latent_bytes
    assert spec.engine.attention_seconds == pytest.approx(2 * 61 * 128 * (192 + 128) / (8 * 989e12 * FITTED.compute_efficiency))


@pytest.mark.parametrize("num_gpus", [4, 8, 16])
def test_store_holds_replicated_kv_heads_once(build, num_gpus):
    spec = build(model="qwen3-235b-fp8", gpus_per_instance=num_gpus)
    head_bytes = 94 * 2 * 128 * 2
    assert spec.engine.kv_bytes_per_token == num_gpus * head_bytes
    assert spec.store_tokens == (256 << 30) // (4 * head_bytes)


def test_given_kv_size_follows_the_copies_on_a_prefill_instance():
    options = PlanConfig(**DEEPSEEK, attention_dp=8, prefill_gpus=8, kv_bytes_per_token=50_000)
    assert estimate_prefill_engine(options).kv_bytes_per_token == 8 * 50_000


@pytest.mark.parametrize("dtype", ["auto", "fp8"])
@pytest.mark.parametrize(("kinds", "num_indexers"), [(None, 61), (["full"] * 21 + ["shared"] * 40, 21)])
def test_indexer_keys_take_room_in_the_kv_cache(build, dtype, kinds, num_indexers):
    config = {**DEEPSEEK_V3, "index_topk": 2048, "index_head_dim": 128, "indexer_types": kinds}
    full = build(**DEEPSEEK, kv_cache_dtype=dtype).engine
    sparse = build(config, **DEEPSEEK, kv_cache_dtype=dtype).engine
    assert sparse.kv_bytes_per_token == full.kv_bytes_per_token + 8 * num_indexers * 132
    assert sparse.kv_tokens < full.kv_tokens
    assert sparse.context_seconds == full.context_seconds


def test_mla_decode_overlaps_compute_and_reading_if_one_gpu_has_all_heads(build):
    engine = build(DEEPSEEK_V3, gpus_per_instance=1, kv_tokens=1000).engine
    compute = 2 * 61 * 128 * (576 + 512) / (989e12 * FITTED.compute_efficiency)
    read = 70_272 / (3.35e12 * FITTED.memory_efficiency)
    assert engine.context_seconds == pytest.approx(math.hypot(compute, read))


def test_step_reads_the_experts_of_a_batch(build):
    seconds_per_parameter = 2 / (4 * 3.35e12 * FITTED.memory_efficiency)
    engine = build(MIXTRAL).engine
    growth = engine.time_step(0, 0, 24) - engine.time_step(0, 0, 1)
    assert growth == pytest.approx((46.7e9 - 12.9e9) * seconds_per_parameter, rel=0.05)


def test_small_chunk_is_computed_while_the_weights_are_read(build):
    engine = build(model="llama-3-8b", gpus_per_instance=1).engine
    assert engine.time_step(8, 0, 64) - engine.time_step(8, 0) < 0.3 * engine.time_tokens(0, 64)


def test_presets_match_the_published_configs(build):
    qwen = {**QWEN3_235B, "quantization_config": {"quant_method": "fp8"}}
    configs = {"deepseek-v3": DEEPSEEK_V3, "gpt-oss-120b": GPT_OSS_120B, "llama-3-70b-fp8": FP8_LLAMA, "qwen3-235b-fp8": qwen}
    for name, config in configs.items():
        assert build(model=name, gpu="b300") == build(config, gpu="b300")


def test_fp4_weights_are_multiplied_faster_only_on_blackwell(build):
    fp4 = {**LLAMA_70B, "quantization_config": {"quant_algo": "NVFP4"}}
    for gpu, speedup in (("b200", 4), ("h200", 1)):
        full = build(LLAMA_70B, gpu=gpu).engine
        assert time_products(full) / time_products(build(fp4, gpu=gpu).engine) == pytest.approx(speedup)


def test_attention_dp_holds_the_latent_once_and_computes_a_prompt_on_one_rank(build):
    tensor = build(**DEEPSEEK)
    data = build(**DEEPSEEK, attention_dp=8)
    assert data.engine.kv_bytes_per_token == 70_272
    assert data.store_tokens == tensor.store_tokens
    assert data.engine.time_prefill(0, 4096) > tensor.engine.time_prefill(0, 4096)
    assert find_prefill_rate(data.engine) > find_prefill_rate(tensor.engine)


@pytest.mark.parametrize("name", DEPLOYMENTS)
def test_speculation_lengthens_steps_and_speeds_up_a_lone_request(name):
    plain = estimate_deployment(name)
    drafting = estimate_deployment(name, speculative_tokens=3)
    assert 1.2 < find_step_time(plain) / find_step_time(drafting) < drafting.tokens_per_step


@pytest.mark.parametrize("options", [{}, DEEPSEEK, {**DEEPSEEK, "attention_dp": 8, "speculative_tokens": 2}])
@pytest.mark.parametrize("step_time", [0.004, 0.03])
def test_instance_reproduces_its_measurements(build, options, step_time):
    engine = build(**options, step_time=step_time, prefill_rate=9000).engine
    assert (find_step_time(engine), find_prefill_rate(engine)) == pytest.approx((step_time, 9000), rel=1e-4)


def test_prefill_instance_of_another_size_follows_the_measurements_in_proportion(build):
    half_rate = find_prefill_rate(build().engine) / 2
    prefill = estimate_prefill_engine(PlanConfig(prefill_gpus=8, prefill_rate=half_rate))
    assert find_prefill_rate(prefill) == pytest.approx(find_prefill_rate(build(gpus_per_instance=8).engine) / 2)
    with pytest.raises(ConfigError, match="on a prefill instance, the model leaves no room"):
        estimate_prefill_engine(PlanConfig(prefill_gpus=1))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({**DEEPSEEK, "attention_dp": 3}, "cannot share 8 GPUs"),
        ({"attention_dp": 2}, "needs a mixture of experts"),
        ({"speculative_tokens": 1000}, "at most 64"),
        ({"speculative_tokens": 2, "acceptance_length": 0.7}, "from 1 to 3"),
    ],
)
def test_impossible_deployments_are_explained(build, options, message):
    with pytest.raises(ConfigError, match=message):
        build(**options)


def test_unknown_quantization_needs_weight_bits(build):
    config = {**LLAMA_70B, "quantization_config": {"quant_method": "novel"}}
    with pytest.raises(ConfigError, match="Set --weight-bits"):
        build(config)
    assert build(config, weight_bits=4) == build(LLAMA_70B, weight_bits=4)
