"""Link probes and steering between sidecars on two hosts with two RDMA rails."""

import asyncio

from kvferry.common.protocol.links import AvoidedRail, ProbeOrder, ReportLinks
from kvferry.proto.codec import links
from tests.kvstore.daemon.cluster import cluster_in, hand_off
from tests.rdma.hosts import railed_hosts, resources
from tests.support.daemons import Daemon, eventually


async def test_each_rail_is_probed_and_can_be_avoided(tmp_path):
    with railed_hosts(4500, 4500) as (hosts, cables):
        async with cluster_in(tmp_path) as cluster:
            daemons = []
            for name, host in zip("pd", hosts, strict=True):
                flags = ("--path=rdma", f"--listen=unix:{tmp_path}/{name}.sock", f"--data-listen={host.ipv4}:0")
                daemons.append(daemon := Daemon(name, tmp_path, cluster.target, *flags, within=host.command))
                cluster.stack.push_async_callback(daemon.close)
                await daemon.ready(cluster.directory)
            sender, receiver = daemons

            async def probe():
                report = await sender.ask(links.REPORT_LINKS, ReportLinks(orders=(ProbeOrder("d", receiver.info.control),)))
                request = ReportLinks(report.cursor)
                while (report := await sender.ask(links.REPORT_LINKS, request)).num_pending:  # noqa: ASYNC110
                    await asyncio.sleep(0.2)
                print(report.probes)
                return {each.rail: each.peer_rail if each.bytes_per_second else None for each in report.probes}

            async def expect(read, wanted):
                async def matches():
                    return await read() == wanted

                await eventually(matches, str(wanted), 60)

            async def count_queue_pairs():
                return [each["qp"] for host in hosts for each in resources(host)]

            async def list_used_ports():
                return [each.port for each in (await sender.status()).rails if each.rails]

            idle = await count_queue_pairs()
            await expect(probe, {"rxe_C1/1": "rxe_D1/1", "rxe_C2/1": "rxe_D2/1"})
            await expect(count_queue_pairs, idle)

            prefill, decode = [await cluster.engine(name, 1) for name in "pd"]
            [(agent, _)] = prefill
            agent.endpoint.address = sender.info.control  # Only Unix sockets reach the sidecar from this network namespace.
            for seconds, ports in ((600, ["rxe_C2/1"]), (0, ["rxe_C1/1", "rxe_C2/1"])):
                await hand_off(prefill, decode, f"before {seconds}")
                await sender.ask(
                    links.REPORT_LINKS, ReportLinks(avoided_rails=(AvoidedRail("rxe_C1/1", "d"),), avoid_seconds=seconds)
                )
                await hand_off(prefill, decode, f"after {seconds}")
                await expect(list_used_ports, ports)

            cables[1].lose_packets_to("10.78.2.2")
            await expect(probe, {"rxe_C1/1": "rxe_D1/1", "rxe_C2/1": None})
