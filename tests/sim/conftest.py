"""Runs a scenario over simulated vLLM instances, and fails if the router logs an error."""

import pytest

from tests.sim import vllm_world


@pytest.fixture
def simulate(caplog):
    def run(scenario, **shape):
        vllm_world.simulate(scenario, **shape)
        assert not [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]

    return run
