"""Writes the charts of ``--plot``. matplotlib is optional, so it is imported on use."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING

from kvferry.errors import ConfigError

if TYPE_CHECKING:
    from matplotlib.figure import Figure

# Text stays text in an SVG, which keeps the file small, and element IDs are reproducible.
_STYLE = {"svg.fonttype": "none", "svg.hashsalt": "kvferry", "font.size": 9}


def check_plot_file(file: Path) -> None:
    """Raise ConfigError if matplotlib is missing, or if ``file`` has an unsupported format or no parent directory."""
    if find_spec("matplotlib") is None:
        raise ConfigError("--plot needs matplotlib, which is not installed", hint="Install it: pip install 'kvferry[bench]'")
    from matplotlib.backend_bases import FigureCanvasBase

    if file.suffix and file.suffix[1:].lower() not in FigureCanvasBase.get_supported_filetypes():
        raise ConfigError(f"--plot does not support the format {file.suffix}", hint="Use .png, .svg or .pdf.")
    if not file.parent.is_dir():
        raise ConfigError(f"cannot write the chart to {file}", why=f"the directory {file.parent} does not exist")


@contextmanager
def write_figure(file: Path, width: float, height: float) -> Iterator[Figure]:
    """Yield a figure of this size in inches, then save it in the format of the file's suffix. Raises ConfigError."""
    from matplotlib import style
    from matplotlib.figure import Figure

    with style.context(_STYLE):
        figure = Figure(figsize=(width, height), layout="constrained")
        yield figure
        try:
            figure.savefig(file)
        except OSError as error:
            raise ConfigError(f"cannot write the chart to {file}", why=error.strerror or str(error)) from error
