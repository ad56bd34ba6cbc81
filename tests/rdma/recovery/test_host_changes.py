"""RDMA comes back without a restart after a host has changed. Each host both sends and receives."""

import asyncio
from dataclasses import replace
from itertools import product

import numpy as np
import pytest

from kvferry.transfer.transports.reconnecting_link import RESUME_SECONDS
from kvferry.types import Path
from tests.rdma.pair import SECONDS, daemons
from tests.rdma.recovery.network import HOSTS
from tests.rdma.recovery.sidecars import OVER_RDMA, RULE_SECONDS, start_sidecars
from tests.support.daemons import all_free, eventually


@pytest.mark.extended
async def test_rdma_recovers_when_an_address_returns_at_another_gid_index(network, tmp_path):
    rail = network.add_rail()
    port = rail[1]
    async with start_sidecars(tmp_path) as sidecars:
        await sidecars.expect_rdma(rail)
        gid = port.read_gid(1)
        port.remove_address(port.address)
        await sidecars.send_once()
        port.add_address("10.80.0.2/24")  # It takes the old index, unless a queue pair still holds that.
        port.add_address(port.address)
        port.remove_address("10.80.0.2/24")
        assert port.read_gid(1) != gid
        await sidecars.expect_rdma(rail)


@pytest.mark.extended
async def test_rdma_recovers_when_an_address_changes(network, tmp_path):
    rail = network.add_rail()
    async with start_sidecars(tmp_path) as sidecars:
        await sidecars.expect_rdma(rail)
        rail[1].remove_address(rail[1].address)
        rail[1].add_address("10.79.0.12/24")
        await sidecars.expect_rdma(rail)


@pytest.mark.extended
async def test_rdma_recovers_when_both_mtus_are_lowered(network, tmp_path):
    rail = network.add_rail()
    async with start_sidecars(tmp_path) as sidecars:
        await sidecars.expect_rdma(rail)
        for port in rail:
            port.set_link("mtu 1500")
        await sidecars.expect_rdma(rail)


@pytest.mark.extended
async def test_idle_rdma_connections_close_when_their_cable_is_pulled_and_return_with_it(network, tmp_path):
    rail = network.add_rail()
    async with start_sidecars(tmp_path, num_rails=3) as sidecars:
        await sidecars.expect_rdma(rail)
        rail[1].set_link("down")

        async def has_no_rail():
            return not any([await sidecar.list_used_ports(kind) for sidecar, kind in product(sidecars, OVER_RDMA)])

        await eventually(has_no_rail, "the rails end", RULE_SECONDS)
        await asyncio.sleep(2 * RESUME_SECONDS)
        await sidecars.expect_tcp_with_warning()
        rail[1].set_link("up")
        await sidecars.expect_rdma(rail)


@pytest.mark.extended
async def test_rdma_is_used_when_the_carrier_arrives_after_the_start(network, tmp_path):
    rail = network.add_rail()
    rail[1].set_link("down")
    async with start_sidecars(tmp_path) as sidecars:
        await sidecars.expect_tcp_with_warning()
        rail[1].set_link("up")
        await sidecars.expect_rdma(rail)
        assert [await sidecar.get_warning() for sidecar in sidecars] == ["", ""]


@pytest.mark.extended
async def test_sidecars_that_require_rdma_wait_for_a_carrier_and_a_device(network, tmp_path):
    rail = network.add_rail(devices=(True, False))
    rail[1].set_link("down")
    async with start_sidecars(tmp_path, path="rdma") as sidecars:
        assert f"requires RDMA, but {rail[0].name} is DOWN" in await sidecars[0].get_warning()
        assert "requires RDMA, but this host has no RDMA device" in await sidecars[1].get_warning()
        assert not await sidecars.send_once() & set(Path)
        rail[1].set_link("up")
        rail[1].create_device()
        await sidecars.expect_rdma(rail)
        assert [await sidecar.get_warning() for sidecar in sidecars] == ["", ""]


@pytest.mark.extended
async def test_rdma_is_used_when_devices_appear_after_the_start(network, tmp_path):
    async with start_sidecars(tmp_path, num_rails=2) as sidecars:
        await sidecars.send_once()
        for _ in range(2):
            network.add_rail()
            await sidecars.expect_rdma(*network.rails)


@pytest.mark.parametrize("host", [0, pytest.param(1, marks=pytest.mark.extended)], ids=["pyverbs", "ctypes"])
async def test_rdma_recovers_when_a_device_is_deleted_and_created_again(network, tmp_path, host):
    rail = network.add_rail()
    async with start_sidecars(tmp_path) as sidecars:
        await sidecars.expect_rdma(rail)
        await asyncio.to_thread(rail[host].delete_device)
        rail[host].create_device()
        await sidecars.expect_rdma(rail)


@pytest.mark.extended
async def test_rdma_keeps_working_when_devices_are_renamed_and_new_ones_take_their_names(network, tmp_path):
    """udev renames a device after it has appeared, and the kernel then gives the free name to the next device."""
    old = network.add_rail()
    async with start_sidecars(tmp_path, num_rails=2) as sidecars:
        await sidecars.expect_rdma(old)
        renamed = [port.rename_device(f"roce_{port.netdev}") for port in old]
        await sidecars.expect_rdma(renamed)
        new = network.add_rail(devices=(False, False))
        new = [replace(port, new_name=earlier.device) for port, earlier in zip(new, old, strict=True)]
        for port in new:
            port.create_device()
        await sidecars.expect_rdma(renamed, new)


@pytest.mark.extended
async def test_rdma_recovers_when_one_of_two_devices_is_deleted_and_returns(network, tmp_path):
    rails = [network.add_rail() for _ in range(2)]
    async with start_sidecars(tmp_path, num_rails=2) as sidecars:
        await sidecars.expect_rdma(*rails)
        await asyncio.to_thread(rails[0][1].delete_device)
        await sidecars.expect_rdma(rails[1])
        rails[0][1].create_device()
        await sidecars.expect_rdma(*rails)


@pytest.mark.extended
@pytest.mark.parametrize("host", [0, 1], ids=["sender", "receiver"])
async def test_handoff_takes_the_other_rail_when_a_device_is_deleted_under_it(network, tmp_path, host):
    rails = [network.add_rail() for _ in range(2)]
    async with daemons(tmp_path, HOSTS, "allow=rdma,tcp") as pair:
        await pair.hand_off()
        before = pair.decode.kv.copy()
        second_half = asyncio.Event()
        moving = asyncio.create_task(pair.hand_off(second_half, tokens=512))

        async def has_begun():
            return not np.array_equal(pair.decode.kv, before)

        await eventually(has_begun, "the first pages arrive", SECONDS)
        await asyncio.to_thread(rails[0][host].delete_device)
        second_half.set()
        report = await asyncio.wait_for(moving, 15)
        assert report.path is Path.RDMA
        await eventually(lambda: all_free(pair.target), "no block is quarantined", RULE_SECONDS)
