"""Validated access to an object of a ``config.json``, whose keys differ between model families."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from kvferry.sim.traces.request import describe

_MAX_COUNT = 10_000_000


@dataclass(frozen=True, slots=True)
class Fields:
    """A JSON object. The methods treat null as missing, and raise ValueError that names the key."""

    values: Mapping[str, Any]

    def find(self, *names: str) -> str | None:
        """Return the first of ``names`` that has a value."""
        return next((name for name in names if self.values.get(name) is not None), None)

    def get_size(self, *names: str, default: int | None = None, maximum: int = _MAX_COUNT) -> int:
        """Return the positive number under the first of ``names`` that has a value. Without ``default``, one is required."""
        if name := self.find(*names):
            return _parse_count(name, self.values[name], 1, maximum)
        if default is None:
            raise ValueError(f"{names[0]} is missing")
        return default

    def get_count(self, *names: str, default: int = 0) -> int:
        """Return an optional number that may be 0."""
        name = self.find(*names)
        return _parse_count(name, self.values[name], 0, _MAX_COUNT) if name else default

    def get_flag(self, name: str, *, default: bool = False) -> bool:
        value = self.values.get(name)
        if value is None:
            return default
        if value not in (True, False):
            raise ValueError(f"{name} must be true or false, got {describe(value)}")
        return bool(value)

    def get_text(self, *names: str) -> str:
        """Return an optional string without surrounding spaces."""
        text: str = self._get_typed(names, str, "a string")
        return text.strip()

    def get_list(self, *names: str) -> list[Any]:
        items: list[Any] = self._get_typed(names, list, "an array")
        return items

    def get_object(self, *names: str) -> Fields:
        return Fields(self._get_typed(names, dict, "an object"))

    @property
    def model_type(self) -> str:
        return self.get_text("model_type").lower()

    def _get_typed(self, names: tuple[str, ...], kind: type, expected: str) -> Any:
        name = self.find(*names)
        if name is None:
            return kind()
        if not isinstance(self.values[name], kind):
            raise ValueError(f"{name} must be {expected}, got {describe(self.values[name])}")
        return self.values[name]


def _parse_count(name: str, value: object, minimum: int, maximum: int) -> int:
    if isinstance(value, int | float | str) and not isinstance(value, bool):
        with suppress(ValueError, OverflowError):
            number = int(value) if isinstance(value, str) else value
            if number == int(number) and minimum <= number <= maximum:
                return int(number)
    raise ValueError(f"{name} must be a whole number from {minimum} to {maximum:,}, got {describe(value)}")
