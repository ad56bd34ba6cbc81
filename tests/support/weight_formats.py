"""Writes a tiny Llama's weights in the formats of the engines' other loaders."""

import torch
from safetensors.torch import load_file, save_file

_FUSED = {"qkv_proj": ("q_proj", "k_proj", "v_proj"), "gate_up_proj": ("gate_proj", "up_proj")}
_VOCABULARY_PADDING = 64


def save_rank_files(checkpoint, directory, *, has_scales=True):
    """Write what ``--load-format sharded_state`` reads on one rank. The engines' own export lacks the weights that CPUs pack."""
    tensors = load_file(checkpoint / "model.safetensors")
    for fused, parts in _FUSED.items():
        for name in [name for name in tensors if parts[0] in name]:
            tensors[name.replace(parts[0], fused)] = torch.cat([tensors.pop(name.replace(parts[0], part)) for part in parts])
    for name in ("model.embed_tokens.weight", "lm_head.weight"):
        tensors[name] = torch.nn.functional.pad(tensors[name], (0, 0, 0, -len(tensors[name]) % _VOCABULARY_PADDING))
    for layer in [name.removesuffix("qkv_proj.weight") for name in tensors if "qkv_proj" in name] if has_scales else ():
        tensors |= {f"{layer}attn._{each}_scale": torch.tensor(1.0) for each in ("q", "k", "v", "prob")}
    save_file(tensors, directory / "model-rank-0-part-0.safetensors")
