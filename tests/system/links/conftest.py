import pytest
import pytest_asyncio

from tests.system.links.fleet import Fleet, wait_until
from tests.system.net.network import Network, is_namespace_new


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def fleet(tmp_path_factory):
    if not is_namespace_new():
        pytest.skip("needs a network namespace of its own: run make test-links")
    folder = tmp_path_factory.mktemp("links")
    print(f"logs: {folder}")
    with Network(folder) as network:
        fleet = Fleet(network, folder)
        async with fleet.http:
            assert await wait_until(fleet.is_settled)
            assert await wait_until(fleet.is_ready)
            yield fleet
        assert [log for log in folder.glob("*.log") if "Traceback" in log.read_text()] == []
