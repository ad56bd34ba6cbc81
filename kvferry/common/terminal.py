"""The console of every command. It prints a ``str`` literally and on one line, because it may come from a user or a peer.

Styles and line breaks therefore need a ``Text``, which :func:`styled` and :func:`join_lines` build.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from rich.console import Console
from rich.text import Text

from kvferry.common.printable import escape_unprintable


class _LiteralConsole(Console):
    def render_str(self, text: str, **options: Any) -> Text:
        """Convert an argument of ``print``, or a table's cell or title, without markup, emoji codes or highlighting."""
        literal = {**options, "markup": False, "emoji": False, "highlight": False}
        return super().render_str(escape_unprintable(text), **literal)


def create_console(*, stderr: bool = False, piped_width: int | None = None) -> Console:
    """Return a console that is as wide as the terminal, or ``piped_width`` if its output goes elsewhere."""
    console = _LiteralConsole(stderr=stderr)
    if piped_width is not None and not console.file.isatty():
        console.width = piped_width
    return console


def styled(text: str, style: str = "") -> Text:
    """Return ``text`` as one literal line. Use it also for status lines, in which rich would parse a ``str`` as markup."""
    return Text(escape_unprintable(text), style)


def join_lines(lines: Iterable[str | Text]) -> Text:
    return Text("\n").join(styled(line) if isinstance(line, str) else line for line in lines)
