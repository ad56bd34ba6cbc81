"""Fixtures for the tests that need an RDMA device.

On a host without one, ``KVFERRY_RDMA_VM`` may name a launcher that runs a command in a guest kernel with soft-RoCE devices. The
selected tests are then replaced by one item that runs them all in the guest. tests/README.md describes both setups.
"""

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.rdma.hosts import two_hosts
from tests.transfer.devices import PORTS

ROOT = Path(__file__).parents[2]
LAUNCHER = os.environ.get("KVFERRY_RDMA_VM", "")
GUEST_SECONDS = 1500
# A page fault is about a hundred times slower in the guest, so malloc keeps freed memory and libraries start no thread pools.
GUEST_VARIABLES = ("MALLOC_MMAP_MAX_=0", "MALLOC_TRIM_THRESHOLD_=1073741824", "MALLOC_ARENA_MAX=1", "OMP_NUM_THREADS=1")
# pytest names its temporary directory after the user. Cleaning the host's, while its own runs do so too, fails with ESTALE.
GUEST_VARIABLES += ("LOGNAME=vm",)


class Guest(pytest.Item):
    """Runs the tests with the given node IDs in a guest kernel."""

    def __init__(self, *, tests, **kwargs):
        super().__init__(**kwargs)
        self.tests = tests

    def runtest(self):
        status, output = self._run_guest()
        self.add_report_section("call", "in the guest", output)
        if status != 0 or not re.search(r"\d+ passed", output):
            pytest.fail(f"the tests failed in the guest, or none ran (exit status {status})", pytrace=False)
        summary = [line for line in output.splitlines() if re.match(r"SKIPPED|XFAIL|[\d.]+s call|=+ \d+ passed", line)]
        with self.config.pluginmanager.get_plugin("capturemanager").global_and_fixture_disabled():
            print("", *summary, sep="\n")

    def _run_guest(self):
        command = [
            *(LAUNCHER, "--net=netns", f"--timeout={GUEST_SECONDS}", "--mem=6000", f"--env=PYTHONPATH={ROOT}"),
            *(f"--env={variable}" for variable in GUEST_VARIABLES),
            *(f"--env={name}={os.environ.get(name, '')}" for name in ("KVFERRY_VLLM_PYTHON", "KVFERRY_TEST_RELEASE")),
            *("--env=KVFERRY_REQUIRE_CORE=1", "--env=KVFERRY_RDMA_VM=", "--"),
            *(sys.executable, "-m", "pytest", "-p", "no:cacheprovider", "--color=no", "--durations=10", *self.tests),
        ]
        with tempfile.TemporaryFile() as output, subprocess.Popen(command, cwd=ROOT, stdout=output, stderr=output) as guest:
            try:
                status = guest.wait()
            finally:
                guest.terminate()
            output.seek(0)
            return status, output.read().decode(errors="replace")

    def reportinfo(self):
        return self.path, None, f"{len(self.tests)} tests in a guest with soft-RoCE devices"


@pytest.hookimpl(trylast=True)  # after selection and ordering
def pytest_collection_modifyitems(session, items):
    rdma_items = [item for item in items if Path(__file__).parent in item.path.parents]
    if PORTS or not rdma_items:
        return
    if not LAUNCHER:
        for item in rdma_items:
            item.add_marker(pytest.mark.skip(reason="no RDMA device; tests/README.md explains how to set up soft-RoCE"))
        return
    tests = [item.nodeid.removesuffix("@rdma") for item in rdma_items]  # pytest-xdist appends the group name
    guest = Guest.from_parent(session, name="rdma", path=Path(__file__).parent, nodeid="tests/rdma", tests=tests)
    guest.add_marker(pytest.mark.timeout(GUEST_SECONDS + 60))
    items[:] = [*(item for item in items if item not in rdma_items), guest]


@pytest.fixture(scope="session")
def port():
    """An active RDMA port in this network namespace."""
    return PORTS[0]


@pytest.fixture(scope="session")
def hosts():
    """Two network namespaces that reach each other over RDMA."""
    return two_hosts()
