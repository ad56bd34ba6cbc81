"""Tests for the skip guards and the suite definitions."""

import os
import re
import subprocess
import sys
from types import SimpleNamespace

import pytest

from tests.support.suites import EXTENDED_PATHS, LEFT_TO_SLOW_SUITE, SLOW_PATHS, pytest_itemcollected

PASSES = "def test_passes(): pass\n"
NEEDS_GPU = "def test_gpu(): pytest.skip('needs a GPU')\n"
NEEDS_REDIS = "@pytest.mark.skipif(True, reason='needs redis-server')\ndef test_redis(): pass\n"


@pytest.mark.parametrize(
    ("source", "options", "status"),
    [
        pytest.param(NEEDS_REDIS, "", 0, id="no-guards"),
        pytest.param(NEEDS_GPU, "--require-passed", 1, id="all-skipped"),
        pytest.param(NEEDS_GPU, "--require-passed -p xdist.plugin -n1", 1, id="all-skipped-xdist"),
        pytest.param(PASSES + NEEDS_GPU, "--require-passed --require-dependencies", 0, id="missing-hardware"),
        pytest.param(PASSES + NEEDS_REDIS, "--require-dependencies", 1, id="missing-program"),
        pytest.param("pytest.importorskip('absent_module')", "--require-dependencies", 2, id="missing-module"),
    ],
)
def test_pytest_fails_on_a_forbidden_skip_or_if_no_test_ran(source, options, status, tmp_path, pytestconfig):
    (tmp_path / "test_example.py").write_text(f"import pytest\n{source}")
    env = {**os.environ, "PYTHONPATH": str(pytestconfig.rootpath), "PYTEST_ADDOPTS": "", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-p", "tests.support.skip_guards", f"--basetemp={tmp_path}/tmp", *options.split()]
    result = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=False)
    assert result.returncode == status, result
    assert ("no test ran" in result.stdout or "forbids this skip" in result.stdout) == bool(status)


def test_paths_listed_as_slow_or_extended_tests_exist(pytestconfig):
    paths = SLOW_PATHS + LEFT_TO_SLOW_SUITE + EXTENDED_PATHS
    assert [path for path in paths if not (pytestconfig.rootpath / path).exists()] == []


def test_ci_runs_slow_tests_first_but_skips_slow_benchmark_tests(tmp_path, pytestconfig):
    source = "import pytest\ndef test_quick(): pass\n@pytest.mark.slow\ndef test_slow(): pass\n"
    for folder in ("kvferry/bench", "router"):
        (tmp_path / "suite/tests" / folder).mkdir(parents=True)
        (tmp_path / "suite/tests" / folder / f"test_{folder.replace('/', '_')}.py").write_text(source)
    env = {**os.environ, "PYTHONPATH": str(pytestconfig.rootpath), "PYTEST_ADDOPTS": "", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    options = ["-p", "tests.support.suites", "-p", "xdist.plugin", "-n1", "--dist=loadgroup", "-v", "-m", "not extended"]
    command = [sys.executable, "-P", "-m", "pytest", f"--basetemp={tmp_path}/tmp", *options]
    output = subprocess.check_output(command, cwd=tmp_path / "suite", env=env, text=True)
    assert re.findall(r"PASSED tests/(\w+)/.*::test_(\w+)", output) == [
        ("router", "slow"),
        ("kvferry", "quick"),
        ("router", "quick"),
    ]


def test_each_test_belongs_to_exactly_one_suite(tmp_path, pytestconfig):
    source = "import pytest\ndef test_short(): pass\n@pytest.mark.slow\ndef test_long(): pass\n"
    files = {"plain": "tests/test_plain.py", "left": LEFT_TO_SLOW_SUITE[0], "slow": SLOW_PATHS[0]}
    for name in files.values():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(source)
    env = {**os.environ, "PYTHONPATH": str(pytestconfig.rootpath), "PYTEST_ADDOPTS": "", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}

    def collect(*options):
        command = [sys.executable, "-P", "-m", "pytest", "-p", "tests.support.suites", "--collect-only", "-q", *options]
        return set(re.findall(r"(?m)^\S+::\w+$", subprocess.check_output(command, cwd=tmp_path, env=env, text=True)))

    everything = {f"{name}::{test}" for name in files.values() for test in ("test_short", "test_long")}
    quick = collect("--suite=quick")
    assert quick == {f"{files['plain']}::test_short"}
    assert collect("--suite=slow") == everything - quick


@pytest.mark.parametrize(("markers", "expected"), [({}, []), ({"extended": pytest.mark.extended}, [pytest.mark.slow])])
def test_quick_suite_leaves_out_extended_tests(markers, expected, monkeypatch):
    monkeypatch.setattr("tests.support.suites._find_group", lambda item: None)
    added = []
    pytest_itemcollected(SimpleNamespace(nodeid="tests/test_a.py::test", get_closest_marker=markers.get, add_marker=added.append))
    assert added == expected
