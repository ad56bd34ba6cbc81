"""Tests for the control flow of .ci/run, with a fake ``make``."""

import os
import re
import shutil
import signal
import subprocess
from itertools import accumulate

import pytest

STAGES = (
    "packages",
    "setup",
    "collect",
    "test",
    "test-ci",
    "test-rdma",
    "lint",
    "lint-ui",
    "sanitize-router",
    "setup-vllm",
    "test-wheel",
    "test-ui",
    "test-chart",
    "test-vllm",
    "test-vllm-cpu",
    "test-sglang",
    "sim-vllm",
    "compile-aarch64",
)


def run_ci(root, folder, make_script):
    shutil.copytree(root / ".ci", folder / ".ci")
    make = folder / "make"
    make.write_text(f"#!/bin/sh\n{make_script}\n")
    make.chmod(0o755)
    env = {**os.environ, "PATH": f"{folder}:{os.environ['PATH']}", "KVFERRY_RDMA_VM": "unused"}
    return subprocess.run([folder / ".ci/run"], env=env, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("failing", [None, *STAGES[2:]])
def test_all_stages_run_and_any_failure_fails_ci(failing, tmp_path, pytestconfig):
    result = run_ci(pytestconfig.rootpath, tmp_path, f'case " $* " in *" {failing} "*) echo "E   why"; exit 2;; esac')
    table, _, errors = result.stdout.partition("=== summary ===\n")[2].partition("\n\n")
    summary = dict(line.split()[:2] for line in table.splitlines())
    assert errors == (f"=== errors of {failing} ===\nE   why\n" if failing else "")
    assert (result.returncode, summary.pop("total")) == ((1, "FAILED") if failing else (0, "passed"))
    assert summary == {stage: "FAILED" if stage == failing else "passed" for stage in STAGES}


@pytest.mark.parametrize(("target", "stage"), [("system-packages", "packages"), ("setup", "setup")])
def test_failed_setup_stops_ci(target, stage, tmp_path, pytestconfig):
    result = run_ci(pytestconfig.rootpath, tmp_path, f'[ "$1" != {target} ]')
    assert result.returncode == 1
    assert re.findall(r"^(\S+) +FAILED", result.stdout, re.MULTILINE) == [stage]
    assert "test-ci" not in result.stdout


def test_at_most_three_stages_overlap_and_their_output_does_not_interleave(tmp_path, pytestconfig):
    script = 'case "$*" in fetch-tools | setup | test\\ * | test-ci | *collect*) exit;; esac; '  # These take no lane.
    script += 'echo 1 >>changes; echo "$1 began"; sleep 0.05; echo "$1 ended"; echo -1 >>changes'
    output = run_ci(pytestconfig.rootpath, tmp_path, script).stdout
    assert max(accumulate(map(int, (tmp_path / "changes").read_text().split()))) <= 3
    for stage in STAGES[STAGES.index("test-wheel") :]:
        assert f"=== {stage} ===\n{stage} began\n{stage} ended\n" in output


def test_ci_installs_engines_in_parallel_with_the_tests_and_before_the_stages_that_need_them(tmp_path, pytestconfig):
    script = """case $1 in
        setup-vllm) timeout 60 sh -c 'until [ -e tested ]; do sleep 0.1; done' && touch installed;;
        test-ci) touch tested;;
        *-vllm* | *-sglang) [ -e installed ];;
    esac"""
    assert run_ci(pytestconfig.rootpath, tmp_path, script).returncode == 0


def test_overlapping_stages_do_not_ignore_sigint(tmp_path, pytestconfig):
    run_ci(pytestconfig.rootpath, tmp_path, "grep SigIgn /proc/self/status >$1.ignored")
    for stage in ("test-rdma", "test-vllm"):
        mask = int((tmp_path / f"{stage}.ignored").read_text().split()[1], 16)
        assert not mask >> (signal.SIGINT - 1) & 1
