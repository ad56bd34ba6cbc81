"""Table formatting for ``kvferry blocks``. Tables wrap to fit a terminal; piped output is wide enough to grep."""

from __future__ import annotations

from collections.abc import Collection

from rich.console import Console
from rich.table import Table

from kvferry.common.terminal import create_console

_PIPED_WIDTH = 200
_IDENTIFIER_COLUMNS = ("node", "request", "key")
_UNITS = ((86400.0, "d"), (3600.0, "h"), (60.0, "min"))


def new_console() -> Console:
    return create_console(piped_width=_PIPED_WIDTH)


def new_table(*columns: str, right: Collection[str] = ()) -> Table:
    """Create a borderless table in which the columns named in ``right`` are right-aligned."""
    table = Table(box=None, pad_edge=False, header_style="bold")
    for column in columns:
        no_wrap = column in _IDENTIFIER_COLUMNS  # Users copy identifiers into other commands.
        table.add_column(column, overflow="fold", no_wrap=no_wrap, justify="right" if column in right else "left")
    return table


def ago(seconds: float) -> str:
    """Format a duration for display, such as ``4.2 s``, ``7 min`` or ``3 h``."""
    for size, unit in _UNITS:
        if seconds >= size:
            return f"{seconds / size:.0f} {unit}"
    return f"{seconds:.1f} s"


def size(nbytes: int) -> str:
    """Format a byte count in binary units with three significant digits, such as ``1.25 MiB``."""
    unit = next((power for power in (3, 2, 1) if nbytes >= 1024**power), 0)
    rounded = float(f"{nbytes / 1024**unit:.3g}")  # Printing .3g directly would show 1000 as 1e+03.
    return f"{rounded:g} {('B', 'KiB', 'MiB', 'GiB')[unit]}"
