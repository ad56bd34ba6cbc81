"""Queue pairs are set up only between authenticated sidecars."""

import pytest

from kvferry.errors import KvferryError
from kvferry.types import Path
from tests.rdma.hosts import resources
from tests.rdma.pair import daemons
from tests.support.certificates import Pki


async def test_secured_sidecars_hand_off_over_rdma(tmp_path, hosts):
    secured = [f"--mtls-dir={Pki(tmp_path / 'pki') / 'sidecar'}"]
    async with daemons(tmp_path, hosts, flags=(secured, secured)) as pair:
        assert (await pair.hand_off()).path is Path.RDMA


async def test_sidecar_of_another_fleet_gets_no_queue_pair(tmp_path, hosts):
    async with daemons(tmp_path, hosts, flags=([], [f"--mtls-dir={Pki(tmp_path / 'pki') / 'sidecar'}"])) as pair:
        before = resources(hosts[1])
        with pytest.raises(KvferryError, match="failed authentication"):
            await pair.hand_off()
        assert resources(hosts[1]) == before
