"""One browser and one ``kvferry up`` cluster for the whole suite. The engine is a mock; the router and sidecars are real."""

import pytest

from tests.fakes.mock_engine import write_model
from tests.system.e2e.cluster_process import started
from tests.system.ui.browser import launch_browser
from tests.system.ui.cluster import MARKUP, Cluster
from tests.system.ui.dashboard import ADMIN_KEY, open_dashboard


@pytest.fixture(scope="session")
def browser():
    with launch_browser() as browser:
        yield browser


@pytest.fixture(scope="session")
def cluster(tmp_path_factory):
    with _start_cluster(tmp_path_factory.mktemp("ui")) as cluster:
        yield cluster


@pytest.fixture
def unused_cluster(tmp_path_factory):
    """A cluster whose totals start at 0. Those of the shared one can still grow after a test, with the next health check."""
    with _start_cluster(tmp_path_factory.mktemp("unused")) as cluster:
        yield cluster


def _start_cluster(folder):
    # A pool has 512 blocks, so that each cell of the overview is one block.
    flags = ("--prefill=2", "--pool-bytes=6MiB", "--quota=capped=25%", f"--admin-key={ADMIN_KEY}")
    return started(write_model(folder / f"model{MARKUP}", context=1024), folder / "run", *flags, mock=True, cls=Cluster)


@pytest.fixture
def ui(browser, cluster):
    with open_dashboard(browser, cluster.url) as dashboard:
        yield dashboard
