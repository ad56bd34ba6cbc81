"""Checks of benchmark options. A keyword argument is named after its option: ``input_tokens`` for ``--input-tokens``."""

from __future__ import annotations

from collections.abc import Sized

from kvferry.errors import ConfigError
from kvferry.kvstore.machine_memory import available_memory


def require_at_least(minimum: int, **options: int) -> None:
    """Raise ConfigError if an option is below ``minimum``."""
    for name, value in options.items():
        if value < minimum:
            raise ConfigError(f"--{name.replace('_', '-')} must be at least {minimum}, got {value}")


def require_memory(nbytes: int, hint: str) -> None:
    """Raise ConfigError if the host or a memory cgroup has less than ``nbytes`` available. ``hint`` says what to lower."""
    available = available_memory()
    if nbytes > available.size:
        raise ConfigError(
            "the benchmark does not fit in memory",
            why=f"it needs about {nbytes / (1 << 30):.1f} GiB, and {available.limit} allows {available.size / (1 << 30):.1f} GiB",
            hint=hint,
        )


def require_values(**options: Sized) -> None:
    """Raise ConfigError if a list option is empty."""
    for name, values in options.items():
        if len(values) == 0:
            raise ConfigError(f"--{name.replace('_', '-')} needs at least one value")
