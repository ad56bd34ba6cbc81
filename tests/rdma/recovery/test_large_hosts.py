"""The search on a real kernel at full size, where nothing hints at the one route that works."""

import asyncio
import time

import pytest

from kvferry.types import Path
from tests.rdma.pair import daemons
from tests.rdma.recovery.network import HOSTS, run
from tests.rdma.recovery.sidecars import RULE_SECONDS


@pytest.mark.extended
async def test_sidecar_finds_the_only_working_rail_of_eight_and_finds_it_again_after_a_rename(network, tmp_path):
    for number in range(8):
        addresses = [[f"10.81.{subnet}.{10 * host + number}/24" for subnet in range(3)] for host in (1, 2)]
        rail = network.add_rail(addresses=addresses)
        if number < 7:
            for port in rail:
                run(f"ip netns exec {port.host} sysctl -w net.ipv4.conf.{port.netdev}.arp_ignore=8")
    ours, theirs = rail
    theirs.rename_device("unlikely")
    async with daemons(tmp_path, HOSTS, "allow=rdma,tcp") as pair:

        async def wait_for_rails(port):
            started = time.monotonic()
            while True:
                report = await pair.hand_off(tokens=16)
                status = await pair.source.status()
                if report.path is Path.RDMA and [use.port for use in status.rails if use.rails] == [port]:
                    print(f"{port} carries the hand-offs after {time.monotonic() - started:.1f} s")
                    return
                assert report.path is Path.RDMA or status.info.rdma_error
                assert time.monotonic() < started + RULE_SECONDS, status.info.rdma_error
                await asyncio.sleep(1)

        await wait_for_rails(ours.name)
        await wait_for_rails(ours.rename_device("renamed").name)
