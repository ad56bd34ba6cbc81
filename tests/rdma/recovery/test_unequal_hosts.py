"""Sidecars find the one route between hosts that differ. Each host both sends and receives."""

import pytest

from tests.rdma.recovery.network import run
from tests.rdma.recovery.sidecars import start_sidecars


@pytest.mark.extended
@pytest.mark.parametrize("shared", [0, 3])
async def test_host_with_four_isolated_rails_reaches_a_host_with_one(network, tmp_path, shared):
    for number in range(4):
        network.add_rail(devices=(True, number == shared))
    async with start_sidecars(tmp_path) as sidecars:
        await sidecars.expect_rdma(network.rails[shared])


async def test_rdma_works_if_the_first_address_of_a_port_has_no_route_to_the_peer(network, tmp_path):
    rail = network.add_rail(addresses=(["10.80.0.1/24", "10.79.0.1/24"], None))
    # Without any route, the kernel would find the first address by ARP. This gateway does not exist.
    run(f"ip -n {rail[1].host} route add 10.80.0.0/24 via 10.79.0.99")
    async with start_sidecars(tmp_path) as sidecars:
        await sidecars.expect_rdma(rail)


@pytest.mark.extended
async def test_rdma_works_with_ipv6_roce_and_ipv4_management(network, tmp_path):
    # The kernel cannot resolve a GID without a link-local address to solicit it from.
    rail = network.add_rail(addresses=(["fe80::1/64", "fd79::1/64"], ["fe80::2/64", "fd79::2/64"]))
    async with start_sidecars(tmp_path) as sidecars:
        await sidecars.expect_rdma(rail)
