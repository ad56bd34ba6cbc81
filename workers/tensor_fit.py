"""Decides whether new weights replace every tensor of a model with one that fits.

The engines accept missing tensors and load a part of a larger one, and then generate wrong text. The reference is the checkpoint
from which the engine started.
"""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import lru_cache
from pathlib import Path
from typing import Any

from safetensors import SafetensorError, safe_open

from kvferry.errors import LayoutMismatchError, ModelFilesError
from kvferry.workers.client.outline import TensorType
from kvferry.workers.client.spec import get_dtype_name
from kvferry.workers.loaded_files import find_consolidated, find_safetensors
from kvferry.workers.models import read_json

# The dtypes that a loader converts into each other, as safetensors and torch name them.
_PLAIN_DTYPES = frozenset({"BF16", "F16", "F32", "F64", "bfloat16", "float16", "float32", "float64"})
_LAYER = re.compile(r"\.(\d+)\.")
_DRAFT = re.compile(r"(^|\.)mtp[._]")
# Besides its layer's number, only such a tensor shows that a layer beyond the model's is an MTP layer.
_DRAFT_INPUT = re.compile(r"\.(eh_proj|enorm|nextn)\b")
_ENCODER = re.compile(r"visual|vision|audio")  # It can have more layers than the language model.
# What torch.compile, DDP, FSDP, activation checkpointing and PEFT add to names. SGLang skips such tensors, and reports success.
_WRAPPER = re.compile(r"^module\.|\b(_orig_mod|_fsdp_wrapped_module|_checkpoint_wrapped_module|base_model|lora_A)\.")
_COMPUTED = "inv_freq"
_HEAD = "lm_head.weight"


@dataclass(frozen=True, slots=True)
class ModelTensors:
    """The tensors of a checkpoint by name, and what its configuration says about them."""

    tensors: Mapping[str, TensorType]
    num_layers: float = math.inf
    is_tied: bool = False

    def is_needed(self, name: str) -> bool:
        """Trainers leave out the tensors that the engines compute themselves, or that only a drafter reads."""
        is_tied_head = self.is_tied and name.endswith(_HEAD)
        return not (self.is_draft(name) or is_tied_head or name.endswith(_COMPUTED))

    def is_draft(self, name: str) -> bool:
        is_beyond_model = _find_layer(name) >= self.num_layers and not _ENCODER.search(name)
        return is_beyond_model or bool(_DRAFT.search(name))

    def without_experts(self) -> ModelTensors:
        return replace(self, tensors={name: each for name, each in self.tensors.items() if ".experts." not in name})

    def select_for_drafter(self, names: Collection[str]) -> list[str]:
        """Return those of an update's tensors that an MTP drafter may read. There are none if the update leaves it out."""
        if not any(map(self.is_draft, names)):
            return []
        return [name for name in names if self.is_draft(name) or _find_layer(name) < 0]


def find_misfit(model: ModelTensors, update: ModelTensors) -> str:
    """Describe a tensor that ``update`` lacks or that does not fit ``model``, or return ""."""
    if model.is_tied and not update.is_tied:
        return "it does not tie lm_head to the embeddings, but the model does"
    if foreign := _find_foreign(model, update.tensors.keys()):
        return foreign
    if not model.tensors and model.num_layers < math.inf:  # Only the configuration is known.
        missing = set(range(int(model.num_layers))).difference(map(_find_layer, update.tensors))
        return f"it lacks layer {min(missing)}" if missing else ""
    surplus = Counter[int]()
    for name, tensor in update.tensors.items():
        if model.is_needed(name):
            surplus[_find_layer(name)] += math.prod(tensor.shape)
    needed = {name: tensor for name, tensor in model.tensors.items() if model.is_needed(name)}
    for name, tensor in needed.items():
        surplus[_find_layer(name)] -= math.prod(tensor.shape)
    for name, expected in needed.items():
        found = update.tensors.get(name)
        # Loaders accept several spellings, such as fused experts, so another name counts if the layer is no smaller.
        if found is None and surplus[_find_layer(name)] < 0:
            return f"it lacks the tensor {name!r}"
        if found is not None and not _fits(found, expected):
            return f"its tensor {name!r} is {_describe(found)}, but the model's is {_describe(expected)}"
    return ""


def find_tensor_misfit(model: ModelTensors, tensors: Mapping[str, TensorType]) -> str:
    """Like :func:`find_misfit`, for tensors that come without a configuration."""
    return find_misfit(model, ModelTensors(tensors, is_tied=model.is_tied))


def is_examined(checkpoint: str) -> bool:
    """Return whether a checkpoint's tensors can be checked before it is loaded."""
    return Path(checkpoint).is_dir() and any(Path(checkpoint).glob("*.safetensors*"))


def get_type(tensor: Any) -> TensorType:
    return TensorType(get_dtype_name(tensor.dtype), tuple(tensor.shape))


def stream_fitting(model: ModelTensors, weights: Iterable[tuple[str, Any]]) -> Iterator[tuple[str, Any]]:
    """Yield a loader's named tensors, and then raise LayoutMismatchError unless they have replaced the model's."""
    tensors = {}
    for name, tensor in weights:
        tensors[name] = get_type(tensor)
        yield name, tensor
    if misfit := find_tensor_misfit(model, tensors):
        raise LayoutMismatchError("the checkpoint does not replace the model's weights", why=misfit)


def require_fit(directory: Path, weights: Mapping[str, Any]) -> None:
    """Raise LayoutMismatchError unless a published state dict can replace the checkpoint in ``directory``."""
    tensors = {name: get_type(each) for name, each in weights.items()}
    if misfit := find_tensor_misfit(read_model(directory), tensors):
        raise LayoutMismatchError("the published state dict does not replace the model's weights", why=misfit)


@lru_cache(1)
def read_model(directory: Path) -> ModelTensors:
    """Return the tensors from which an engine started. There are none if it has no such files, or they have been removed."""
    try:
        return read_checkpoint(directory)
    except (ModelFilesError, OSError, SafetensorError):
        return ModelTensors({})


def read_checkpoint(directory: Path, *, is_tied: bool = False) -> ModelTensors:
    """Read the headers of a checkpoint's safetensors files. ``is_tied`` applies unless its config.json says otherwise."""
    shards = [each for each in find_safetensors(directory) if each.is_file()]
    consolidated = find_consolidated(directory)
    tensors = {}
    for path in [each for each in shards if each not in consolidated] or consolidated:
        with safe_open(path, framework="numpy") as file:
            for name in file.keys():  # noqa: SIM118 - the file is not iterable
                tensor = file.get_slice(name)
                tensors[name] = TensorType(tensor.get_dtype(), tuple(tensor.get_shape()))
    config: dict[str, Any] = read_json(directory, "config.json") if (directory / "config.json").is_file() else {}
    config |= config.get("text_config") or {}
    return ModelTensors(tensors, config.get("num_hidden_layers") or math.inf, config.get("tie_word_embeddings", is_tied))


def _find_foreign(model: ModelTensors, names: Collection[str]) -> str:
    """Describe a tensor that shows that the engine would ignore a part of an update, or return ""."""
    if not any(map(_WRAPPER.search, model.tensors)):
        for name in filter(_WRAPPER.search, names):
            return f"its tensor {name!r} is named after a wrapper. Unwrap the model, and merge its adapters"
    if not model.tensors:
        return ""
    layers = set(map(_find_layer, model.tensors))
    layers.update(map(_find_layer, filter(_DRAFT_INPUT.search, names)))
    for name in names:
        if model.is_draft(name) and not _DRAFT.search(name) and _find_layer(name) not in layers:
            return f"its tensor {name!r} is in a layer that the model lacks"
    return ""


def _find_layer(name: str) -> int:
    """Return the number of a tensor's layer, or -1."""
    found = _LAYER.search(name)
    return int(found[1]) if found else -1


def _fits(found: TensorType, expected: TensorType) -> bool:
    are_scalars = math.prod(found.shape) == math.prod(expected.shape) == 1
    is_quantized_alike = (found.dtype in _PLAIN_DTYPES) == (expected.dtype in _PLAIN_DTYPES)
    return is_quantized_alike and (are_scalars or found.shape == expected.shape)


def _describe(tensor: TensorType) -> str:
    return f"{tensor.dtype}{list(tensor.shape)}"
