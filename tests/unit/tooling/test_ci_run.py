"""Tests for the control flow of .ci/run, with a fake ``make``."""

import os
import shutil
import subprocess

import pytest

STAGES = (
    "setup",
    "test",
    "test-slow",
    "test-rdma",
    "lint",
    "setup-vllm",
    "test-fallback",
    "test-wheel",
    "test-ui",
    "test-chart",
    "test-vllm",
    "test-vllm-cpu",
    "test-sglang",
)


@pytest.mark.parametrize("failing", [None, *STAGES[1:]])
def test_all_stages_run_and_any_failure_fails_ci(failing, tmp_path, pytestconfig):
    shutil.copytree(pytestconfig.rootpath / ".ci", tmp_path / ".ci")
    make = tmp_path / "make"
    make.write_text(f'#!/bin/sh\ncase " $* " in *" {failing} "*) exit 2;; esac\n')
    make.chmod(0o755)
    env = {**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}", "KVFERRY_RDMA_VM": "unused"}
    result = subprocess.run([tmp_path / ".ci/run"], env=env, capture_output=True, text=True, check=False)
    summary = dict(line.split()[:2] for line in result.stdout.partition("=== summary ===\n")[2].splitlines())
    assert (result.returncode, summary.pop("total")) == ((1, "FAILED") if failing else (0, "passed"))
    assert summary == {stage: "FAILED" if stage == failing else "passed" for stage in STAGES}
