"""Tests with other serving stacks. ``make test-stacks`` runs them."""

from pathlib import Path

import pytest

from tests.sglang.support.servers import Servers, ports
from tests.support.tiny_models import tiny_llama
from tests.system.stacks.fleet import DYNAMO_PYTHON, ENGINE_FLAGS, ENVIRONMENT, RAY_PYTHON, generate_with_vllm_api


@pytest.fixture(scope="session")
def isolated():
    """Require the stacks' environments, and a network in which their probes reach nothing."""
    if not (DYNAMO_PYTHON and RAY_PYTHON):
        pytest.skip("needs Dynamo and Ray Serve: run make test-stacks")
    assert len(Path("/proc/net/route").read_text().splitlines()) <= 1, "start pytest through tests/system/stacks/run"


@pytest.fixture(scope="session")
def model(tmp_path_factory):
    return tiny_llama(tmp_path_factory.mktemp("llama"), head_dim=32)


@pytest.fixture(scope="session")
def expected(isolated, tmp_path_factory, model):
    """The tokens of a single vLLM without a connector."""
    with Servers(tmp_path_factory.mktemp("single"), model) as servers:
        port = next(ports)
        command = [
            DYNAMO_PYTHON,
            "-m",
            "tests.vllm.support.launchers.forking",
            "serve",
            model,
            "--served-model-name=tiny",
            *ENGINE_FLAGS,
        ]
        single = servers.start("single", [*command, "--host=127.0.0.1", f"--port={port}"], port, ENVIRONMENT)
        return generate_with_vllm_api(single.wait())
