"""Certificate rotation, a rolling restart and one-way partitions, under load."""

import asyncio
import contextlib
import re
import ssl

import pytest

from kvferry.control import Empty
from kvferry.errors import PeerUnavailableError
from kvferry.proto.codec import api, rpc
from tests.support.certificates import DAY, Pki, mount_secret
from tests.system.net.deployment import ADDRESSES, CONTROL, HTTP, SECONDS, wait_for

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def roll_out(cluster, load, pki):
    """Update the Secrets of half of the hosts and then the rest, and wait until each process has loaded its own."""
    hosts = [*cluster.routers, *cluster.instances]
    for half in (hosts[::2], hosts[1::2]):
        goals = {host: count_reloads(host) + (1 if host in cluster.routers else 2) for host in half}
        for host in half:
            cluster.mount(host, pki)

        async def have_reloaded(goals=goals):
            for host in set(goals) & set(cluster.instances):  # A server checks its files when a client connects.
                async with pki.open_channel("admin", f"{host.ip}:{CONTROL}", "sidecar") as channel:
                    await rpc.call(channel, api.GET_STATUS, Empty(), SECONDS, host.name)
                (await cluster.get_health(host, pki=pki)).raise_for_status()
            return all(count_reloads(host) >= goal for host, goal in goals.items())

        await wait_for(have_reloaded, "the certificates are reloaded")
        await load.wait_for_more()


def count_reloads(host):
    return sum("reloaded" in line and "/secrets/" in line for line in host.log.read_text().splitlines())


async def replace_instance(cluster, load, old):
    """Replace a pod as a rolling update does. The new one has another name and address, and the old one drains itself."""
    cluster.instances.append(new := cluster.start_instance(old.name.partition("-")[0]))
    await wait_for(lambda: new.name in str(load.summaries), f"{new.name} serves a request")
    cluster.instances.remove(old)
    hook = old.start_kvferry("drain", f"127.0.0.1:{CONTROL}", f"--mtls-dir={cluster.pki / 'sidecar'}")
    assert await asyncio.to_thread(hook.wait, SECONDS) == 0
    assert await asyncio.to_thread(old.processes["daemon"].wait, SECONDS) == 0
    old.close()


async def replace_router(cluster, load, number):
    await cluster.wait_until_ready(new := cluster.start_router())
    old = cluster.routers[number]
    cluster.routers[number] = new
    await wait_for(lambda: not load.in_flight[old], "the load balancer has left the old router")
    old.processes["router"].terminate()
    assert await asyncio.to_thread(old.processes["router"].wait, SECONDS) == 0
    old.close()


async def test_ca_and_certificate_rotation_loses_no_request(cluster, tmp_path):
    old = cluster.pki
    new = Pki(tmp_path / "pki")
    async with cluster.under_load() as load:
        cluster.web.authority.issue(tmp_path / "https", "renewed", ADDRESSES, DAY)
        mount_secret(tmp_path / "https", cluster.folder / "https")
        old.trust(new)
        await roll_out(cluster, load, old)
        new.trust(old)
        await roll_out(cluster, load, new)
        new.trust()
        await roll_out(cluster, load, new)
        cluster.pki = new
        assert {summary["attempts"] for summary in load.summaries} == {1}
        await replace_instance(cluster, load, cluster.instances[0])  # Its data connections are the first under the new CA.
    assert load.failures == []
    assert ssl.get_server_certificate((cluster.routers[0].ip, HTTP)) == (tmp_path / "https/tls.crt").read_text()
    async with old.open_channel("admin", f"{cluster.instances[0].ip}:{CONTROL}", "sidecar") as channel:
        with pytest.raises(PeerUnavailableError, match="from the same CA"):
            await rpc.call(channel, api.GET_STATUS, Empty(), SECONDS, "sidecar")


async def test_rolling_restart_loses_no_request(cluster):
    instances = sorted(cluster.instances, key=lambda host: host.name)
    async with cluster.under_load() as load:
        for half in (0, 1):  # The router, prefill and decode pools roll independently, each one pod at a time.
            await asyncio.gather(
                replace_router(cluster, load, half), *(replace_instance(cluster, load, old) for old in instances[half::2])
            )
            await load.wait_for_more()
    assert load.failures == []
    assert re.search(r"has drained: [1-9]\S* cached blocks? migrated", instances[-1].log.read_text())


@pytest.mark.parametrize(("source", "destination"), [("prefill", "decode"), ("decode", "router")])
async def test_one_way_partition_fails_over_and_returns_all_blocks(cluster, source, destination):
    hosts = [*cluster.routers, *cluster.instances]
    isolated = next(host for host in hosts if host.name.startswith(source))
    with contextlib.ExitStack() as partition:
        async with cluster.under_load() as load:
            for host in hosts:
                if host.name.startswith(destination):
                    partition.enter_context(isolated.losing_packets_to(host))
            await wait_for(lambda: any(each["attempts"] > 1 for each in load.summaries), "a request fails over")
            await load.wait_for_more()
    assert all(status == 504 and "stage=" in error["message"] for status, error in load.failures), load.failures
    await cluster.wait_until_ready()
    await cluster.wait_until_blocks_are_free()
