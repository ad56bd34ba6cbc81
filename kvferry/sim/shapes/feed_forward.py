"""Counts the parameters of the feed-forward networks, which are dense or mixtures of experts."""

from __future__ import annotations

from dataclasses import dataclass

from kvferry.sim.shapes.fields import Fields

_EXPERT_COUNTS = ("n_routed_experts", "num_local_experts", "num_experts", "moe_num_experts")
# These have two matrices per network, and four times the hidden size unless they say otherwise. Others add a gate.
_UNGATED = ("bloom", "falcon", "gpt2", "gpt_bigcode", "gpt_neox", "gptj", "nemotron", "opt", "phi", "starcoder2")


@dataclass(frozen=True, slots=True, kw_only=True)
class FeedForward:
    """The networks of all layers. Each token uses all ``dense_parameters``, which include shared experts and routers."""

    dense_parameters: int
    routed_parameters: int = 0
    num_experts: int = 1
    num_per_token: int = 1


def read_feed_forward(config: Fields, hidden: int, num_layers: int) -> FeedForward:
    per_width = hidden * (2 if config.model_type in _UNGATED else 3)
    num_experts = config.get_count(*_EXPERT_COUNTS)
    if num_experts <= 1:
        if not config.find(*_EXPERT_COUNTS) and config.get_count("num_experts_per_tok") > 1:
            raise ValueError("num_experts_per_tok is set, but the number of experts is missing")
        return FeedForward(dense_parameters=num_layers * per_width * _read_dense_width(config, hidden))
    num_per_token = config.get_size("num_experts_per_tok", "experts_per_token", "moe_k", "top_k_experts", maximum=num_experts)
    expert_width = config.get_size("moe_intermediate_size", "intermediate_size")
    num_sparse = _count_sparse_layers(config, num_layers)
    router = hidden * num_experts
    dense = num_sparse * (router + per_width * _read_shared_width(config, expert_width))
    if num_sparse < num_layers:
        dense += (num_layers - num_sparse) * per_width * _read_dense_width(config, hidden)
    routed = num_sparse * num_experts * per_width * expert_width
    return FeedForward(dense_parameters=dense, routed_parameters=routed, num_experts=num_experts, num_per_token=num_per_token)


def _read_dense_width(config: Fields, hidden: int) -> int:
    if config.model_type in _UNGATED:
        return config.get_size("intermediate_size", "n_inner", "ffn_dim", "ffn_hidden_size", default=4 * hidden)
    if name := config.find("intermediate_size_mlp", "shared_intermediate_size"):
        return config.get_size(name)
    return config.get_size("intermediate_size")


def _read_shared_width(config: Fields, expert_width: int) -> int:
    """Return the total width of the experts that every token uses."""
    if width := config.get_count("shared_expert_intermediate_size", "shared_intermediate_size"):
        return width
    implied = 1 if config.model_type == "llama4_text" else 0
    return expert_width * config.get_count("n_shared_experts", "num_shared_experts", "moe_num_shared_experts", default=implied)


def _count_sparse_layers(config: Fields, num_layers: int) -> int:
    """Return the number of layers that have experts."""
    if kinds := config.get_list("mlp_layer_types"):
        return min(num_layers, kinds.count("sparse"))
    if config.find("moe_layers"):
        return min(num_layers, len(config.get_list("moe_layers")))
    if isinstance(config.values.get("moe_layer_freq"), list):
        return min(num_layers, config.get_list("moe_layer_freq").count(1))
    first = config.get_count("first_k_dense_replace", "num_dense_layers", "moe_layer_start_index")
    # DeepSeek's period starts with a sparse layer, and that of Qwen and Llama ends with one.
    frequency = config.get_size("moe_layer_freq", default=1)
    step = config.get_size("decoder_sparse_step", "interleave_moe_layer_step", default=1)
    dense_layers = config.get_list("mlp_only_layers")
    num_sparse = 0
    for index in range(first, num_layers):
        if index % frequency == 0 and (index + 1) % step == 0 and index not in dense_layers:
            num_sparse += 1
    return num_sparse
