"""Fails a test for each break of the latest release that ``breaks.toml`` does not list."""

import tomllib
from pathlib import Path

import pytest

BREAKS = tomllib.loads(Path(__file__).with_suffix(".toml").read_text())


def assert_none(problems):
    if lines := [line for line in problems if not line.strip().startswith(tuple(BREAKS))]:
        pytest.fail("\n".join(lines), pytrace=False)
