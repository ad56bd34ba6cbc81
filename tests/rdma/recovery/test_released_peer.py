"""A sidecar of the previous release connects with a current one by RDMA, in both directions.

``KVFERRY_TEST_RELEASE`` may name a checkout of that release whose core is built. Otherwise its Python code, which does the whole
handshake, runs on the current core.
"""

import os
import shutil
from importlib.util import find_spec

import pytest

from tests.rdma.recovery.sidecars import start_sidecars
from tests.support import released

_RELEASED_RECOVERY_SECONDS = 100.0
"""Release 0.4 does not test routes. It retries a port after 5, 10, 20 and 40 s, each up to 5 s late on an idle link.

The first retry can precede the device's return, and in a busy guest a later one can miss its handshake timeout of 1 s.
"""


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    """The command prefix that imports the release."""
    if not (folder := os.environ.get("KVFERRY_TEST_RELEASE")):
        folder = tmp_path_factory.mktemp("release") / "tree"
        released.check_out(folder, "4d4d3033")
        shutil.copy(find_spec("kvferry.native._core").origin, folder / "transfer/native")
    return "env", f"PYTHONPATH={folder}"


async def test_sidecars_of_the_previous_and_current_release_use_rdma_in_both_directions(network, tmp_path, release):
    rail = network.add_rail()
    async with start_sidecars(tmp_path, released=release) as sidecars:
        await sidecars.expect_rdma(rail)


@pytest.mark.extended
async def test_both_rails_to_a_previous_release_peer_recover_after_a_local_device_is_recreated(network, tmp_path, release):
    rails = [network.add_rail() for _ in range(2)]
    async with start_sidecars(tmp_path, num_rails=2, released=release) as sidecars:
        await sidecars.expect_rdma(*rails)
        rails[0][0].delete_device()
        rails[0][0].create_device()
        await sidecars.expect_rdma(*rails, senders=[0])
        await sidecars.expect_rdma(*rails, senders=[1], seconds=_RELEASED_RECOVERY_SECONDS)
