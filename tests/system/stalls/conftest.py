import pytest

from tests.system.net.network import Network, is_namespace_new
from tests.system.stalls.jumbo_site import Site, run


@pytest.fixture(scope="session")
def network(tmp_path_factory):
    if not is_namespace_new():
        pytest.skip("needs a network namespace of its own: run make test-stalls")
    folder = tmp_path_factory.mktemp("hosts")
    print(f"logs: {folder}")
    with Network(folder) as network:
        run("ip link set hub mtu 1400 gso_max_segs 1")  # Traffic with routers always fits through the switch.
        yield network
    assert [log for log in folder.glob("*.log") if "Traceback" in log.read_text()] == []


@pytest.fixture
def site(network, tmp_path_factory, monkeypatch):
    monkeypatch.setenv("KVFERRY_INSECURE", "1")  # The cases with mTLS have --mtls-dir.
    with Site(network, tmp_path_factory.mktemp("site")) as site:
        yield site
