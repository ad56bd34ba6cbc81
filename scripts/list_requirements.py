"""Usage: list_requirements.py EXTRA...

Prints kvferry's dependencies and those of these extras, as a requirements file.
"""

from __future__ import annotations

import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent


def main(extras: list[str]) -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    requirements = list(project["dependencies"])
    for extra in extras:
        requirements += project["optional-dependencies"][extra]
    print(*requirements, sep="\n")


if __name__ == "__main__":
    main(sys.argv[1:])
