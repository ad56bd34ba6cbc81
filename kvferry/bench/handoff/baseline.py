"""Runs the benchmark's processes on another checkout of kvferry."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from pathlib import Path

from kvferry.errors import ConfigError

_DRIVERS = Path("kvferry/bench/handoff/drivers")


def check_checkout(checkout: Path) -> None:
    """Raise ConfigError unless the drivers can run on ``checkout``."""
    what = f"cannot use {checkout} as --baseline"
    if not (checkout / _DRIVERS.parent / "noop.py").is_file():
        raise ConfigError(what, why="it is not a checkout of kvferry that has `bench handoff`")
    if not any(checkout.glob("*/native/_core*.so")):  # Releases have it under transfer/.
        raise ConfigError(what, why="its native core is not built", hint="Run `python setup.py build_ext --inplace` there.")


@contextlib.contextmanager
def importing_from(checkout: Path, directory: Path) -> Iterator[None]:
    """Make processes that are spawned in this block import kvferry from ``checkout``, except for this checkout's drivers.

    They inherit ``sys.path``, which leads to a tree of symbolic links in ``directory``.
    """
    (directory / _DRIVERS.parent).mkdir(parents=True)
    (directory / _DRIVERS).symlink_to(Path(__file__).with_name(_DRIVERS.name))
    for package in _DRIVERS.parents[:-1]:
        for entry in (checkout.resolve() / package).iterdir():
            if not (link := directory / package / entry.name).exists():
                link.symlink_to(entry)
    sys.path.insert(0, str(directory))
    try:
        yield
    finally:
        sys.path.remove(str(directory))
