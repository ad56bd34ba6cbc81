"""Fixed seeds of the generator in ``tests/sim/sglang``."""

import os
import subprocess

import pytest

from tests.sglang.support.servers import CPU_ENVIRONMENT, PRELOADED


def simulate(*flags):
    command = [PRELOADED, "-m", "tests.sim.sglang", "--first=12", *flags]
    process = subprocess.run(command, env=os.environ | CPU_ENVIRONMENT, capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stdout + process.stderr[-3000:]
    return process.stdout


@pytest.mark.sglang_ci
def test_seeded_simulations_pass_with_fp8_context_parallelism_and_a_store():
    output = simulate("--seeds=3", "--family=stored_replicas")
    assert "'early loaded prefix'" in output
    assert "'audit right'" in output


@pytest.mark.parametrize("first", [50, 250], ids=["some", "all"])
def test_seeded_simulations_pass_with_features_off(first):
    output = simulate(f"--first={first}", "--seeds=4", "--family=stored")
    assert "decode runs without" in output
    assert "'store hit'" in output


@pytest.mark.extended
@pytest.mark.timeout(3600)
def test_seeded_simulations_pass_for_all_model_families_and_find_the_injected_bugs():
    output = simulate("--seeds=30", "--planted")
    assert output.count("found by seed") == 16
    assert "'moved'" in output
