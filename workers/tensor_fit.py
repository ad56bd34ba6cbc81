"""Decides whether new weights replace every tensor of a model with one that fits.

The engines accept missing tensors and load a part of a larger one, and then generate wrong text. The reference is the checkpoint
from which the engine started. They also skip names that they do not know, so only that checkpoint's names count.
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import lru_cache
from itertools import chain
from pathlib import Path
from typing import Any

from safetensors import SafetensorError, safe_open

from kvferry.errors import LayoutMismatchError, ModelFilesError
from kvferry.workers.client.outline import TensorType
from kvferry.workers.client.spec import get_dtype_name
from kvferry.workers.loaded_files import find_consolidated, find_safetensors
from kvferry.workers.models import read_json
from kvferry.workers.tensor_names import Part, translate

# The dtypes that a loader converts into each other, as safetensors and torch name them.
_PLAIN_DTYPES = frozenset({"BF16", "F16", "F32", "F64", "bfloat16", "float16", "float32", "float64"})
_LAYER = re.compile(r"\.(\d+)\.")
_DRAFT = re.compile(r"(^|\.)mtp[._]")
# Besides its layer's number, only such a tensor shows that a layer beyond the model's is an MTP layer.
_DRAFT_INPUT = re.compile(r"\.(eh_proj|enorm|nextn)\b")
_ENCODER = re.compile(r"visual|vision|audio")  # It can have more layers than the language model.
# What torch.compile, DDP, FSDP, activation checkpointing and PEFT add to names. SGLang skips such tensors, and reports success.
_WRAPPER = re.compile(r"^module\.|\b(_orig_mod|_fsdp_wrapped_module|_checkpoint_wrapped_module|base_model|lora_A)\.")
# A checkpoint of only the base model, such as BLOOM's, lacks the prefix that transformers adds when it saves the whole model.
_BASE_LAYER = re.compile(r"(h|layers|decoder\.layers)\.\d")
_BASE_PREFIX = re.compile(r"^(model|transformer)\.")
_RANK_FILES = "model-*-part-*.safetensors"  # --load-format sharded_state has the engine's own parameters in these.
_COMPUTED = "inv_freq"
_HEAD = "lm_head.weight"


@dataclass(frozen=True, slots=True)
class ModelTensors:
    """The tensors of a checkpoint by name, and what its configuration says about them.

    ``consolidated`` has the same weights in Mistral's format, if the checkpoint has both formats.
    """

    tensors: Mapping[str, TensorType]
    num_layers: float = math.inf
    is_tied: bool = False
    consolidated: Mapping[str, TensorType] = field(default_factory=dict)

    def is_needed(self, name: str) -> bool:
        """Trainers leave out the tensors that the engines compute themselves, or that only a drafter reads."""
        is_tied_head = self.is_tied and name.endswith(_HEAD)
        return not (self.is_draft(name) or is_tied_head or name.endswith(_COMPUTED))

    def is_draft(self, name: str) -> bool:
        is_beyond_model = _find_layer(name) >= self.num_layers and not _ENCODER.search(name)
        return is_beyond_model or bool(_DRAFT.search(name))

    def in_format_of(self, names: Collection[str]) -> ModelTensors:
        """Return the model in Mistral's format if an update has that. vLLM reads both formats."""
        is_consolidated = self.consolidated and all(name in names for name in self.consolidated)
        return replace(self, tensors=self.consolidated) if is_consolidated else self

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
    tensors = update.tensors
    if any(map(_BASE_LAYER.match, model.tensors)):
        tensors = {_BASE_PREFIX.sub("", name): tensor for name, tensor in tensors.items()} | dict(tensors)
    for name in filter(model.is_needed, model.tensors):
        expected = model.tensors[name]
        found = tensors.get(name)
        if found is None:
            return _describe_lack(model, name, update.tensors.keys())
        if not _fits(found, expected):
            return f"its tensor {name!r} is {_describe(found)}, but the model's is {_describe(expected)}"
    return ""


def find_tensor_misfit(model: ModelTensors, tensors: Mapping[str, TensorType]) -> str:
    """Like :func:`find_misfit`, for tensors that come without a configuration."""
    return find_misfit(model, ModelTensors(tensors, is_tied=model.is_tied))


def translate_state_dict(model: ModelTensors, tensors: Mapping[str, TensorType]) -> tuple[dict[str, list[Part]], str]:
    """Return what an engine loads from each tensor of a state dict, and why that does not replace ``model``, or "".

    Tensors that do not replace it keep their names, because they may be a drafter's.
    """
    parts = translate(model.tensors.keys(), tensors)
    translated = {part.name: part.type for part in chain.from_iterable(parts.values())}
    misfit = find_tensor_misfit(model, translated)
    return translate((), tensors) if misfit else parts, misfit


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


def plan_load(model: ModelTensors, weights: Mapping[str, Any], *, must_be_whole: bool) -> dict[str, list[Part]]:
    """Return what an engine loads from each published tensor.

    Raises:
        LayoutMismatchError: They must be whole, and do not replace ``model``.
    """
    tensors = {name: get_type(each) for name, each in weights.items()}
    parts, misfit = translate_state_dict(model, tensors)
    if misfit and must_be_whole:
        raise LayoutMismatchError("the published state dict does not replace the model's weights", why=misfit)
    return parts


def copy_parts(weights: Mapping[str, Any], parts: Mapping[str, list[Part]]) -> Iterator[tuple[str, Any]]:
    """Yield named copies, because a loader may modify or keep a tensor while the sidecar serves the same memory to peers."""
    import torch

    for name, tensor_parts in parts.items():
        tensor = torch.as_tensor(weights[name])
        for part in tensor_parts:
            yield part.name, tensor[part.place].clone()


@lru_cache(1)
def read_model(directory: Path) -> ModelTensors:
    """Return the tensors from which an engine started. There are none if it has no such files, or they have been removed."""
    try:
        model = read_checkpoint(directory)
        return replace(model, tensors={}) if any(directory.glob(_RANK_FILES)) else model
    except (ModelFilesError, OSError, SafetensorError):
        return ModelTensors({})


def read_checkpoint(directory: Path, *, is_tied: bool = False) -> ModelTensors:
    """Read the headers of a checkpoint's safetensors files. ``is_tied`` applies unless its config.json says otherwise."""
    shards = [each for each in find_safetensors(directory) if each.is_file()]
    consolidated_files = find_consolidated(directory)
    tensors = _read_headers(each for each in shards if each not in consolidated_files)
    consolidated = _read_headers(consolidated_files)
    config: dict[str, Any] = read_json(directory, "config.json") if (directory / "config.json").is_file() else {}
    config |= config.get("text_config") or {}
    num_layers = config.get("num_hidden_layers") or math.inf
    is_tied = config.get("tie_word_embeddings", is_tied)
    return ModelTensors(tensors or consolidated, num_layers, is_tied, consolidated)


def _read_headers(paths: Iterable[Path]) -> dict[str, TensorType]:
    tensors = {}
    for path in paths:
        with safe_open(path, framework="numpy") as file:
            for name in file.keys():  # noqa: SIM118 - the file is not iterable
                tensor = file.get_slice(name)
                tensors[name] = TensorType(tensor.get_dtype(), tuple(tensor.get_shape()))
    return tensors


def _describe_lack(model: ModelTensors, name: str, names: Collection[str]) -> str:
    layer = _find_layer(name)
    for other in names:
        if other not in model.tensors and model.is_needed(other) and _find_layer(other) == layer:
            return f"it lacks the tensor {name!r}, and has others such as {other!r}. Use the names in the first checkpoint"
    return f"it lacks the tensor {name!r}"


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
