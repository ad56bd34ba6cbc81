import pytest
import pytest_asyncio

from tests.system.net.deployment import Deployment
from tests.system.net.network import Network, is_namespace_new


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def deployment(tmp_path_factory):
    if not is_namespace_new():
        pytest.skip("needs a network namespace of its own: run make test-net")
    folder = tmp_path_factory.mktemp("net")
    with Network(folder) as network:
        deployment = Deployment(network, folder)
        async with deployment.http:
            yield deployment


@pytest_asyncio.fixture(loop_scope="session")
async def cluster(deployment):
    """The shared deployment. It is healthy before each test, and holds no block and has logged no traceback afterwards."""
    print(f"logs: {deployment.folder}")
    await deployment.wait_until_ready()
    yield deployment
    await deployment.wait_until_blocks_are_free()
    assert [log for log in deployment.folder.glob("*.log") if "Traceback" in log.read_text()] == []
