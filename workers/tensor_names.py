"""Translates the names in a trainer's state dict to those in the checkpoint from which an engine started. Pure.

transformers renames tensors and fuses experts when it loads a checkpoint. An engine is only known to read the checkpoint's names,
and SGLang skips other names without an error.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Mapping
from typing import NamedTuple

from kvferry.workers.client.outline import TensorType

# Modules that only contain others. transformers adds, removes and reorders them.
_CONTAINERS = frozenset({"backbone", "language_model", "model", "transformer", "vision_model"})
# What checkpoints and transformers call the same module.
_SYNONYMS = (
    (re.compile(r"^embed_out\."), "lm_head."),
    (re.compile(r"\.block_sparse_moe\."), ".mlp."),
    (re.compile(r"\.mlp\.router(\.layer)?\."), ".mlp.gate."),
    (re.compile(r"\.gate\.moe_statics\."), ".moe_statics."),
    (re.compile(r"\.mlp\.input_linear\.weight$"), ".mlp.experts.gate_up_proj"),
    (re.compile(r"\.mlp\.output_linear\.weight$"), ".mlp.experts.down_proj"),
    (re.compile(r"(\.experts\.\d+)\.w1\."), r"\1.gate_proj."),
    (re.compile(r"(\.experts\.\d+)\.w2\."), r"\1.down_proj."),
    (re.compile(r"(\.experts\.\d+)\.w3\."), r"\1.up_proj."),
)
# The projections whose rows follow each other in a fused tensor, which has the shape [experts, rows, columns].
_FUSED = {"gate_up_proj": ("gate_proj", "up_proj"), "up_proj": ("up_proj",), "down_proj": ("down_proj",)}


class Part(NamedTuple):
    """A tensor of the checkpoint. ``place`` indexes it in a tensor of the state dict, and is empty for all of that."""

    name: str
    type: TensorType
    place: tuple[int, slice] | tuple[()] = ()


def translate(checkpoint_names: Collection[str], tensors: Mapping[str, TensorType]) -> dict[str, list[Part]]:
    """Return the parts of each tensor of a state dict. One without a single counterpart in the checkpoint keeps its name."""
    missing = _index_unique([name for name in checkpoint_names if name not in tensors])
    parts = {name: [Part(name, tensor)] for name, tensor in tensors.items()}
    for key, name in _index_unique([name for name in tensors if name not in checkpoint_names]).items():
        if key in missing:
            parts[name] = [Part(missing[key], tensors[name])]
        elif experts := _split_experts(key, tensors[name], missing):
            parts[name] = experts
    return parts


def _index_unique(names: Collection[str]) -> dict[str, str]:
    """Return the names by their normal form, without those that share it."""
    keys = {name: _normalize(name) for name in names}
    counts = Counter(keys.values())
    return {key: name for name, key in keys.items() if counts[key] == 1}


def _normalize(name: str) -> str:
    key = ".".join(module for module in name.split(".") if module not in _CONTAINERS)
    for pattern, replacement in _SYNONYMS:
        key = pattern.sub(replacement, key)
    return key


def _split_experts(key: str, tensor: TensorType, missing: Mapping[str, str]) -> list[Part]:
    """Return the parts of a tensor of fused experts. There are none unless the checkpoint has all of them."""
    module, _, leaf = key.rpartition(".")
    projections = _FUSED.get(leaf)
    if not projections or len(tensor.shape) != 3 or tensor.shape[1] % len(projections):
        return []
    num_experts, num_fused_rows, num_columns = tensor.shape
    num_rows = num_fused_rows // len(projections)
    part_type = TensorType(tensor.dtype, (num_rows, num_columns))
    parts = []
    for expert in range(num_experts):
        for position, projection in enumerate(projections):
            name = missing.get(f"{module}.{expert}.{projection}.weight")
            if name is None:
                return []
            rows = slice(position * num_rows, (position + 1) * num_rows)
            parts.append(Part(name, part_type, (expert, rows)))
    return parts
