import pytest

from tests.rdma.recovery.network import create_network


@pytest.fixture(autouse=True)
def without_nixl(monkeypatch):
    """The clients of both hosts are in this process, where NIXL would connect them without any network."""
    monkeypatch.setattr("kvferry.workers.handoff.direct.nixl_agent.list_packages", lambda *_: [])


@pytest.fixture
def network():
    with create_network() as created:
        yield created
