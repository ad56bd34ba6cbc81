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
    (native / "module.cpp").touch()
    (native / "module.hpp").touch()
    return tmp_path


def test_pip_fails_and_names_the_package_of_a_missing_compiler(project):
    (project / "pyproject.toml").write_text('[project]\nname = "sample"\nversion = "1"\n')
    env = {**os.environ, "CC": "false", "CXX": "missing-compiler"}
    command = [sys.executable, "-m", "pip", "install", "--quiet", "--no-index", "--no-build-isolation", "--target=installed", "."]
    result = subprocess.run(command, cwd=project, env=env, capture_output=True, text=True, check=False)
    assert result.returncode == 1
    assert "Install the package g++" in result.stderr


def build_with(project, script, **variables):
    """Build with a compiler that runs the shell ``script`` for each object, whose path is in ``$2``."""
    compiler = project / "compiler"
    compiler.write_text(f'case "$*" in *" -c "*) ;; *) exit 0;; esac\nwhile [ "$1" != -o ]; do shift; done\n{script}\n')
    env = {**os.environ, "CXX": "sh compiler", **variables}
    command = [sys.executable, "setup.py", "--quiet", "build_ext"]
    return subprocess.run(command, cwd=project, env=env, capture_output=True, text=True, check=False)


def test_objects_of_a_killed_compiler_are_compiled_again(project):
    assert "MAX_JOBS=1" in build_with(project, 'touch "$2"; kill -KILL $$').stderr
    build_with(project, 'echo complete >"$2"')
    assert [path.read_text() for path in project.rglob("*.o")] == ["complete\n"] * 2


@pytest.mark.parametrize(
    ("header", "package"), [("Python.h", "python3-dev"), ("infiniband/verbs.h", "libibverbs-dev"), ("xxhash.h", "libxxhash-dev")]
)
def test_failed_build_names_the_package_of_a_missing_header(project, header, package):
    result = build_with(project, f"echo 'a.h:1:2: fatal error: {header}: No such file or directory' >&2; exit 1")
    assert result.returncode == 1
    assert f"Install the package {package} " in result.stderr


def test_max_jobs_limits_concurrent_compilers(project):
    build_with(project, 'echo start >>log; sleep 0.1; echo end >>log; touch "$2"', MAX_JOBS="1")
    assert (project / "log").read_text().split() == ["start", "end"] * 2
    assert "invalid MAX_JOBS 'few'" in build_with(project, "", MAX_JOBS="few").stderr
