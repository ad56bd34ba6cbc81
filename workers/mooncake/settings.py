"""Reads the settings of the Mooncake API from the environment, because an engine passes on only Mooncake's own."""

from __future__ import annotations

import json
import os
from typing import Any

from kvferry.errors import ConfigError

VERSIONS = ("0.3.13", "0.3.14")
"""The releases of Mooncake whose rules the API can follow. The last is the default."""

_NAMESPACE = "KVFERRY_MOONCAKE_NAMESPACE"
_OPTIONS = "KVFERRY_MOONCAKE_OPTIONS"
_OPTION_TYPES: dict[str, tuple[type, ...]] = {
    "local_rank": (int,),
    "mooncake_version": (str,),
    "replace": (bool,),
    "timeout": (int, float),
    "value_block_bytes": (int, str),
}


def read_client_options() -> dict[str, Any]:
    """Return arguments for ``MooncakeClient``. Raises ConfigError if the namespace is missing or an option is invalid."""
    if not (namespace := os.environ.get(_NAMESPACE, "").strip()):
        why = "Mooncake's keys do not identify the model, so another model could read this one's KV"
        hint = "Name the weights, the KV dtype and the parallel sizes, as in ernie-4.5-21b-r3-bf16-tp2."
        raise ConfigError(f"{_NAMESPACE} is not set", why=why, hint=hint)
    try:
        options = json.loads(os.environ.get(_OPTIONS, "").strip() or "{}")
    except ValueError as error:
        raise ConfigError(f"{_OPTIONS} is not JSON", why=str(error)) from None
    hint = f"It must be an object with any of: {', '.join(_OPTION_TYPES)}."
    if not isinstance(options, dict):
        raise ConfigError(f"{_OPTIONS} is invalid", hint=hint)
    for name, value in options.items():
        if type(value) not in _OPTION_TYPES.get(name, ()):
            raise ConfigError(f"{_OPTIONS} is invalid", why=f"{name!r} is unknown or has the wrong type", hint=hint)
    if "mooncake_version" in options:
        options["mooncake_version"] = _parse_version(options["mooncake_version"])
    return {**options, "namespace": namespace}


def _parse_version(text: str) -> str:
    version = text.strip().removeprefix("v").partition(".post")[0]
    if version not in VERSIONS:
        raise ConfigError(f"{_OPTIONS} is invalid", why=f"mooncake_version must be {' or '.join(VERSIONS)}, got {text!r}")
    return version
