"""Tiny causal LMs with random weights, written as Hugging Face directories in well under a second each.

Weights are drawn wide and the output layer is not tied to the embedding, so greedy outputs vary with every input token: a
lost, stale or misplaced KV page shows in the tokens. The tokenizer is one token a byte, so any text works.
"""

from __future__ import annotations

import json
import shutil
from typing import TYPE_CHECKING, Any

import torch
from safetensors.torch import load_file, save_file
from tokenizers import AddedToken, Tokenizer, decoders, models, pre_tokenizers
from transformers import (
    AutoModelForCausalLM,
    DeepseekV2Config,
    DeepseekV2ForCausalLM,
    Gemma3ForCausalLM,
    Gemma3TextConfig,
    LlamaConfig,
    LlamaForCausalLM,
    MistralConfig,
    MistralForCausalLM,
    PreTrainedTokenizerFast,
    Qwen2Config,
    Qwen2ForCausalLM,
    Qwen3_5ForCausalLM,
    Qwen3_5TextConfig,
    Qwen3Config,
    Qwen3ForCausalLM,
)

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from transformers import PretrainedConfig, PreTrainedModel

_SPECIAL = ("<|endoftext|>", "<|im_start|>", "<|im_end|>", "<|pad|>")
_BYTES = sorted(pre_tokenizers.ByteLevel.alphabet())

VOCAB_SIZE = len(_BYTES) + len(_SPECIAL)
"""260: one token a byte, then the special tokens."""

EOS = len(_BYTES) + _SPECIAL.index("<|im_end|>")

KV_HEADS = (1, 2, 4)
"""Values of ``num_key_value_heads`` worth testing against the 4 query heads: multi-query, grouped, one to one."""

_SHAPE: dict[str, Any] = {
    "vocab_size": VOCAB_SIZE,
    "hidden_size": 64,
    "intermediate_size": 96,
    "num_hidden_layers": 3,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 16,
    "max_position_embeddings": 1024,
    "initializer_range": 0.15,
    "tie_word_embeddings": False,
    "eos_token_id": EOS,
    "bos_token_id": None,
    "pad_token_id": None,
}

_CHAT_TEMPLATE = (
    "{% for message in messages %}{{ '<|im_start|>' + message['role'] + '\n' + message['content'] + '<|im_end|>\n' }}{% endfor %}"
    "{% if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}"
)
# The first piece ends the prompt. The others are in Qwen3's format, which the parsers `qwen3` and `hermes` read.
_TOOL_CALLS = (
    *("<|tools|>", "<think>", "Two cities, ", "so two calls.", "</think>", "I will ", "look both up."),
    *("<tool_call>", '\n{"name": "weather", ', '"arguments": {"city": "Os', 'lo"}}\n', "</tool_call>\n<tool_call>"),
    *('\n{"name": "wea', 'ther", "arguments": {"ci', 'ty": "Lima"}}\n', "</tool_call>"),
)


def tiny_llama(directory: Path, seed: int = 0, **overrides: Any) -> Path:
    """A Llama of 3 layers, 4 query and 2 KV heads of 16, in float32. ``overrides`` are fields of LlamaConfig."""
    return _save(directory, seed, LlamaForCausalLM, LlamaConfig(**{**_SHAPE, **overrides}))


def tiny_eagle(directory: Path, *, is_for_sglang: bool, **overrides: Any) -> Path:
    """An EAGLE drafter of one layer for :func:`tiny_llama`. SGLang needs its own architecture name, and a bias."""
    tiny_llama(directory, seed=1, num_hidden_layers=1, **overrides)
    config = json.loads((directory / "config.json").read_text())
    saved = load_file(directory / "model.safetensors")
    weights = {name.removeprefix("model."): each.clone() for name, each in saved.items() if "layers" in name}
    del weights["layers.0.input_layernorm.weight"]
    size = config["hidden_size"]
    weights["fc.weight"] = torch.randn(size, 2 * size, generator=torch.Generator().manual_seed(0)) / 8
    if is_for_sglang:
        (directory / "config.json").write_text(json.dumps(config | {"architectures": ["LlamaForCausalLMEagle"]}))
        weights["fc.bias"] = torch.zeros(size)
    save_file(weights, directory / "model.safetensors")
    return directory


def tiny_eagle3(directory: Path) -> Path:
    """SGLang's EAGLE3 drafter for :func:`tiny_llama`. Its attention reads twice as many features as the target's."""
    eagle_config = {"eagle_aux_hidden_state_layer_ids": [0, 1]}
    tiny_llama(directory, seed=1, num_hidden_layers=1, draft_vocab_size=VOCAB_SIZE, eagle_config=eagle_config)
    saved = load_file(directory / "model.safetensors")
    weights = {name.removeprefix("model.").replace("layers.0", "midlayer"): each.clone() for name, each in saved.items()}
    for part in "qkv":
        name = f"midlayer.self_attn.{part}_proj.weight"
        weights[name] = weights[name].repeat(1, 2)
    weights["midlayer.hidden_norm.weight"] = weights["norm.weight"].clone()
    weights["fc.weight"] = weights["midlayer.self_attn.q_proj.weight"].clone()
    save_file(weights, directory / "model.safetensors")
    _update_config(directory, architectures=["LlamaForCausalLMEagle3"])
    return directory


def tiny_mimo(directory: Path, seed: int = 0) -> Path:
    """A MiMo, which is a Qwen2 with one MTP layer in its checkpoint."""
    _save(directory, seed, Qwen2ForCausalLM, Qwen2Config(**{**_SHAPE, "hidden_size": 128, "head_dim": 32}))
    weights = {name: each.clone() for name, each in load_file(directory / "model.safetensors").items()}
    draft = {name.removeprefix("model.layers.0."): each for name, each in weights.items() if ".layers.0." in name}
    draft["input_proj.weight"] = draft["self_attn.q_proj.weight"].repeat(1, 2)
    for part in ("token", "hidden", "final"):
        draft[f"{part}_layernorm.weight"] = weights["model.norm.weight"]
    weights |= {f"model.mtp_layers.0.{name}": each.clone() for name, each in draft.items()}
    save_file(weights, directory / "model.safetensors", {"format": "pt"})
    _update_config(directory, architectures=["MiMoForCausalLM"], num_nextn_predict_layers=1)
    return directory


def _update_config(directory: Path, **fields: Any) -> None:
    path = directory / "config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | fields))


def tiny_mistral(directory: Path, seed: int = 0, window: int = 100) -> Path:
    """A Mistral whose layers all attend to the last ``window`` tokens."""
    return _save(directory, seed, MistralForCausalLM, MistralConfig(**{**_SHAPE, "head_dim": 32}, sliding_window=window))


def tiny_qwen3(directory: Path, seed: int = 0, **overrides: Any) -> Path:
    """A Qwen3 (norms on each query and key head) of the same shape. ``overrides`` are fields of Qwen3Config."""
    return _save(directory, seed, Qwen3ForCausalLM, Qwen3Config(**{**_SHAPE, **overrides}))


def tiny_deepseek(directory: Path, seed: int = 0) -> Path:
    """A DeepSeek-V2 without experts, of 2 layers of latent attention. Its latent has 576 elements, which vLLM's kernels want."""
    shape = {**_SHAPE, "num_hidden_layers": 2, "num_key_value_heads": 4, "head_dim": 64, "first_k_dense_replace": 2}
    return _save(directory, seed, DeepseekV2ForCausalLM, DeepseekV2Config(**shape, q_lora_rank=None, n_routed_experts=2))


def tiny_gemma3(directory: Path, seed: int = 0, window: int = 100, **overrides: Any) -> Path:
    """A Gemma 3 of 7 layers: the third and the sixth attend to everything, the others to the last ``window`` tokens."""
    kinds = ["full_attention" if layer % 3 == 2 else "sliding_attention" for layer in range(7)]
    shape = {**_SHAPE, "num_hidden_layers": len(kinds), "head_dim": 32, "query_pre_attn_scalar": 32, "layer_types": kinds}
    return _save(directory, seed, Gemma3ForCausalLM, Gemma3TextConfig(**shape | overrides, sliding_window=window))


def tiny_gpt_oss(directory: Path, seed: int = 0, window: int = 40) -> Path:
    """A gpt-oss of 6 layers with 2 experts, which attend in turn to the last ``window`` tokens and to everything."""
    from transformers import GptOssConfig, GptOssForCausalLM

    kinds = ["sliding_attention", "full_attention"] * 3
    shape = {**_SHAPE, "num_hidden_layers": len(kinds), "layer_types": kinds, "num_local_experts": 2, "num_experts_per_tok": 1}
    return _save(directory, seed, GptOssForCausalLM, GptOssConfig(**shape, sliding_window=window))


def tiny_qwen3_5(directory: Path, seed: int = 0, **overrides: Any) -> Path:
    """A Qwen3.5 of 4 layers: the second and the fourth attend, and the others are gated delta nets that forget slowly."""

    def build(config: Qwen3_5TextConfig) -> PreTrainedModel:
        model = Qwen3_5ForCausalLM(config)
        for layer in model.model.layers[::2]:
            layer.linear_attn.A_log.data.fill_(-5)
        return model

    heads = {"linear_num_key_heads": 2, "linear_num_value_heads": 4, "linear_key_head_dim": 16, "linear_value_head_dim": 8}
    shape = {**_SHAPE, **heads, "num_hidden_layers": 4, "head_dim": 32, "full_attention_interval": 2, **overrides}
    config = Qwen3_5TextConfig(**shape)
    config.full_attention_interval = 2  # SGLang reads this instead of layer_types.
    return _save(directory, seed, build, config)


def add_tool_calls(directory: Path) -> Path:
    """Make a saved model reason, answer and call two tools whenever a chat has tools. Its other outputs stay random.

    Each piece of that response becomes a token, whose embedding outweighs the layers and selects the next piece.
    """
    model: Any = AutoModelForCausalLM.from_pretrained(directory)
    tokenizer = _tokenizer(model.config.max_position_embeddings)
    tokenizer.add_tokens([AddedToken(piece, normalized=False) for piece in _TOOL_CALLS])
    tokenizer.chat_template = f"{_CHAT_TEMPLATE}{{% if tools %}}{_TOOL_CALLS[0]}{{% endif %}}"
    model.resize_token_embeddings(len(tokenizer), mean_resizing=False)
    inputs = model.get_input_embeddings().weight.data
    outputs = model.get_output_embeddings().weight.data
    inputs[VOCAB_SIZE:] = 1000 * torch.eye(len(_TOOL_CALLS), inputs.shape[1])
    outputs[VOCAB_SIZE:] = 0
    for dimension, token in enumerate((*range(VOCAB_SIZE + 1, len(tokenizer)), EOS)):
        outputs[token, dimension] = 0.7
    model.save_pretrained(directory)
    tokenizer.save_pretrained(directory)
    return directory


def _save(directory: Path, seed: int, cls: Callable[[Any], PreTrainedModel], config: PretrainedConfig) -> Path:
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        model = cls(config)
    model.save_pretrained(directory)
    _tokenizer(config.max_position_embeddings).save_pretrained(directory)
    return directory


def _tokenizer(context: int) -> PreTrainedTokenizerFast:
    tokenizer = Tokenizer(models.BPE(vocab={token: index for index, token in enumerate((*_BYTES, *_SPECIAL))}, merges=[]))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=True)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens([AddedToken(token, special=True, normalized=False) for token in _SPECIAL])
    wrap: Any = PreTrainedTokenizerFast  # untyped
    special = {"eos_token": "<|im_end|>", "pad_token": "<|pad|>"}
    wrapped: PreTrainedTokenizerFast = wrap(
        tokenizer_object=tokenizer,
        model_max_length=context,
        model_input_names=["input_ids", "attention_mask"],
        chat_template=_CHAT_TEMPLATE,
        **special,
    )
    return wrapped


def copy_with_one_changed_byte(checkpoint, directory):
    """Copy a checkpoint, and flip the lowest bit of one embedding weight far from both ends of that tensor."""
    path = shutil.copytree(checkpoint, directory) / "model.safetensors"
    content = bytearray(path.read_bytes())
    data_start = 8 + int.from_bytes(content[:8], "little")
    start, end = json.loads(content[8:data_start])["model.embed_tokens.weight"]["data_offsets"]
    content[data_start + start + (end - start) // 8 * 4] ^= 1
    path.write_bytes(content)
    return directory
