"""Checks of benchmark options. Each keyword argument is named after its option: ``input_tokens`` for ``--input-tokens``."""

from __future__ import annotations

from collections.abc import Sized
from importlib.util import find_spec
from pathlib import Path

from kvferry.errors import ConfigError

__all__ = ["check_plot_file", "require_at_least", "require_values"]


def check_plot_file(file: Path) -> None:
    """Raise ConfigError if matplotlib is missing, or if ``file`` has an unsupported format or no parent directory."""
    if find_spec("matplotlib") is None:
        raise ConfigError("--plot needs matplotlib, which is not installed", hint="Install it: pip install 'kvferry[bench]'")
    from matplotlib.backend_bases import FigureCanvasBase

    if file.suffix and file.suffix[1:].lower() not in FigureCanvasBase.get_supported_filetypes():
        raise ConfigError(f"--plot does not support the format {file.suffix}", hint="Use .png, .svg or .pdf.")
    if not file.parent.is_dir():
        raise ConfigError(f"cannot write the chart to {file}", why=f"the directory {file.parent} does not exist")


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
