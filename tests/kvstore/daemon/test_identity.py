"""Released engines, clients and peers address a sidecar's pools by name."""

import pytest

from kvferry.kvstore.daemon.identity import PRIMARY, PoolId, Purpose, find_sidecar


@pytest.mark.parametrize(
    ("purpose", "name"), [(Purpose.TRANSFER, "rank12"), (Purpose.STORE, "store12"), (Purpose.WEIGHTS, "weights12")]
)
def test_added_pools_keep_their_released_names(purpose, name):
    assert PoolId(purpose, 12).name == name
    assert find_sidecar(f"host.example.{name}") == "host.example"


def test_the_primary_pool_has_the_name_of_its_sidecar():
    assert PRIMARY.name == ""
    assert find_sidecar("10.0.0.12") == "10.0.0.12"
