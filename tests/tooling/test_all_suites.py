"""Tests for scripts/test-all, with a fake ``make`` and a fake machine."""

import os
import re
import shutil
import subprocess

import pytest
import yaml


@pytest.fixture
def run_all(tmp_path, pytestconfig):
    """Return a function that runs the script with the given shell scripts as programs, and returns its status and summary."""
    (tmp_path / "scripts").mkdir()
    shutil.copy(pytestconfig.rootpath / "scripts/test-all", tmp_path / "scripts")

    def run(*arguments, **scripts):
        for name, script in ({"make": "", "conda": "", "unshare": "", "id": "echo 0", "df": "echo 99"} | scripts).items():
            (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
            (tmp_path / name).chmod(0o755)
        env = {**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}", "KVFERRY_RDMA_VM": "launcher"}
        result = subprocess.run([tmp_path / "scripts/test-all", *arguments], env=env, capture_output=True, text=True, check=False)
        rows = re.findall(r"^(.+?) +(passed|FAILED|skipped) +\d+:\d\d *(.*)$", result.stdout, re.MULTILINE)
        return result.returncode, {name: (outcome, why) for name, outcome, why in rows}

    return run


def test_every_suite_of_the_makefile_is_run(run_all, pytestconfig):
    source = "".join(path.read_text() for path in [pytestconfig.rootpath / "Makefile", *pytestconfig.rootpath.glob("make/*.mk")])
    targets = set(re.findall(r"^([a-z0-9-]+):.*## ", source, re.MULTILINE))
    suites = {target for target in targets if target.startswith(("test", "sim", "sanitize", "fuzz", "chaos", "pressure"))}
    status, summary = run_all()
    assert (status, set(summary.values())) == (0, {("passed", "")})
    assert {name.split()[0] for name in summary} == suites - {"test-all", "test-ci"} | {"lint", "lint-ui"}


def test_scheduled_workflow_covers_every_suite(run_all, pytestconfig):
    workflow = yaml.safe_load((pytestconfig.rootpath / ".github/workflows/test-all.yaml").read_text())
    groups = workflow["jobs"]["suites"]["strategy"]["matrix"]["group"]
    assert [name for group in groups for name in run_all(group)[1]] == list(run_all()[1])
    assert run_all("unknown") == (2, {})


def test_failed_suite_does_not_stop_the_others_and_only_the_rdma_suite_gets_the_vm_launcher(run_all):
    status, summary = run_all("core", make='[ -z "$KVFERRY_RDMA_VM" ] && [ "$1" != test ]')
    assert (status, [name for name in summary if summary[name][0] != "passed"]) == (1, ["test", "test-rdma"])


def test_skipped_suites_say_why(run_all):
    status, summary = run_all(unshare="exit 1", df="echo 3", make='[ "$1" != test-net ]')
    assert status == 0
    assert summary["test-net"] == ("skipped", "needs network namespaces")
    assert summary["test-images"] == ("skipped", "needs root, with the right to create namespaces")
    assert summary["test-cuda"] == ("skipped", "needs 10 GB of free disk space")
    assert summary["test"] == ("passed", "")
