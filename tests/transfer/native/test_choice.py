"""KVFERRY_NATIVE and KVFERRY_REQUIRE_CORE select the implementation when ``kvferry.transfer.native`` is imported."""

import importlib.util
import os
import subprocess
import sys
from pathlib import Path

import pytest

from kvferry.common.options import native_allowed, native_required

CORE = "kvferry.native._core"
FALLBACK = "kvferry.transfer.native.fallback.endpoint"
SPELLINGS = [
    *((text, True) for text in ("1", "true", "True", "yes", "Y", "on", "ON", " 1\n")),
    *((text, False) for text in ("0", "false", "FALSE", "no", "n", "off", "Off", " 0 ")),
]


def import_native(*, hide_core=False, **variables):
    """Import the package in a fresh process, which prints the module of ``Endpoint`` and then ``DETAIL``."""
    code = f"import sys; sys.modules[{CORE!r}] = None; " if hide_core else ""
    code += "import kvferry.transfer.native as n; print(n.Endpoint.__module__); print(n.DETAIL)"
    environ = os.environ | {"KVFERRY_NATIVE": "", "KVFERRY_REQUIRE_CORE": ""} | variables
    root = Path(__file__).parents[3]
    return subprocess.run([sys.executable, "-c", code], env=environ, cwd=root, capture_output=True, text=True, check=False)


@pytest.mark.parametrize(("text", "expected"), [*SPELLINGS, ("", True), (" ", True), ("auto", True)])
def test_kvferry_native_environment_variable_accepts_ordinary_spellings(text, expected):
    assert native_allowed({"KVFERRY_NATIVE": text}) is expected


@pytest.mark.parametrize(("text", "expected"), [*SPELLINGS, ("", False), (" ", False)])
def test_environment_variable_that_requires_the_native_library_accepts_common_boolean_spellings(text, expected):
    assert native_required({"KVFERRY_REQUIRE_CORE": text}) is expected


def test_native_core_is_allowed_but_not_required_by_default():
    assert native_allowed({})
    assert not native_required({})


@pytest.mark.skipif(importlib.util.find_spec(CORE) is None, reason="the native core is not built")
def test_native_core_is_selected_by_default_if_it_is_built():
    result = import_native()
    assert result.stdout.splitlines() == [CORE, "native core"], result.stderr


@pytest.mark.parametrize("text", ["off", "0"])
def test_disabling_native_selects_the_fallback(text):
    result = import_native(KVFERRY_NATIVE=text)
    assert result.stdout.splitlines() == [FALLBACK, "python twin (KVFERRY_NATIVE=off)"], result.stderr


def test_python_fallback_is_used_if_the_native_extension_is_missing_and_explicitly_not_required():
    result = import_native(hide_core=True, KVFERRY_REQUIRE_CORE="0")
    assert "python twin (the native core cannot be loaded: " in result.stdout, result.stderr


def test_error_for_a_missing_native_core_names_the_environment_variable_that_requires_it():
    result = import_native(hide_core=True, KVFERRY_REQUIRE_CORE="true")
    assert result.returncode != 0
    assert "KVFERRY_REQUIRE_CORE" in result.stderr.splitlines()[-1]


@pytest.mark.parametrize("variable", ["KVFERRY_NATIVE", "KVFERRY_REQUIRE_CORE"])
def test_import_fails_if_a_variable_that_selects_the_native_implementation_has_an_invalid_value(variable):
    error = import_native(**{variable: "maybe"}).stderr.partition("kvferry.errors.ConfigError")[2]
    assert variable in error
    assert "'maybe'" in error
