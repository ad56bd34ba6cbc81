"""Reads the options of ``kvferry daemon`` from a dictionary, and writes them as flags. Pure (no I/O)."""

from __future__ import annotations

import difflib
import json
import re
from collections.abc import Iterator, Mapping
from functools import cache

from kvferry.common.options import Option, grouped_options
from kvferry.common.values import parse_bool
from kvferry.config import DaemonConfig
from kvferry.errors import ConfigError

_RESERVED = ("ready_fd", "die_with_parent", "log_format")


def parse_sidecar_setting(value: object) -> dict[str, object] | None:
    """Parse an engine's ``sidecar`` setting, a boolean or a mapping, into options of ``kvferry daemon``. False gives None.

    Raises ValueError, whose message never includes an option's value, because that may be a secret.
    """
    if isinstance(value, bool):
        return {} if value else None
    if not isinstance(value, Mapping):
        raise ValueError("expected true, false or an object with options of `kvferry daemon`")
    options = normalize_options(value)
    known = [*list_options(), "config"]
    for name, each in options.items():
        if name in _RESERVED:
            raise ValueError(f"the engine sets {name} itself")
        if name not in known:
            close = "".join(f" (did you mean {match}?)" for match in difflib.get_close_matches(name, known, n=1))
            raise ValueError(f"{name} is not an option of `kvferry daemon`{close}")
        if isinstance(each, bool) and not (name in list_options() and list_options()[name].is_switch):
            raise ValueError(f"{name} takes a value, not true or false")
    return options


def read_sidecar_variable(environ: Mapping[str, str]) -> dict[str, object] | None:
    """Parse ``KVFERRY_SIDECAR`` as a ``sidecar`` setting. Raises ConfigError if it is invalid."""
    text = environ.get("KVFERRY_SIDECAR", "").strip() or "false"
    try:
        return parse_sidecar_setting(json.loads(text) if text.startswith("{") else parse_bool(text))
    except ValueError as error:
        hint = 'Set it to true, or to options of `kvferry daemon` in JSON, such as {"store_bytes": "8GiB"}.'
        raise ConfigError("KVFERRY_SIDECAR is invalid", why=str(error), hint=hint) from None


def normalize_options(options: Mapping[str, object]) -> dict[str, object]:
    """Normalize option names such as ``--store-bytes`` to ``store_bytes``, and drop the options whose value is None."""
    return {name.lstrip("-").replace("-", "_"): value for name, value in options.items() if value is not None}


def format_flags(options: Mapping[str, object]) -> Iterator[str]:
    for name, value in options.items():
        yield f"--{name.replace('_', '-')}={format_value(value)}"


def name_settings(message: str) -> str:
    """Rewrite an error ``message`` so that each sidecar flag also shows the name of the setting that the user wrote."""

    def name(flag: re.Match[str]) -> str:
        setting = flag[1].replace("-", "_")
        return f"{setting} ({flag[0]})" if setting in list_options() else flag[0]

    return re.sub(r"(?<![\w(-])--([a-z][a-z-]*)(?![\w=-])", name, message)


def format_value(value: object) -> str:
    if isinstance(value, Mapping):
        return ",".join(f"{name}={each}" for name, each in value.items())
    if isinstance(value, list | tuple):
        return ",".join(map(str, value))
    return str(value).lower() if isinstance(value, bool) else str(value)


@cache
def list_options() -> dict[str, Option]:
    return {each.name: each for group in grouped_options(DaemonConfig).values() for each in group}
