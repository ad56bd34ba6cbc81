"""Loads pyverbs, the Python binding of libibverbs. Versions 44 and later are supported."""

from __future__ import annotations

import importlib
import importlib.util
import sys
from collections.abc import Sequence
from importlib.machinery import PathFinder
from pathlib import Path
from types import ModuleType

from kvferry.errors import ConfigError

__all__ = ["load"]

_FOLDERS = (
    "/usr/lib/python3/dist-packages",  # Debian, Ubuntu
    f"/usr/lib64/python3.{sys.version_info.minor}/site-packages",  # Fedora, RHEL, SUSE
)


def load(folders: Sequence[str] = _FOLDERS) -> ModuleType:
    """Import and return ``pyverbs``, after which its submodules can be imported normally.

    Args:
        folders: System package directories to search if the current environment has no pyverbs.

    Raises:
        ConfigError: pyverbs is not installed or fails to import.
    """
    package = None
    try:
        package = importlib.import_module("pyverbs") if importlib.util.find_spec("pyverbs") else _load_from(folders)
        importlib.import_module("pyverbs.device")
    except ConfigError:
        raise
    except Exception as error:  # Cython reports some binary incompatibilities as ValueError, TypeError or KeyError.
        why = f"{type(error).__name__}: {error}"
        binaries = [str(file) for folder in getattr(package, "__path__", ()) for file in Path(folder).glob("device.*so")]
        if binaries:
            why += f"; {', '.join(binaries)} may not match Python {sys.version.split()[0]} or the installed libibverbs"
        raise ConfigError(
            "cannot load pyverbs",
            why=why,
            hint="Run kvferry with the distribution's python3, and install matching versions of python3-pyverbs and libibverbs1.",
        ) from error
    return package


def _load_from(folders: Sequence[str]) -> ModuleType:
    """Import pyverbs without extending ``sys.path``, so that other system packages cannot shadow the environment's."""
    spec = PathFinder.find_spec("pyverbs", folders)
    if spec is None or spec.loader is None:
        raise ConfigError(
            "pyverbs is not installed",
            why="kvferry needs it to set up RDMA devices",
            hint="Run `apt-get install python3-pyverbs` or `dnf install python3-pyverbs`.",
        )
    package = importlib.util.module_from_spec(spec)
    sys.modules["pyverbs"] = package
    try:
        spec.loader.exec_module(package)
    except BaseException:
        del sys.modules["pyverbs"]
        raise
    return package
