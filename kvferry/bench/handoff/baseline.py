"""Runs the benchmark's processes on another checkout of kvferry."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from pathlib import Path

from kvferry.errors import ConfigError


def check_checkout(checkout: Path) -> None:
    """Raise ConfigError unless ``checkout`` can run this benchmark."""
    what = f"cannot use {checkout} as --baseline"
    if not (checkout / "kvferry/bench/handoff/noop.py").is_file():
        raise ConfigError(what, why="it is not a checkout of kvferry that has `bench handoff`")
    if not any(checkout.glob("*/native/_core*.so")):  # Releases have it under transfer/.
        raise ConfigError(what, why="its native core is not built", hint="Run `python setup.py build_ext --inplace` there.")


@contextlib.contextmanager
def importing_from(checkout: Path) -> Iterator[None]:
    """Make processes that are spawned in this block import kvferry from ``checkout``. They inherit ``sys.path``."""
    entry = str(checkout.resolve())
    sys.path.insert(0, entry)
    try:
        yield
    finally:
        sys.path.remove(entry)
