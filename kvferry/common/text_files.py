"""Reads the small text files that operators write: configuration, API keys and passwords. Errors never quote their content."""

from __future__ import annotations

import codecs
import re
from pathlib import Path
from typing import Any

from kvferry.common.backports import tomllib

_MAX_BYTES = 4 << 20


def read_file(path: Path) -> bytes:
    """Return a file's content. Raises ValueError if it cannot be read or exceeds 4 MiB.

    In the first case, the exception's cause is the OSError.
    """
    try:
        with path.open("rb") as file:
            content = file.read(_MAX_BYTES + 1)
    except OSError as error:
        raise ValueError(error.strerror) from error
    if len(content) > _MAX_BYTES:
        raise ValueError("the file is larger than 4 MiB")
    return content


def parse_secret(content: bytes) -> str:
    """Return the only line of a password or key file, without surrounding whitespace. Raises ValueError."""
    secret = _decode(content).strip()
    if not secret or "\n" in secret:
        raise ValueError("the file must contain exactly one line")
    return secret


def parse_toml(content: bytes) -> dict[str, Any]:
    """Parse a TOML document. Raises ValueError with the position of a syntax error."""
    try:
        return tomllib.loads(_decode(content))
    except tomllib.TOMLDecodeError as error:
        position = re.search(r"at (line \d+, column \d+|end of document)", str(error))
        rule = "a key or table is repeated" if str(error).startswith("Cannot") else 'write name = value, with text in "quotes"'
        raise ValueError(f"invalid TOML {position[0] if position else 'syntax'}: {rule}") from None
    except RecursionError:
        raise ValueError("the TOML is nested too deeply") from None


def _decode(content: bytes) -> str:
    """Decode UTF-8, or the UTF-16 that PowerShell writes, and normalize line endings."""
    is_utf16 = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    try:
        return re.sub(r"\r\n?", "\n", content.decode("utf-16" if is_utf16 else "utf-8-sig"))
    except UnicodeDecodeError:
        raise ValueError("the file is not UTF-8 text") from None
