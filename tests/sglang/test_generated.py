"""Fixed seeds of the generator in ``tests/sim/sglang``."""

import os
import subprocess

import pytest

from tests.sglang.servers import CPU_ENVIRONMENT, PYTHON


def simulate(*flags):
    command = [PYTHON, "-m", "tests.sim.sglang", "--first=12", *flags]
    process = subprocess.run(command, env=os.environ | CPU_ENVIRONMENT, capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stdout + process.stderr[-3000:]
    return process.stdout


@pytest.mark.sglang_ci
def test_seeds_pass_with_fp8_and_context_parallelism():
    assert "passed" in simulate("--seeds=4", "--family=replicas")


@pytest.mark.extended
@pytest.mark.timeout(3600)
def test_seeds_pass_in_all_families_and_find_the_planted_bugs():
    output = simulate("--seeds=30", "--planted")
    assert output.count("found by seed") == 13
    assert "'moved'" in output
