"""Identifies the processor that turns a request's images, video and audio into the model's input.

The digest comes from the object that the engine has loaded, so it covers the defaults of its classes and the engine's overrides,
and does not follow later edits of the model's files. It enters stored keys, so its derivation must not change.
"""

from __future__ import annotations

import hashlib
import sys
from collections.abc import Mapping
from enum import Enum
from pathlib import Path

import numpy as np
import torch

from kvferry.common.protocol.digest import hash_values

_MAX_DEPTH = 8
_REMOTE_CODE = "transformers_modules."
# Attributes with these words are left out. Token IDs already show what they do, and a path differs between hosts.
_IGNORED_WORDS = ("tokenizer", "chat_template", "name_or_path", "logger")


def hash_processor(processor: object, *settings: object) -> str:
    """Return a digest of the classes, remote code and public attributes of a processor and its parts, and of ``settings``."""
    return hash_values(_describe(processor, 0), _describe(settings, 0))


def _describe(value: object, depth: int) -> object:
    """Return plain data whose ``repr`` is the same for an equal ``value`` in every process."""
    if isinstance(value, Enum):
        return _describe(value.value, depth)
    if value is None or isinstance(value, str | bytes | int | float | torch.dtype):
        return value
    if isinstance(value, torch.Tensor | np.ndarray | np.generic):
        return hash_values(value.tolist())
    if depth == _MAX_DEPTH:
        return None
    if isinstance(value, Mapping):
        return sorted((str(key), repr(_describe(each, depth + 1))) for key, each in value.items())
    if isinstance(value, list | tuple):
        return [_describe(each, depth + 1) for each in value]
    if isinstance(value, set | frozenset):
        return sorted(repr(_describe(each, depth + 1)) for each in value)
    if name := getattr(value, "__qualname__", None):  # It is a function or a class.
        return str(name)
    attributes = {name: each for name, each in getattr(value, "__dict__", {}).items() if _is_setting(name)}
    return type(value).__qualname__, _hash_remote_code(type(value)), _describe(attributes, depth)


def _is_setting(name: str) -> bool:
    return not name.startswith("_") and not any(word in name for word in _IGNORED_WORDS)


def _hash_remote_code(kind: type) -> list[str]:
    """Hash the source files that a class has from the model's repository (``--trust-remote-code``), with their imports."""
    files: set[str] = set()
    for base in kind.__mro__:
        if base.__module__.startswith(_REMOTE_CODE):
            from transformers.dynamic_module_utils import get_relative_import_files

            # This is the copy that transformers has imported, and not the file in the model's directory.
            source = str(sys.modules[base.__module__].__file__)
            files.update([source, *get_relative_import_files(source)])
    return sorted(hashlib.sha256(Path(each).read_bytes()).hexdigest() for each in files)
