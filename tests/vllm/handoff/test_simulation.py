"""Runs ``tests.sim.vllm``, which simulates the connector under vLLM's own scheduler, in vLLM's environment."""

import os
import re
import subprocess

import pytest

from tests.vllm.support.engines import ENVIRONMENT
from tests.vllm.support.installed import IS_OFFICIAL, PYTHON

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(3600),
    pytest.mark.skipif(not IS_OFFICIAL, reason="needs the newest vLLM: run make test-vllm"),
]


def simulate(*arguments):
    command = PYTHON, "-m", "tests.sim.vllm", "--first=0", *arguments
    result = subprocess.run(command, env=os.environ | ENVIRONMENT, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def test_connector_invariants_hold_in_scripted_and_random_simulations():
    output = simulate("--scenarios", "--seeds=300")
    assert "stop_string_ends_a_response: passed" in output
    assert "0 of the seeds 0 to 299 violate an invariant" in output


def test_connector_simulation_finds_the_injected_bugs():
    seeds = re.findall(r"found by seed (\d+)", simulate("--plant=each", "--seeds=3000"))  # It fails if one is not found.
    assert sum(int(seed) < 200 for seed in seeds) >= 10


def test_engine_without_any_one_declared_name_is_right_or_refuses_to_start():
    assert re.search(r"\d{3} refused, \d{3} reported off", simulate("--seeds=0", "--lose-names=1"))


def test_audits_report_exactly_the_injected_corruption_for_each_kind_of_kv_cache():
    command = PYTHON, "-m", "tests.sim.vllm.audits", "0", "100"
    result = subprocess.run(command, env=os.environ | ENVIRONMENT, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    assert all(source in result.stdout for source in ("hand-off right", "hand-off wrong", "store right", "store wrong"))
