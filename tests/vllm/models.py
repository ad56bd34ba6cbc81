"""Tiny models of the architectures that only the vLLM tests use."""

from transformers import (
    GraniteMoeHybridConfig,
    GraniteMoeHybridForCausalLM,
    Llama4ForCausalLM,
    Llama4TextConfig,
    Qwen3MoeConfig,
    Qwen3MoeForCausalLM,
)

from tests.tiny_models import _SHAPE, _save

_BASE = {**_SHAPE, "head_dim": 32}


def tiny_moe(directory):
    """Write a Qwen3-MoE with 4 experts."""
    config = Qwen3MoeConfig(**_BASE, num_experts=4, num_experts_per_tok=2, moe_intermediate_size=64)
    return _save(directory, 0, Qwen3MoeForCausalLM, config)


def tiny_hybrid(directory):
    """Write a Granite with two Mamba-2 layers around one attention layer."""
    config = GraniteMoeHybridConfig(
        **{**_BASE, "hidden_size": 128},
        layer_types=["mamba", "attention", "mamba"],
        num_local_experts=0,
        shared_intermediate_size=96,
        mamba_n_heads=8,
        mamba_d_head=32,
        mamba_d_state=16,
        mamba_chunk_size=16,
    )
    return _save(directory, 0, GraniteMoeHybridForCausalLM, config)


def tiny_chunked(directory):
    """Write a dense Llama 4 whose first two layers attend within chunks of 128 tokens."""
    config = Llama4TextConfig(
        **_BASE, attention_chunk_size=128, no_rope_layers=[1, 1, 0], interleave_moe_layer_step=4, intermediate_size_mlp=96
    )
    return _save(directory, 0, Llama4ForCausalLM, config)
