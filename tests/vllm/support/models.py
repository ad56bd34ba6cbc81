"""Tiny models of the architectures that only the vLLM tests use."""

from functools import partial

import torch
from transformers import (
    Blip2Config,
    Blip2ForConditionalGeneration,
    Blip2Processor,
    BlipImageProcessorPil,
    GraniteMoeHybridConfig,
    GraniteMoeHybridForCausalLM,
    Llama4ForCausalLM,
    Llama4TextConfig,
    LlamaConfig,
    Qwen3MoeConfig,
    Qwen3MoeForCausalLM,
    Qwen3NextConfig,
    Qwen3NextForCausalLM,
)

from tests.support.tiny_models import _SHAPE, VOCAB_SIZE, _save, _tokenizer, tiny_gemma3, tiny_llama

_BASE = {**_SHAPE, "head_dim": 32}
# vLLM's CPU kernel handles one chunk per step. transformers would be slow with chunks that large.
MAMBA = '--hf-overrides={"mamba_chunk_size":2048}'
# With prefix caching, the CPU kernel for Mamba works only if no step crosses a block boundary.
CACHING_MAMBA = f"{MAMBA} --block-size=64 --max-num-batched-tokens=64"


def tiny_moe(directory, **overrides):
    """Write a Qwen3-MoE with 4 experts. ``overrides`` are fields of Qwen3MoeConfig."""
    experts = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 64}
    config = Qwen3MoeConfig(**_BASE | experts | overrides)
    return _save(directory, 0, Qwen3MoeForCausalLM, config)


def tiny_hybrid(directory, **overrides):
    """Write a Granite with two Mamba-2 layers around one attention layer."""
    config = GraniteMoeHybridConfig(
        **{**_BASE, "hidden_size": 128, **overrides},
        layer_types=["mamba", "attention", "mamba"],
        num_local_experts=0,
        shared_intermediate_size=96,
        mamba_n_heads=8,
        mamba_d_head=32,
        mamba_d_state=16,
        mamba_chunk_size=16,
    )
    return _save(directory, 0, GraniteMoeHybridForCausalLM, config)


def tiny_delta_net(directory):
    """Write a Qwen3-Next with two gated delta nets around one attention layer. Its kernels for CPUs need bfloat16."""
    config = Qwen3NextConfig(
        **{**_BASE, "head_dim": 128, "initializer_range": 0.05},
        layer_types=["linear_attention", "full_attention", "linear_attention"],
        linear_num_key_heads=1,
        linear_num_value_heads=1,
        num_experts=2,
        num_experts_per_tok=2,
        moe_intermediate_size=64,
        shared_expert_intermediate_size=64,
    )
    return _save(directory, 0, Qwen3NextForCausalLM, config)


def tiny_chunked(directory):
    """Write a dense Llama 4 whose first two layers attend within chunks of 128 tokens."""
    config = Llama4TextConfig(
        **_BASE, attention_chunk_size=128, no_rope_layers=[1, 1, 0], interleave_moe_layer_step=4, intermediate_size_mlp=96
    )
    return _save(directory, 0, Llama4ForCausalLM, config)


def tiny_blip2(directory):
    """Write a BLIP-2 over a Llama, which turns an image of 32 by 32 pixels into 40 tokens."""
    encoder = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = Blip2Config(
        vision_config={**encoder, "image_size": 32, "patch_size": 16},
        qformer_config={**encoder, "encoder_hidden_size": 64, "vocab_size": 8},
        text_config=LlamaConfig(**{**_BASE, "vocab_size": VOCAB_SIZE + 1}, architectures=["LlamaForCausalLM"]).to_dict(),
        num_query_tokens=40,
        image_token_index=VOCAB_SIZE,
    )
    with torch.random.fork_rng(devices=[]), torch.no_grad():
        torch.manual_seed(0)
        model = Blip2ForConditionalGeneration(config)
        for name, weight in model.named_parameters():  # The default weights are too small for an image to matter.
            if weight.ndim > 1 and not name.startswith("language_model"):
                weight.normal_(std=0.15)
    model.save_pretrained(directory)
    tokenizer = _tokenizer(_SHAPE["max_position_embeddings"])
    images = BlipImageProcessorPil(size={"height": 32, "width": 32})
    Blip2Processor(images, tokenizer, num_query_tokens=40).save_pretrained(directory)
    tokenizer.save_pretrained(directory)
    return directory


llama = partial(tiny_llama, head_dim=32)
gemma = partial(tiny_gemma3, window=97)
