"""Tests for how setup.py handles a failing compiler."""

import os
import shutil
import subprocess
import sys

import pytest


@pytest.fixture
def project(tmp_path, pytestconfig):
    shutil.copy(pytestconfig.rootpath / "setup.py", tmp_path)
    native = tmp_path / "kvferry/native"
    native.mkdir(parents=True)
    (common := tmp_path / "kvferry/common").mkdir()
    shutil.copy(pytestconfig.rootpath / "kvferry/common/values.py", common)
    (native / "module.cpp").touch()
    (native / "module.hpp").touch()
    return tmp_path


def test_pip_shows_that_the_core_was_not_built(project):
    (project / "pyproject.toml").write_text('[project]\nname = "sample"\nversion = "1"\n')
    env = {**os.environ, "CC": "false", "CXX": "false", "KVFERRY_REQUIRE_CORE": ""}
    command = [sys.executable, "-m", "pip", "install", "--quiet", "--no-index", "--no-build-isolation", "--target=installed", "."]
    result = subprocess.run(command, cwd=project, env=env, capture_output=True, text=True, check=True)
    assert result.stderr.count("cannot build its native core") == 1
    assert "--force-reinstall" in result.stderr


@pytest.mark.parametrize(
    ("value", "status", "message"),
    [
        *((value, 0, "pure-Python fallback") for value in ("", "0", "False", "no", " off ")),
        *((value, 1, "error:") for value in ("1", "TRUE")),
        ("maybe", 1, "invalid KVFERRY_REQUIRE_CORE 'maybe'"),
    ],
)
def test_require_core_setting_makes_a_failed_native_build_fatal(value, status, message, project):
    env = {**os.environ, "CC": "false", "CXX": "false", "KVFERRY_REQUIRE_CORE": value}
    command = [sys.executable, "setup.py", "--quiet", "build_ext"]
    result = subprocess.run(command, cwd=project, env=env, capture_output=True, text=True, check=False)
    assert result.returncode == status, result
    assert message in result.stderr


def build_with(project, script, **variables):
    """Build with a compiler that runs the shell ``script`` for each object, whose path is in ``$2``."""
    compiler = project / "compiler"
    compiler.write_text(f'case "$*" in *" -c "*) ;; *) exit 1;; esac\nwhile [ "$1" != -o ]; do shift; done\n{script}\n')
    env = {**os.environ, "CXX": "sh compiler", "KVFERRY_REQUIRE_CORE": "", **variables}
    command = [sys.executable, "setup.py", "--quiet", "build_ext"]
    return subprocess.run(command, cwd=project, env=env, capture_output=True, text=True, check=False)


def test_objects_of_a_killed_compiler_are_compiled_again(project):
    assert "MAX_JOBS=1" in build_with(project, 'touch "$2"; kill -KILL $$').stderr
    build_with(project, 'echo complete >"$2"')
    assert [path.read_text() for path in project.rglob("*.o")] == ["complete\n"] * 2


def test_warning_gives_the_first_error_of_the_compiler(project):
    result = build_with(project, "echo 'a.h:1:2: fatal error: Python.h: No such file or directory' >&2; exit 1")
    assert "Cause: Python.h: No such file or directory" in result.stderr


def test_max_jobs_limits_concurrent_compilers(project):
    build_with(project, 'echo start >>log; sleep 0.1; echo end >>log; touch "$2"', MAX_JOBS="1")
    assert (project / "log").read_text().split() == ["start", "end"] * 2
    assert "invalid MAX_JOBS 'few'" in build_with(project, "", MAX_JOBS="few").stderr
