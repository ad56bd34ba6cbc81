"""Estimates an instance's timings and KV capacity from operation and byte counts, except where the options give measurements."""

from __future__ import annotations

import math
from dataclasses import replace

from kvferry.errors import ConfigError
from kvferry.sim.config import SimOptions
from kvferry.sim.model.spec import EngineSpec
from kvferry.sim.presets import GPUS, Gpu
from kvferry.sim.shapes.loading import load_shape
from kvferry.sim.shapes.shape import Shape

USABLE_MEMORY = 0.9
RATE_TOKENS = 4096
"""The prompt length that --prefill-rate refers to."""

_EXPERT_BATCH = 64
_SHAPE_OPTIONS = ("parameters", "active_parameters", "weight_bits", "layers", "heads", "kv_heads", "head_dim")


def resolve_shape(options: SimOptions) -> Shape:
    """Return the shape of ``--model``, with the values that other options override. Raises ConfigError."""
    shape = load_shape(options.model)
    if options.parameters and shape.active_parameters:
        shape = replace(shape, active_parameters=round(shape.active_parameters * options.parameters / shape.parameters))
    if options.weight_bits and options.weight_bits > 8:
        shape = replace(shape, is_fp8=False)
    return replace(shape, **{name: value for name in _SHAPE_OPTIONS if (value := getattr(options, name))})


def resolve_gpu(options: SimOptions) -> Gpu:
    """Return the preset of ``--gpu``, with the values that other options override."""
    gpu = GPUS[options.gpu]
    return Gpu(
        tflops=options.gpu_tflops or gpu.tflops,
        memory=options.gpu_memory or gpu.memory,
        bandwidth=options.gpu_bandwidth or gpu.bandwidth,
        fp8_tflops=options.gpu_tflops or gpu.fp8_tflops,
    )


def find_weight_tflops(shape: Shape, gpu: Gpu) -> float:
    """Return the peak TFLOP/s of products with the weights. Attention always runs at the 16-bit peak."""
    return gpu.fp8_tflops if shape.is_fp8 and gpu.fp8_tflops else gpu.tflops


def find_expert_batch(options: SimOptions) -> int:
    """Return the number of tokens whose experts each step reads.

    A step's fixed time cannot depend on its batch, so it is that of a loaded instance, which decides the capacity.
    """
    return min(_EXPERT_BATCH, options.max_num_seqs, options.max_num_batched_tokens)


def estimate_engine(options: SimOptions) -> EngineSpec:
    """Describe one instance. Raises ConfigError if the model is unreadable or does not fit."""
    shape = resolve_shape(options)
    gpu = resolve_gpu(options)
    if shape.weight_bits is None:
        raise ConfigError(f"the quantization_config of {options.model} has an unknown format", hint="Set --weight-bits.")
    num_gpus = options.gpus_per_instance
    weight_flops = num_gpus * find_weight_tflops(shape, gpu) * 1e12 * options.compute_efficiency
    attention_flops = num_gpus * gpu.tflops * 1e12 * options.compute_efficiency
    bandwidth = num_gpus * gpu.bandwidth * options.memory_efficiency
    memory = num_gpus * gpu.memory * USABLE_MEMORY
    weight_bytes = shape.parameters * shape.weight_bits / 8
    element_bytes = 1 if options.kv_cache_dtype.startswith("fp8") else 2
    kv_bytes = options.kv_bytes_per_token or math.ceil(element_bytes * shape.count_kv_elements(num_gpus))
    engine = EngineSpec(
        step_seconds=_estimate_step(options, shape, weight_bytes / bandwidth),
        token_seconds=2 * (shape.active_parameters or shape.parameters) / weight_flops,
        attention_seconds=shape.count_prefill_flops() / attention_flops,
        context_seconds=max(kv_bytes / bandwidth, shape.count_latent_flops() / attention_flops),
        request_seconds=options.request_time,
        kv_bytes_per_token=kv_bytes,
        kv_tokens=options.kv_tokens or int((memory - weight_bytes) / kv_bytes),
        block_tokens=options.block_tokens,
        max_batched_tokens=options.max_num_batched_tokens,
        max_sequences=min(options.max_num_seqs, options.max_num_batched_tokens),
        host_bandwidth=num_gpus * options.host_bandwidth,
    )
    if engine.kv_tokens <= 0:
        why = f"its weights take {weight_bytes / 1e9:.0f} GB of {memory / 1e9:.0f} GB of usable GPU memory"
        raise ConfigError("the model leaves no room for KV", why=why, hint="Raise --gpus-per-instance or lower --weight-bits.")
    return _calibrate_prefill(engine, options.prefill_rate) if options.prefill_rate else engine


def count_store_tokens(options: SimOptions, engine: EngineSpec, store_bytes: int) -> int:
    """Return the tokens that a store holds. It keeps an MLA latent once, although each rank has a copy."""
    num_copies = options.gpus_per_instance if load_shape(options.model).latent else 1
    return store_bytes * num_copies // engine.kv_bytes_per_token


def _estimate_step(options: SimOptions, shape: Shape, read_seconds: float) -> float:
    """Return the fixed time of a step, given the time to read all weights."""
    if not shape.experts:
        return options.step_time or read_seconds
    batch_seconds = read_seconds * shape.experts.estimate_read_share(find_expert_batch(options))
    if not options.step_time:
        return batch_seconds
    # --step-time is measured with a lone request, which reads only its own experts.
    lone_seconds = read_seconds * shape.experts.estimate_read_share(1)
    return options.step_time + batch_seconds - lone_seconds


def _calibrate_prefill(engine: EngineSpec, prefill_rate: float) -> EngineSpec:
    scale = 1 + (RATE_TOKENS / prefill_rate - engine.time_prefill(0, RATE_TOKENS)) / engine.time_tokens(0, RATE_TOKENS)
    if scale <= 0:
        raise ConfigError(f"--prefill-rate is too high for steps of {engine.step_seconds:.3g} s", hint="Check --step-time.")
    return replace(engine, token_seconds=scale * engine.token_seconds, attention_seconds=scale * engine.attention_seconds)
