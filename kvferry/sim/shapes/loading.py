"""Finds the ``config.json`` that ``--model`` names, on disk or on the Hugging Face Hub, and reads it."""

from __future__ import annotations

import json
import os
from functools import cache
from pathlib import Path
from typing import Any

from kvferry.common.hub_timeout import limit_hub_timeout
from kvferry.errors import ConfigError
from kvferry.sim.presets import MODELS
from kvferry.sim.shapes.published import CONFIGS, PRESET_NAMES
from kvferry.sim.shapes.reader import read_shape
from kvferry.sim.shapes.shape import Shape
from kvferry.sim.traces.request import describe

_FILE_NAME = "config.json"
_MAX_FILE_BYTES = 16 << 20  # Bounds memory use if the path names the weights.
_SOURCE_HINT = f"Pass a preset ({', '.join(PRESET_NAMES)}), a config.json, its folder, or a Hugging Face Hub name (OWNER/NAME)."
_CONTENT_HINT = (
    "Pass the config.json of a language model in the format of transformers, or describe the model with --parameters, "
    "--layers, --heads, --head-dim and --kv-bytes-per-token instead of --model."
)


@cache  # A command needs the shape several times, and should download it or read a pipe only once.
def load_shape(model: str | Path) -> Shape:
    """Return the shape of a preset, a file, a folder or a Hub model. Raises ConfigError."""
    if isinstance(model, str) and model in MODELS:
        return Shape(**MODELS[model]._asdict())
    if isinstance(model, str) and model in CONFIGS and not Path(model).exists():  # A checkpoint's folder often has such a name.
        return read_shape(CONFIGS[model])
    path = _download(model) if isinstance(model, str) and not os.path.exists(model) else Path(model)  # noqa: PTH110  # It never raises.
    try:
        if path.is_dir():
            path /= _FILE_NAME
        return read_shape(_read_object(path))
    except OSError as error:
        raise ConfigError(f"cannot read the model {path}", why=error.strerror or str(error), hint=_SOURCE_HINT) from error
    except ValueError as error:
        raise ConfigError(f"cannot derive a model's shape from {path}", why=str(error), hint=_CONTENT_HINT) from error


def _download(name: str) -> Path:
    """Return a Hub model's ``config.json`` in the shared cache, which also serves it while the Hub is unreachable."""
    from huggingface_hub import hf_hub_download
    from huggingface_hub.errors import GatedRepoError, RemoteEntryNotFoundError, RepositoryNotFoundError

    limit_hub_timeout()
    what = f"cannot read the model {name}"
    try:
        return Path(hf_hub_download(name, _FILE_NAME))
    except GatedRepoError as error:
        hint = "Accept its license on the Hub and set HF_TOKEN, or pass a copy of its config.json."
        raise ConfigError(what, why="the Hub repository is gated", hint=hint) from error
    except RepositoryNotFoundError as error:
        why = "no such folder, and the Hub repository does not exist or is private"
        raise ConfigError(what, why=why, hint=f"{_SOURCE_HINT} Private models need HF_TOKEN.") from error
    except RemoteEntryNotFoundError as error:
        why = f"no such folder, and the Hub has no {_FILE_NAME} under that name"
        raise ConfigError(what, why=why, hint=_SOURCE_HINT) from error
    except Exception as error:  # Network, disk and authentication failures have no common exception type.
        cause = error.__cause__ or error  # The library reports most of them as a miss in its cache.
        detail = str(cause).strip().partition("\n")[0]
        why = f"no such folder, and the Hub download failed: {type(cause).__name__}: {detail}"
        raise ConfigError(what, why=why, hint=_SOURCE_HINT) from error


def _read_object(path: Path) -> dict[str, Any]:
    """Parse a file in any Unicode encoding, or raise ValueError with the cause."""
    with path.open("rb") as file:
        data = file.read(_MAX_FILE_BYTES + 1)
    if len(data) > _MAX_FILE_BYTES:
        raise ValueError(f"the file is too large to be a {_FILE_NAME}")
    try:
        # Undecodable bytes are harmless in ignored fields. Anywhere else, the replacement character fails validation.
        content = json.loads(data.decode(json.detect_encoding(data), errors="replace"))
    except json.JSONDecodeError as error:
        raise ValueError(f"invalid JSON at line {error.lineno}, column {error.colno} ({error.msg})") from error
    except RecursionError:
        raise ValueError("the JSON is nested too deeply") from None
    if not isinstance(content, dict):
        raise ValueError(f"expected a JSON object, got {describe(content)}")
    return content
