"""Tests for how setup.py handles a failing compiler."""

import os
import shutil
import subprocess
import sys

import pytest


@pytest.mark.parametrize(
    ("value", "status", "message"),
    [
        *((value, 0, "pure-Python fallback") for value in ("", "0", "False", "no", " off ")),
        *((value, 1, "error:") for value in ("1", "TRUE")),
        ("maybe", 1, "invalid KVFERRY_REQUIRE_CORE 'maybe'"),
    ],
)
def test_require_core_setting_makes_a_failed_native_build_fatal(value, status, message, tmp_path, pytestconfig):
    shutil.copy(pytestconfig.rootpath / "setup.py", tmp_path)
    native = tmp_path / "kvferry/native"
    native.mkdir(parents=True)
    (common := tmp_path / "kvferry/common").mkdir()
    shutil.copy(pytestconfig.rootpath / "kvferry/common/values.py", common)
    (native / "module.cpp").touch()
    (native / "module.hpp").touch()
    env = {**os.environ, "CC": "false", "CXX": "false", "KVFERRY_REQUIRE_CORE": value}
    command = [sys.executable, "setup.py", "--quiet", "build_ext"]
    result = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=False)
    assert result.returncode == status, result
    assert message in result.stderr
