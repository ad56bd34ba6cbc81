"""That core and fallback have one API, and which of the two is taken where something of the core is missing."""

from __future__ import annotations

import importlib
import inspect
import re
import subprocess
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from kvferry.common.options import native_allowed, native_required
from kvferry.transfer import native
from kvferry.transfer.native import fallback

# Imports kvferry.transfer.native where the core cannot be loaded, as where it was not built, and says what was taken.
_WITHOUT_CORE = """
import sys
sys.modules["kvferry.native._core"] = None
from kvferry.transfer import native
print(native.DETAIL)
"""


def imported(program: str, **environ: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-c", program],
        env={"PATH": "", "PYTHONPATH": str(Path(__file__).parents[3]), **environ},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


@pytest.mark.skipif(not native_required(), reason="KVFERRY_REQUIRE_CORE is not set")
def test_native_core_is_loaded_when_the_require_core_variable_is_set() -> None:
    assert ("native core" if native_allowed() else "python twin (KVFERRY_NATIVE=off)") == native.DETAIL


def test_python_fallback_is_used_and_says_why_if_the_native_core_is_missing() -> None:
    done = imported(_WITHOUT_CORE)
    assert done.stdout.startswith("python twin (the native core cannot be loaded: "), done


def test_import_fails_if_the_native_core_is_required_but_missing() -> None:
    done = imported(_WITHOUT_CORE, KVFERRY_REQUIRE_CORE="1")
    assert done.returncode != 0
    assert "_core" in done.stderr


def test_disabling_the_native_core_selects_the_python_fallback_even_if_the_core_is_required() -> None:
    done = imported("from kvferry.transfer import native; print(native.DETAIL)", KVFERRY_NATIVE="off", KVFERRY_REQUIRE_CORE="1")
    assert done.stdout == "python twin (KVFERRY_NATIVE=off)\n", done


def test_transfer_report_says_that_the_pure_python_fallback_is_in_use_and_why() -> None:
    done = imported("from kvferry.transfer.transports.native_link import slowness; print(slowness('tcp'))", KVFERRY_NATIVE="off")
    assert done.stdout == "pure-Python fallback (KVFERRY_NATIVE=off), tcp\n", done


@pytest.fixture
def core() -> ModuleType:
    try:
        return importlib.import_module("kvferry.native._core")
    except ImportError as missing:
        pytest.skip(f"the native core is not built: {missing}")


def public(thing: Any) -> dict[str, Any]:
    return {name: getattr(thing, name) for name in vars(thing) if not name.startswith("_")}


def parameters(thing: Any) -> list[str]:
    """Names in order, with ``*`` before those that are by keyword only, and ``=`` after those that have a default.

    Of the core's functions, from the first line of the docstring, where nanobind writes the signature.
    """
    if type(thing).__module__ == "nanobind":
        found = re.search(r"\((.*)\)", str(thing.__doc__).splitlines()[0])
        assert found is not None, thing
        arguments = re.sub(r"\[[^\[\]]*\]", "", re.sub(r"\[[^\[\]]*\]", "", re.sub(r"\[[^\[\]]*\]", "", found[1])))
        parts = [part.strip() for part in arguments.split(",")]
        return [re.split(r"[:=]", part)[0].strip() + "=" * ("=" in part) for part in parts if part not in ("", "self", "/")]
    out: list[str] = []
    for parameter in inspect.signature(thing).parameters.values():
        if parameter.kind is parameter.KEYWORD_ONLY and "*" not in out:
            out.append("*")
        if parameter.name != "self":
            out.append(parameter.name + "=" * (parameter.default is not parameter.empty))
    return out


@pytest.mark.parametrize("name", ["copy", "checksums", "create_ring", "create_doorbell"])
def test_native_and_pure_python_functions_have_the_same_parameters(core: ModuleType, name: str) -> None:
    assert parameters(getattr(core, name)) == parameters(getattr(fallback, name))


@pytest.mark.parametrize("name", ["Doorbell", "Endpoint", "Link"])
def test_native_and_pure_python_classes_have_the_same_methods(core: ModuleType, name: str) -> None:
    ours = public(getattr(fallback, name))
    theirs = public(getattr(core, name))
    assert set(theirs) == set(ours)
    for method, thing in ours.items():
        if isinstance(thing, property):
            assert not callable(theirs[method]), method
        else:
            assert parameters(theirs[method]) == parameters(thing), method


@pytest.mark.parametrize("name", ["Doorbell", "Endpoint"])
def test_native_and_pure_python_constructors_have_the_same_parameters(core: ModuleType, name: str) -> None:
    assert parameters(getattr(core, name).__init__) == parameters(getattr(fallback, name).__init__)
