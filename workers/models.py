"""Which model to run: from the name a user gives to a directory, from a directory to a loaded model and its fingerprint.

Everything works by plain path, once a model that was named has been downloaded. Torch and transformers, seconds to import, are
needed by :func:`load_model` alone, so a supervisor can resolve a model without them.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from safetensors import SafetensorError, safe_open

from kvferry.errors import ModelFilesError
from kvferry.keys import Fingerprint
from kvferry.workers import hub

if TYPE_CHECKING:
    import torch

__all__ = ["config_fingerprint", "fingerprint", "resolve_model", "rope_of", "weight_files"]

_DIRECTORY_HINT = "Pass a Hugging Face model directory, or a model's name on the hub"
_WHOLE_HINT = "Copy the model directory again, whole"

# Keys of config.json that leave the KV of a prompt as it is. Any key not named here counts as one that changes it.
_NOT_SEMANTIC = frozenset(
    {"_name_or_path", "bos_token_id", "dtype", "eos_token_id", "pad_token_id", "torch_dtype", "transformers_version", "use_cache"}
)
_SAMPLES = 8
_SAMPLE_BYTES = 512


def resolve_model(name_or_dir: str) -> Path:
    """The Hugging Face directory that ``--model`` means, checked to be whole; one that is named is downloaded if need be.

    Raises ModelFilesError where it is missing, incomplete, or not a causal LM in safetensors.
    """
    path = Path(name_or_dir).expanduser()
    if not path.exists() and hub.is_name(name_or_dir):
        return _from_hub(name_or_dir)
    # Its last part is the model's name for requests, which "." and ".." lack.
    return _checked(path.resolve() if path.name in ("", "..") else path.absolute(), name_or_dir)


def _from_hub(name: str) -> Path:
    found = hub.cached(name)
    try:
        if found is not None:
            return _checked(found, name)
    except ModelFilesError:  # a download that was broken off
        pass
    return _checked(hub.download(name), name)


def _checked(path: Path, name_or_dir: str) -> Path:
    if not path.is_dir():
        why = "it is a file" if path.exists() else "no such directory"
        raise ModelFilesError(f"cannot use the model {name_or_dir}", why=why, hint=_DIRECTORY_HINT)
    architecture = _architecture(_read_config(path))
    if not architecture.endswith("ForCausalLM"):
        raise ModelFilesError(
            f"cannot use the model in {path}", why=f"it is a {architecture}", hint="kvferry serves causal language models"
        )
    for shard in weight_files(path):
        _check_shard(shard)
    if not (path / "tokenizer.json").is_file():
        hint = "Routers read no other. transformers can write it: AutoTokenizer.from_pretrained(DIR).save_pretrained(DIR)."
        raise ModelFilesError(f"cannot use the model in {path}", why="tokenizer.json is missing", hint=hint)
    return path


def fingerprint(path: Path, dtype: torch.dtype) -> Fingerprint:
    """What must agree for KV computed with the model in ``path`` to be reusable.

    ``revision`` digests config.json (keys that do not change KV left out; sliding windows and layer kinds are in) and
    the weights. A full hash would read every byte, so the weights count by each shard's length and safetensors header
    (names, shapes, dtypes) and, for every tensor, eight evenly spaced samples of 512 bytes, first and last bytes among
    them. Training changes nearly every weight, so two trainings differ; an edit between the samples would go unseen. The
    same weights cut into other shards differ too, which costs reuse, never correctness.

    Raises ModelFilesError as :func:`resolve_model` does.
    """
    return _fingerprint(_read_config(path), dtype, weight_files(path))


def config_fingerprint(path: Path, dtype: torch.dtype) -> Fingerprint:
    """Return the fingerprint of the model's config.json alone, for weights that do not come from its files."""
    return _fingerprint(_read_config(path), dtype, [])


def _fingerprint(config: Mapping[str, Any], dtype: torch.dtype, shards: list[Path]) -> Fingerprint:
    semantic = {key: value for key, value in config.items() if key not in _NOT_SEMANTIC}
    state = hashlib.blake2b(_canonical(semantic).encode(), digest_size=16)
    for shard in shards:
        _check_shard(shard)
        state.update(_sampled(shard))
    quantization = config.get("quantization_config")
    return Fingerprint(
        model=_architecture(config),
        revision=state.hexdigest(),
        dtype=str(dtype).removeprefix("torch."),
        quantization=str(quantization.get("quant_method")) if isinstance(quantization, dict) else "none",
        rope=rope_of(config),
    )


# --- the directory's files --------------------------------------------------------------------------------------------


def _read_config(path: Path) -> dict[str, Any]:
    return _read_json(path, "config.json")


def _read_json(path: Path, name: str) -> dict[str, Any]:
    try:
        value = json.loads((path / name).read_text(encoding="utf-8"))
    except OSError as error:
        raise ModelFilesError(f"cannot use the model in {path}", why=f"{name}: {error.strerror}", hint=_DIRECTORY_HINT) from error
    except ValueError as error:
        raise ModelFilesError(f"cannot use the model in {path}", why=f"{name} is not JSON: {error}", hint=_WHOLE_HINT) from error
    if not isinstance(value, dict):
        raise ModelFilesError(f"cannot use the model in {path}", why=f"{name} is not a JSON object", hint=_WHOLE_HINT)
    return value


def _architecture(config: Mapping[str, Any]) -> str:
    architectures = config.get("architectures")
    return str(architectures[0]) if isinstance(architectures, list) and architectures else "model of no named architecture"


def weight_files(path: Path) -> list[Path]:
    """The safetensors files that hold the weights, as transformers chooses them: the whole file, else those of the index."""
    whole = path / "model.safetensors"
    if whole.is_file():
        return [whole]
    if not (path / "model.safetensors.index.json").is_file():
        raise ModelFilesError(
            f"cannot use the model in {path}", why="it has no model.safetensors", hint="kvferry reads weights in safetensors only"
        )
    index = _read_json(path, "model.safetensors.index.json").get("weight_map")
    names = sorted({str(name) for name in index.values()}) if isinstance(index, dict) else []
    if not names or any(Path(name).name != name for name in names):
        raise ModelFilesError(
            f"cannot use the model in {path}", why="model.safetensors.index.json names no shards", hint=_WHOLE_HINT
        )
    return [path / name for name in names]


def _check_shard(shard: Path) -> None:
    """Raises ModelFilesError unless the header is sound and the file as long as it says."""
    try:
        with safe_open(shard, framework="numpy"):
            pass
    except (OSError, SafetensorError) as error:
        why = f"{shard.name} is missing" if isinstance(error, FileNotFoundError) else f"{shard.name}: {error}"
        raise ModelFilesError(f"cannot use the model in {shard.parent}", why=why, hint=_WHOLE_HINT) from error


def _sampled(shard: Path) -> bytes:
    """Digest of a checked shard: length, header, and samples of every tensor.

    Format: 8 bytes little-endian header length, JSON header, then the data that its ``data_offsets`` count into.
    """
    state = hashlib.blake2b(shard.stat().st_size.to_bytes(8, "little"), digest_size=32)
    with shard.open("rb") as file:
        header = file.read(int.from_bytes(file.read(8), "little"))
        data = file.tell()
        tensors = {name: entry for name, entry in json.loads(header).items() if name != "__metadata__"}
        state.update(_canonical(tensors).encode())
        for start, end in sorted(entry["data_offsets"] for entry in tensors.values()):
            for offset in _sample_offsets(end - start):
                file.seek(data + start + offset)
                state.update(file.read(min(_SAMPLE_BYTES, end - start - offset)))
    return state.digest()


def _sample_offsets(length: int) -> list[int]:
    """Offsets of the samples in a tensor of ``length`` bytes, from its first byte to the last ``_SAMPLE_BYTES``."""
    last = max(0, length - _SAMPLE_BYTES)
    return sorted({last * i // (_SAMPLES - 1) for i in range(_SAMPLES)})


def rope_of(config: Mapping[str, Any]) -> str:
    """Rotary parameters as a fingerprint has them, whether a model's configuration has ``rope_parameters`` or, older, theta and
    scaling apart."""
    rope: dict[str, Any] = dict(config.get("rope_parameters") or config.get("rope_scaling") or {})
    if "type" in rope:
        rope.setdefault("rope_type", rope.pop("type"))
    for key in ("rope_theta", "partial_rotary_factor"):
        if config.get(key) is not None:
            rope.setdefault(key, config[key])
    return _canonical({"rope_type": "default", **rope})


def _canonical(value: object) -> str:
    return json.dumps(value, sort_keys=True, separators=(",", ":"))
