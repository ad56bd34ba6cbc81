"""Reads the commands of the manual's walkthroughs, so that tests run them as written."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]


def read_blocks(page, language):
    """Return the text of each code block in ``language`` on a page under docs/."""
    return re.findall(rf"```{language}\n(.*?)```", (ROOT / "docs" / page).read_text(), re.DOTALL)


def read_sessions(page):
    """Return the command and the output of each ``console`` block. A line that ends in a backslash continues the command."""
    return [re.fullmatch(r"\$ (.*?[^\\])\n(.*)", block, re.DOTALL).groups() for block in read_blocks(page, "console")]
