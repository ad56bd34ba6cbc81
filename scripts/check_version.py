"""Usage: check_version.py TAG

Fails unless a release tag, such as v1.2.0 or v1.2.0rc1, names the version of the package and of the chart.
"""

from __future__ import annotations

import re
import sys
from pathlib import Path

_TAG = re.compile(r"v(?P<release>\d+\.\d+\.\d+)(?:(?P<stage>a|b|rc|\.dev)(?P<number>\d+))?")


def list_problems(tag: str, root: Path) -> list[str]:
    """Return a sentence for each version under ``root`` that differs from the tag's."""
    parts = _TAG.fullmatch(tag)
    if parts is None:
        return [f"{tag!r} is not a release tag such as v1.2.0, v1.2.0rc1 or v1.2.0.dev0"]
    version = tag.removeprefix("v")
    # Helm requires semantic versions, which write 1.2.0rc1 as 1.2.0-rc.1.
    semantic = f"{parts['release']}-{parts['stage'].lstrip('.')}.{parts['number']}" if parts["stage"] else version
    problems = []
    for file, key, expected in (
        ("pyproject.toml", "version", version),
        ("docker/chart/Chart.yaml", "appVersion", version),
        ("docker/chart/Chart.yaml", "version", semantic),
    ):
        line = re.search(rf"""^{key}(?: =|:) ["']?([^\s"']+)""", (root / file).read_text(), re.MULTILINE)
        if (actual := line[1] if line else "missing") != expected:
            problems.append(f"{file}: {key} is {actual}, but the tag {tag} needs {expected}")
    return problems


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    sys.exit("\n".join(list_problems(sys.argv[1], Path(__file__).resolve().parent.parent)) or None)
