"""Resolves a model name to a validated directory and fingerprints its files.

This module avoids importing torch and transformers, which takes several seconds, so launchers can validate a model quickly.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from safetensors import SafetensorError, safe_open

from kvferry.common.protocol.digest import hash_values
from kvferry.errors import ModelFilesError
from kvferry.keys import Fingerprint
from kvferry.workers import hub
from kvferry.workers.file_digests import hash_files

if TYPE_CHECKING:
    import torch

_DIRECTORY_HINT = "Pass a Hugging Face model directory or a Hub name (OWNER/NAME)."
_COPY_HINT = "Copy or download the complete model directory again."

# Keys of config.json that do not affect KV values. All other keys enter the fingerprint.
_IGNORED_CONFIG_KEYS = frozenset(
    {"_name_or_path", "bos_token_id", "dtype", "eos_token_id", "pad_token_id", "torch_dtype", "transformers_version", "use_cache"}
)


def resolve_model(name_or_dir: str) -> Path:
    """Return the validated directory for a ``--model`` value, downloading it from the Hub if necessary.

    Raises:
        ModelFilesError: The model is missing, incomplete, or not a causal language model in safetensors format.
    """
    path = Path(name_or_dir).expanduser()
    if not path.exists() and hub.is_name(name_or_dir):
        return _resolve_hub_name(name_or_dir)
    # The last path component becomes the served model name, so "." and ".." must be resolved.
    return _validate_directory(path.resolve() if path.name in ("", "..") else path.absolute(), name_or_dir)


def _resolve_hub_name(name: str) -> Path:
    found = hub.cached(name)
    if found is not None:
        with suppress(ModelFilesError):  # Resume an interrupted download.
            return _validate_directory(found, name)
    return _validate_directory(hub.download(name), name)


def _validate_directory(path: Path, name_or_dir: str) -> Path:
    if not path.is_dir():
        why = "it is a file, not a directory" if path.exists() else "no such directory"
        raise ModelFilesError(f"cannot use the model {name_or_dir}", why=why, hint=_DIRECTORY_HINT)
    architecture = _architecture(read_json(path, "config.json"))
    if not architecture.endswith("ForCausalLM"):
        hint = 'kvferry serves causal language models: "architectures" must list a *ForCausalLM class.'
        raise _refuse(path, f"config.json describes a {architecture}", hint)
    for shard in weight_files(path):
        _check_shard(shard)
    if not (path / "tokenizer.json").is_file():
        hint = "The router needs this file. Create it with AutoTokenizer.from_pretrained(DIR).save_pretrained(DIR)."
        raise _refuse(path, "tokenizer.json is missing", hint)
    return path


def fingerprint(path: Path, dtype: torch.dtype) -> Fingerprint:
    """Return the fingerprint of the model in ``path``. KV is reusable only between equal fingerprints.

    ``revision`` hashes the keys of config.json that can affect KV, and every byte of the weight files. Resharding the same
    weights changes the fingerprint, which costs only cache hits.

    Raises:
        ModelFilesError: The configuration or the weight files are missing or invalid.
    """
    return hash_checkpoint(read_json(path, "config.json"), dtype, weight_files(path))


def hash_checkpoint(config: Mapping[str, Any], dtype: torch.dtype, shards: list[Path]) -> Fingerprint:
    """Return the :func:`fingerprint` of a parsed model configuration and its weight files."""
    semantic = {key: value for key, value in config.items() if key not in _IGNORED_CONFIG_KEYS}
    state = hashlib.blake2b(_canonical(semantic).encode(), digest_size=16)
    if shards:
        state.update(hash_weight_files(shards).encode())
    quantization = config.get("quantization_config")
    return Fingerprint(
        model=_architecture(config),
        revision=state.hexdigest(),
        dtype=str(dtype).removeprefix("torch."),
        quantization=str(quantization.get("quant_method")) if isinstance(quantization, dict) else "none",
        rope=rope_of(config),
    )


def hash_weight_files(shards: list[Path]) -> str:
    """Return a digest of safetensors files. Raises ModelFilesError if one is missing or cut off."""
    for shard in shards:
        _check_shard(shard)
    return hash_values(hash_files(shards))


# --- the directory's files --------------------------------------------------------------------------------------------


def read_json(path: Path, name: str) -> dict[str, Any]:
    """Parse the file ``name`` in the model directory ``path``. Accepts UTF-8, UTF-16 and UTF-32, with or without a BOM.

    Raises:
        ModelFilesError: The file is unreadable or does not contain a JSON object.
    """
    hint = "Correct the file, or restore it from the original model."
    try:
        value = json.loads((path / name).read_bytes())
    except OSError as error:
        raise _refuse(path, f"{name}: {error.strerror}", _DIRECTORY_HINT) from error
    except (ValueError, RecursionError) as error:
        raise _refuse(path, f"{name} is not JSON: {error}", hint) from error
    if not isinstance(value, dict):
        raise _refuse(path, f"{name} is not a JSON object", hint)
    return value


def _architecture(config: Mapping[str, Any]) -> str:
    """Return the model's class name. The fallback text enters fingerprints too, so it must not change."""
    architectures = config.get("architectures")
    return str(architectures[0]) if isinstance(architectures, list) and architectures else "model of no named architecture"


def weight_files(path: Path) -> list[Path]:
    """Return the weight files that transformers would load: model.safetensors if it exists, otherwise the indexed shards."""
    unsharded = path / "model.safetensors"
    if unsharded.is_file():
        return [unsharded]
    if not (path / "model.safetensors.index.json").is_file():
        raise _refuse(path, "it has no model.safetensors", "kvferry reads weights in safetensors only")
    index = read_json(path, "model.safetensors.index.json").get("weight_map")
    names = sorted({str(name) for name in index.values()}) if isinstance(index, dict) else []
    if not names or any(Path(name).name != name for name in names):
        raise _refuse(path, "model.safetensors.index.json names no shards", _COPY_HINT)
    return [path / name for name in names]


def _check_shard(shard: Path) -> None:
    """Raise ModelFilesError unless the shard has a valid safetensors header that matches its file size."""
    try:
        # safetensors reports every failure to open a file as FileNotFoundError, so Python opens it first.
        with shard.open("rb"), safe_open(shard, framework="numpy"):
            pass
    except PermissionError as error:
        hint = "Give this user read access to the model's files."
        raise _refuse(shard.parent, f"{shard.name} cannot be read: {error.strerror}", hint) from error
    except (OSError, SafetensorError) as error:
        why = f"{shard.name} is missing" if isinstance(error, FileNotFoundError) else f"{shard.name}: {error}"
        raise _refuse(shard.parent, why, _COPY_HINT) from error


def rope_of(config: Mapping[str, Any]) -> str:
    """Return a model's RoPE parameters as canonical JSON for its fingerprint.

    ``rope_parameters`` and the older ``rope_theta`` with ``rope_scaling`` give the same result.

    Raises:
        ModelFilesError: The parameters are not a mapping.
    """
    field = "rope_parameters" if config.get("rope_parameters") else "rope_scaling"
    try:
        rope: dict[str, Any] = dict(config.get(field) or {})
    except (TypeError, ValueError) as error:
        why = f"{field} must be a JSON object, got {config[field]!r}"
        raise ModelFilesError("invalid model configuration", why=why, hint="Correct config.json.") from error
    if "type" in rope:
        rope.setdefault("rope_type", rope.pop("type"))
    for key in ("rope_theta", "partial_rotary_factor"):
        if config.get(key) is not None:
            rope.setdefault(key, config[key])
    return _canonical({"rope_type": "default", **rope})


def _canonical(value: object) -> str:
    return json.dumps(value, sort_keys=True, separators=(",", ":"))


def _refuse(path: Path, why: str, hint: str) -> ModelFilesError:
    return ModelFilesError(f"cannot use the model in {path}", why=why, hint=hint)
