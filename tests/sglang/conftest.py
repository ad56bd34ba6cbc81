"""Tests against real SGLang on the CPU. ``make test-sglang`` runs them."""

import pytest

from tests.sglang.servers import PYTHON, Servers
from tests.tiny_models import tiny_llama


@pytest.fixture(scope="session", autouse=True)
def _require_environment():
    if not PYTHON:
        pytest.skip("KVFERRY_SGLANG_PYTHON is not set; run `make test-sglang`")
    with open("/proc/net/route") as routes:  # noqa: PTH123
        assert len(routes.readlines()) <= 1, "start pytest through tests/sglang/run, which isolates the network"


@pytest.fixture(scope="session")
def model(tmp_path_factory):
    return tiny_llama(tmp_path_factory.mktemp("llama"))


@pytest.fixture(scope="module")
def servers(tmp_path_factory, model):
    with Servers(tmp_path_factory.mktemp("run"), model) as running:
        yield running
