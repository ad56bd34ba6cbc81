"""Helpers that the codec exported before its conversions were derived."""

from collections.abc import Iterable
from typing import TypeVar

__all__ = ["inverse", "read_blocks", "read_fields"]

K = TypeVar("K")
V = TypeVar("V")


def inverse(table: dict[K, V], value: V, what: str) -> K:
    """Return the key that maps to ``value``. Raises ValueError if there is none."""
    for key, candidate in table.items():
        if candidate == value:
            return key
    raise ValueError(f"unknown {what} {value}")


def read_fields(cls: type[V], message: object) -> V:
    """Build a dataclass from the scalar and repeated scalar fields that have the same names in ``message``."""
    values = (getattr(message, name) for name in cls.__annotations__)
    return cls(*(value if isinstance(value, str | bytes | int | float) else tuple(value) for value in values))


def read_blocks(ids: Iterable[int]) -> tuple[int, ...]:
    return tuple(ids)
