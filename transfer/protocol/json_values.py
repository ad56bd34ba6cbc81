"""Validate values in JSON bodies received from a peer. Pure (no I/O).

Every function except :func:`dump` raises ValueError or TypeError for invalid input.
"""

from __future__ import annotations

import json
from typing import Any

__all__ = ["MAX_NAME", "dump", "flag", "load", "mapping", "name", "number", "numbers", "seconds"]

MAX_NAME = 256
"""Maximum length in characters of an identifier in a peer's message, such as a node ID or a port name."""


def dump(fields: dict[str, Any]) -> bytes:
    return json.dumps(fields, sort_keys=True).encode()


def load(body: bytes) -> dict[str, Any]:
    fields = json.loads(body)
    if not isinstance(fields, dict):
        raise TypeError("the body is not a JSON object")
    return fields


def numbers(value: Any, count: int) -> Any:
    """Validate a JSON list of ``count`` unsigned integers: a 64-bit memory address, then 32-bit values such as its rkey."""
    if not isinstance(value, list) or len(value) != count:
        raise ValueError(f"expected a list of {count} numbers")
    return (number(value[0], 1 << 64), *(number(each, 1 << 32) for each in value[1:]))


def number(value: Any, limit: int) -> int:
    if type(value) is not int or not 0 <= value < limit:
        raise ValueError(f"the value is not an integer in [0, {limit})")
    return value


def mapping(value: Any) -> dict[str, Any]:
    if not isinstance(value, dict):
        raise TypeError("expected a JSON object")
    return value


def name(value: Any) -> str:
    if not isinstance(value, str) or not 0 < len(value) <= MAX_NAME or not value.isprintable():
        raise ValueError(f"a name must have 1 to {MAX_NAME} printable characters")
    return value


def flag(value: Any) -> bool:
    if type(value) is not bool:
        raise ValueError("expected true or false")
    return value


def seconds(value: Any) -> float:
    if type(value) is not float or not 0 <= value < 1e9:
        raise ValueError("expected a duration in seconds, as a float in [0, 1e9)")
    return value
