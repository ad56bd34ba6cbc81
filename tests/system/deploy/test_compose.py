"""Runs the services of each compose file as local processes."""

import pytest

from tests.system.deploy.compose import check_project
from tests.system.deploy.serving import needs_vllm

pytestmark = pytest.mark.timeout(1500)


@pytest.mark.parametrize("file", ["compose.yaml", pytest.param("compose.vllm.yaml", marks=needs_vllm)])
def test_docker_compose_services_serve_a_request(runtime, model, file):
    check_project(runtime, model, file)
