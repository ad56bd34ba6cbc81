"""Link probes and rail steering between real sidecars on loopback, whose engines allocate their own blocks."""

import asyncio
import json
import math
import subprocess

import pytest

from kvferry.cli import links as links_cli
from kvferry.common.options import parse
from kvferry.common.protocol.links import MAX_ORDERS, AvoidedRail, CloseProbe, ProbeOrder, ReportLinks
from kvferry.config import PathPolicy
from kvferry.config.choices import Placement
from kvferry.config.links import LinksConfig
from kvferry.control import Empty
from kvferry.errors import OverloadedError, ProtocolError, StaleGrantError
from kvferry.kvstore.daemon.links import prober
from kvferry.proto.codec import links
from kvferry.router.links.health import LinkHealth
from tests.fakes.cluster import eventually
from tests.fakes.vllm import vllm_cluster
from tests.kvstore.daemon.cluster import call, cluster_in, hand_off
from tests.router.admin.api_rig import KEY, admin_api
from tests.router.conftest import patient_router  # noqa: F401

TCP = PathPolicy.parse("tcp")
RAILS = ["127.0.0.2", "127.0.0.3"]


@pytest.fixture(autouse=True)
def _patient_probes(monkeypatch):
    for name in ("measurement._CONNECT_SECONDS", "measurement._WRITE_SECONDS", "prober._RPC_SECONDS", "prober._GRANT_SECONDS"):
        monkeypatch.setattr(f"kvferry.kvstore.daemon.links.{name}", 20)
    monkeypatch.setattr("kvferry.router.links.monitor.TICK_SECONDS", 0.1)


async def run_cli(capsys, *flags):
    status = await asyncio.to_thread(links_cli.run, parse(LinksConfig, flags, prog="kvferry links"))
    return status, capsys.readouterr().out


async def test_router_probes_each_rail_without_touching_kv(tmp_path, capsys):
    async with admin_api(tmp_path, link_probe_interval=3600) as admin:
        nodes = [
            await admin.sidecars.sidecar("p", path=TCP, data_from=",".join(RAILS)),
            await admin.sidecars.sidecar("d", path=TCP, data_listen="127.0.0.4:0"),
        ]
        prefill, decode = [await admin.sidecars.engine(name, 2) for name in "pd"]
        nbytes = await hand_off(prefill, decode)
        before = [cache.tobytes() for _, cache in prefill + decode], [node.status().pool for node in nodes]
        await eventually(lambda: len(list(admin.router.router.admin.links.tracker.matrix)) == 3, "all rails are probed", 60)
        _, out = await run_cli(capsys, f"--router={admin.router.url}", f"--admin-key={KEY}", "--probe", "--json")
        found = [
            (each["sender"], each["rail"], each["sender_port"]) for each in json.loads(out)["links"] if each["bytes_per_second"]
        ]
        assert found == [("d", "tcp", ""), ("p", "tcp rail 0", RAILS[0]), ("p", "tcp rail 1", RAILS[1])]
        assert before == ([cache.tobytes() for _, cache in prefill + decode], [node.status().pool for node in nodes])
        report = await call(nodes[0].control, links.REPORT_LINKS, ReportLinks())
        assert sorted((each.peer, each.bytes) for each in report.transfers) == [("d", nbytes // 2), ("d.rank1", nbytes // 2)]
        assert not (await call(nodes[0].control, links.REPORT_LINKS, ReportLinks(report.cursor))).transfers
        await hand_off(decode, prefill, "after the probes")
        assert await admin.fail("ProbeLinks", auth="") in ("UNAUTHENTICATED", "PERMISSION_DENIED")
        assert await admin.fail("GetLinks", instances=["x"]) == "NOT_FOUND"
        assert await admin.fail("GetLinks", max_instances=65) == "INVALID_ARGUMENT"


async def test_cli_probes_sidecars_that_have_no_router_or_engine(tmp_path, capsys):
    async with cluster_in(tmp_path) as cluster:
        nodes = [await cluster.sidecar(name, directory="") for name in ("a", "[red]b")]
        status, out = await run_cli(capsys, *(f"--daemon={node.control}" for node in nodes))
        assert (status, out.split(":")[0], out.count("B/s"), out.count("[red]b")) == (0, "shm", 2, 2)
        assert "--daemon" in (await run_cli(capsys, f"--daemon={nodes[0].control}"))[1]


async def test_tcp_connections_leave_a_source_address_while_it_is_marked_to_be_avoided(tmp_path):
    async with cluster_in(tmp_path) as cluster:
        sender, receiver = [await cluster.sidecar(name, path=TCP, data_from=",".join(RAILS)) for name in "pd"]
        prefill, decode = [await cluster.engine(name, 2) for name in "pd"]

        def list_sources():
            lines = subprocess.check_output(["ss", "-Htn", "state", "established", "dst", receiver.endpoint.tcp], text=True)
            return sorted(line.split()[2].partition(":")[0] for line in lines.splitlines())

        await hand_off(prefill, decode)
        steps = {
            "avoided for this peer": (AvoidedRail(RAILS[1], "d"), 600, RAILS[:1] * 4),
            "the last rail is kept": (AvoidedRail(RAILS[0]), 600, sorted(RAILS * 2)),
            "one lease has ended": (AvoidedRail(RAILS[1], "d"), 0, RAILS[1:] * 4),
            "both have ended": (AvoidedRail(RAILS[0]), 0, sorted(RAILS * 2)),
        }
        for name, (rail, seconds, sources) in steps.items():
            await call(sender.control, links.REPORT_LINKS, ReportLinks(avoided_rails=(rail,), avoid_seconds=seconds))
            await hand_off(prefill, decode, name)
            await eventually(lambda sources=sources: list_sources() == sources, name, 30)


async def test_sidecar_accepts_one_link_probe_at_a_time_and_an_abandoned_probe_expires(tmp_path, monkeypatch):
    async with cluster_in(tmp_path) as cluster:
        control = (await cluster.sidecar("a")).control
        monkeypatch.setattr(prober, "_TURN_SECONDS", 0.01)
        grant = await call(control, links.OPEN_PROBE, Empty())
        with pytest.raises(OverloadedError):
            await call(control, links.OPEN_PROBE, Empty())
        with pytest.raises(StaleGrantError):
            await call(control, links.CLOSE_PROBE, CloseProbe(grant.window + 1, "tcp", "", 0))
        await call(control, links.CLOSE_PROBE, CloseProbe(grant.window, "rdma", "no such port", 2**64 - 1))
        monkeypatch.setattr(prober, "_TURN_SECONDS", 20)
        monkeypatch.setattr(prober, "_GRANT_SECONDS", 0.01)
        assert len({(await call(control, links.OPEN_PROBE, Empty())).window for _ in range(2)}) == 2


async def test_malformed_link_report_requests_are_refused(tmp_path):
    async with cluster_in(tmp_path) as cluster:
        control = (await cluster.sidecar("a")).control
        for request in (
            *(ReportLinks(orders=(ProbeOrder("a", control, seconds),)) for seconds in (-1.0, math.nan, math.inf)),
            ReportLinks(orders=(ProbeOrder("a", control),) * (MAX_ORDERS + 1)),
            ReportLinks(avoided_rails=(AvoidedRail("x" * 1000),)),
            ReportLinks(avoid_seconds=math.nan),
        ):
            with pytest.raises(ProtocolError, match="invalid message"):
                await call(control, links.REPORT_LINKS, request)


@pytest.mark.parametrize("placement", Placement)
async def test_vllm_requests_avoid_a_degraded_sender_but_are_served_if_all_links_are_degraded(placement):
    async with vllm_cluster(placement=placement) as fleet:
        router = fleet.cluster.router
        await fleet.until(lambda body: body["whole"])
        instances = [each.instance for each in router.cluster.registry.records.values()]
        names = [each.label for each in sorted(instances, key=lambda each: not each.role.prefills)]
        # Health is a cost. The router also times these servers, and a stall of the test makes one look many times slower.
        router.admin.links.on_health(LinkHealth(senders={names[0]: 1e-6}))
        for _ in range(4):
            (await fleet.ask()).raise_for_status()
        assert [sum("kv_transfer_params" in each.body for each in server.asked) for server in fleet.prefill] == [0, 4]
        router.admin.links.on_health(LinkHealth(dict.fromkeys(names, 0.01), dict.fromkeys(names, 0.01)))
        (await fleet.ask()).raise_for_status()
