"""Selects the Python binding of libibverbs: pyverbs 44 or later if this Python can load it, and otherwise kvferry's own."""

from __future__ import annotations

import importlib
import importlib.util
import logging
import shlex
import sys
from collections.abc import Sequence
from importlib.machinery import PathFinder
from pathlib import Path
from types import ModuleType
from typing import Any

from kvferry.errors import ConfigError
from kvferry.transfer.verbs.libibverbs import abi, objects

_FOLDERS = (
    "/usr/lib/python3/dist-packages",  # Debian and Ubuntu install pyverbs here.
    f"/usr/lib64/python3.{sys.version_info.minor}/site-packages",  # Fedora, RHEL and SUSE install system packages here.
)
_CLASSES = {
    "cq": ("CQ", "CompChannel"),
    "device": ("Context",),
    "mr": ("MW", "MWBindInfo"),
    "pd": ("PD",),
    "pyverbs_error": ("PyverbsRDMAError",),
    "qp": ("QP", "QPAttr", "QPCap", "QPInitAttr"),
    "wr": ("SGE", "SendWR"),
}
_MODULES = {name: f"pyverbs.{module}" for module, names in _CLASSES.items() for name in names}


class _Pyverbs:
    """The classes of pyverbs in one namespace."""

    def __getattr__(self, name: str) -> Any:
        return getattr(importlib.import_module(_MODULES[name]), name)


def choose_binding() -> tuple[Any, str]:
    """Return a namespace with the classes of pyverbs that kvferry uses, and a description of it.

    Raises:
        ConfigError: libibverbs is not installed or is too old.
    """
    try:
        folder = Path(load().__path__[0])
    except ConfigError as error:
        why = error.what if error.__cause__ is None else f"{error.what}: {error.why}"
    else:
        # Do not use a pyverbs wheel that bundles libibverbs. That copy cannot load the system's providers, and is not the one
        # that the native core calls.
        if not folder.with_name("pyverbs.libs").exists():
            return _Pyverbs(), f"in use, loaded from {folder}"
        why = "pyverbs has its own copy of libibverbs"
    try:
        abi.load_library()
    except (OSError, AttributeError) as error:
        hint = "Run `apt-get install ibverbs-providers` or `dnf install libibverbs`. kvferry needs rdma-core 34 or later."
        raise ConfigError("cannot load libibverbs", why=str(error), hint=hint) from error
    return objects, f"not in use, so kvferry calls libibverbs through ctypes ({why})"


def explain_installation() -> str:
    """Return instructions for installing pyverbs for this Python, or "" if it is in use.

    Raises ConfigError if libibverbs is missing or too old.
    """
    if choose_binding()[0] is not objects:
        return ""
    return (
        f"If Python 3.{sys.version_info.minor} is the distribution's version, run `apt-get install python3-pyverbs` or "
        f"`dnf install python3-pyverbs`. Otherwise run `scripts/install-pyverbs {shlex.quote(sys.executable)}` "
        "in kvferry's source. First uninstall any pyverbs that pip has installed."
    )


def load(folders: Sequence[str] = _FOLDERS) -> ModuleType:
    """Import and return ``pyverbs``, after which its submodules can be imported normally.

    Args:
        folders: System package directories to search if the current environment has no pyverbs.

    Raises:
        ConfigError: pyverbs is not installed or fails to import.
    """
    package = None
    # Importing pyverbs calls logging.basicConfig(). A temporary root handler makes that a no-op, so that the process's logging
    # set-up stays unchanged.
    guard = logging.NullHandler()
    logging.root.addHandler(guard)
    try:
        package = importlib.import_module("pyverbs") if importlib.util.find_spec("pyverbs") else _load_from(folders)
        importlib.import_module("pyverbs.device")
    except ConfigError:
        raise
    except Exception as error:
        # Catch every exception, because Cython reports some binary incompatibilities as ValueError, TypeError or KeyError.
        why = f"{type(error).__name__}: {error}"
        binaries = [str(file) for folder in getattr(package, "__path__", ()) for file in Path(folder).glob("device.*so")]
        if binaries:
            why += f"; {', '.join(binaries)} may not match Python {sys.version.split()[0]} or the installed libibverbs"
        raise ConfigError(
            "cannot load pyverbs",
            why=why,
            hint="Run kvferry with the distribution's python3, and install matching versions of python3-pyverbs and libibverbs1.",
        ) from error
    finally:
        logging.root.removeHandler(guard)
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
