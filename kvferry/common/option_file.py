"""Reads option values from the TOML file that ``--config`` names.

Top-level keys apply to whichever command reads the file. A table such as ``[router]`` or ``[bench.transfer]`` applies only to
that command, and overrides them.
"""

from __future__ import annotations

import difflib
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

from kvferry.common.text_files import parse_toml, read_file
from kvferry.errors import ConfigError

COMMANDS = (
    "bench",
    "blocks",
    "certs",
    "daemon",
    "demo",
    "doctor",
    "drain",
    "init",
    "links",
    "router",
    "sim",
    "status",
    "token",
    "up",
    "verify",
    "weights",
    "withdraw",
    "worker",
)
_COMMAND_GROUPS = ("bench", "blocks", "sim")


def read_option_file(path: Path, command: Sequence[str], fields: Mapping[str, str], lists: Collection[str]) -> dict[str, str]:
    """Return the file's values for one command by field name, as they would be written on the command line.

    Args:
        command: The words of the command, such as ``("bench", "transfer")``.
        fields: The field name for each accepted key. Keys are spelled with hyphens.
        lists: The fields that accept an array or a table.

    Raises:
        ConfigError: The file is unreadable or malformed, or has an unknown key.
    """
    try:
        table = parse_toml(read_file(path))
        settings = {}
        for depth in range(len(command) + 1):
            entries = _normalize_keys(table)
            tables = {key for key, value in entries.items() if isinstance(value, dict) and fields.get(key) not in lists}
            has_subcommands = depth == 1 and command[0] in _COMMAND_GROUPS
            for key in sorted(tables):
                if not has_subcommands and (depth or key not in COMMANDS):
                    raise ValueError(f"unknown table {key!r}{_suggest(key, COMMANDS) or '; tables are named after commands'}")
            for key in sorted(entries.keys() - tables):
                if key not in fields:
                    hint = _suggest(key, fields) or "; put options of other commands in their tables, such as [daemon]"
                    raise ValueError(f"kvferry {' '.join(command)} has no option {key!r}{hint}")
                settings[fields[key]] = _format_value(key, entries[key], is_list=fields[key] in lists)
            table = entries[command[depth]] if depth < len(command) and command[depth] in tables else {}
    except ValueError as error:
        raise ConfigError(f"cannot use the configuration file {path}", why=str(error)) from None
    return settings


def _normalize_keys(table: Mapping[str, Any]) -> dict[str, Any]:
    entries: dict[str, Any] = {}
    for spelling, value in table.items():
        if (key := spelling.strip().lower().replace("_", "-").removeprefix("--")) in entries:
            raise ValueError(f"{key!r} is set twice")
        entries[key] = value
    return entries


def _suggest(key: str, known: Collection[str]) -> str:
    return "".join(f" (did you mean {close!r}?)" for close in difflib.get_close_matches(key, known, n=1, cutoff=0.7))


def _format_value(key: str, value: object, *, is_list: bool = False) -> str:
    if is_list and isinstance(value, list):
        return ",".join(_format_value(key, item) for item in value)
    if is_list and isinstance(value, dict):
        return ",".join(f"{name}={_format_value(key, item)}" for name, item in value.items())
    if not isinstance(value, str | int | float):
        raise ValueError(f"{key!r} has a {type(value).__name__} where a string, number or boolean is expected")
    return str(value).lower() if isinstance(value, bool) else str(value)
