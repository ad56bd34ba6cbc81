"""Checks of benchmark options. Each keyword argument is named after its option: ``input_tokens`` for ``--input-tokens``."""

from __future__ import annotations

from collections.abc import Sized

from kvferry.errors import ConfigError

__all__ = ["require_at_least", "require_values"]


def require_at_least(minimum: int, **options: int) -> None:
    """Raise ConfigError if an option is below ``minimum``."""
    for name, value in options.items():
        if value < minimum:
            raise ConfigError(f"--{name.replace('_', '-')} must be at least {minimum}, got {value}")


def require_values(**options: Sized) -> None:
    """Raise ConfigError if a list option is empty."""
    for name, values in options.items():
        if len(values) == 0:
            raise ConfigError(f"--{name.replace('_', '-')} needs at least one value")
