import pytest

from tests.system.net.network import Network, is_namespace_new


@pytest.fixture(scope="session")
def network(tmp_path_factory):
    if not is_namespace_new():
        pytest.skip("needs a network namespace of its own: run make test-fabric")
    with Network(tmp_path_factory.mktemp("fabric")) as network:
        yield network
