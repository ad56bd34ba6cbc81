"""Link monitoring of real sidecars on soft-RoCE. ``make bench-links`` measures its delay."""

import asyncio
import signal
import time

import pytest
import pytest_asyncio

from kvferry.common.protocol.links import ProbeOrder, ReportLinks
from kvferry.proto.codec import links
from kvferry.router.links.tracker import LinkTracker
from tests.system.links.roce.bench import FAULTS, LINE_RATE
from tests.system.links.roce.fleet import start_fleet
from tests.system.links.roce.network import Port

pytestmark = [pytest.mark.extended, pytest.mark.asyncio(loop_scope="module")]

NEVER = 1e9


class Router:
    """Has a sidecar probe h2 only when a test says so, and judges the results with a real tracker."""

    def __init__(self, fleet, sender):
        self._sender = fleet.sidecars[sender]
        self._control = fleet.sidecars[2].info.control
        self._tracker = LinkTracker(0, steers=False)
        self._tracker.set_nodes([sidecar.info for sidecar in fleet.sidecars.values()])
        self._polled = self._tracker.sidecars[self._sender.name]

    @property
    def link(self):
        return next(link for link in self._tracker.matrix if link.sender.path == "rdma")

    async def start(self):
        self._polled.cursor = (await self._sender.ask(links.REPORT_LINKS, ReportLinks())).cursor
        probes = await self.probe(3)
        assert self.link.expected
        return probes

    async def poll(self, interval=NEVER):
        """Renew a standing order, or with an interval of 0 order one probe. Return the new RDMA probes."""
        order = ProbeOrder("h2", self._control, interval, min(interval, 60))
        report = await self._sender.ask(links.REPORT_LINKS, ReportLinks(self._polled.cursor, (order,)))
        self._tracker.record(self._polled, report, time.monotonic())
        await asyncio.sleep(0.2)
        return [probe for probe in report.probes if probe.path == "rdma"]

    async def probe(self, count):
        probes = []
        for _ in range(count):
            probes += await self.poll(0.0)
            while self._polled.num_pending:
                probes += await self.poll()
        return probes


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def fleet(tmp_path_factory, hosts):
    async with start_fleet(tmp_path_factory.mktemp("links"), (1, 1, 2, 1), LINE_RATE, num_routers=0) as fleet:
        yield fleet


@pytest_asyncio.fixture(loop_scope="module")
async def router(fleet):
    router = Router(fleet, 1)
    await router.start()
    return router


@pytest.mark.parametrize("kind", ["lossy", "slow", "dead"])
async def test_sidecar_probes_an_rdma_link_on_its_own_after_a_fault_degrades_a_transfer(fleet, router, kind):
    async with fleet.handing_off([(1, 2)], 0.5, num_tokens=128):
        num_before = fleet.outcomes["rdma"]
        async with asyncio.timeout(90):
            while fleet.outcomes["rdma"] < num_before + 8:
                await router.poll()
        with FAULTS[kind](fleet.network, Port(2)):
            for _ in range(40):
                if any(probe.bytes_per_second < router.link.expected / 2 for probe in await router.poll()):
                    return
    pytest.fail("no probe has measured the fault")


@pytest.mark.parametrize("fault", [{"fraction": 0.03}, {"loss": 1.0}], ids=["slow", "dead"])
async def test_faulty_link_is_detected_although_other_traffic_saturates_its_port(fleet, router, fault):
    async with fleet.handing_off([(1, 4)] * 2, 0.0, num_tokens=512):
        await router.probe(3)
        assert router.link.state != "degraded", "a saturated port is not a faulty one"
        verdicts = []
        loads = []
        with fleet.network.impair(Port(2), **fault):
            for _ in range(4):
                await router.probe(1)
                loads.append(router.link.last.cross_bytes_per_second / router.link.expected)
                if loads[-1] >= 0.5:
                    verdicts.append(router.link.state)
    assert verdicts, f"the other traffic filled only {loads} of the port, so soft-RoCE may lack CPU time"
    assert {"suspect", "degraded"} & set(verdicts), verdicts


async def test_cpu_starved_receiver_is_not_reported_as_a_degraded_link(fleet, router):
    """The process stops as under a cgroup's limit, and its port slows down as a starved host's soft-RoCE does."""
    process = fleet.sidecars[2].process

    async def throttle():
        while True:
            process.send_signal(signal.SIGSTOP)
            try:
                await asyncio.sleep(0.1)
            finally:
                process.send_signal(signal.SIGCONT)
            await asyncio.sleep(0.02)

    task = asyncio.create_task(throttle())
    try:
        with fleet.network.impair(Port(2), fraction=0.2):
            probes = await router.probe(4)
    finally:
        task.cancel()
    assert router.link.state != "degraded"
    assert min(probe.cpu_wait_fraction for probe in probes) > 0.5


async def test_rail_that_the_peer_lacks_is_not_probed(fleet):
    assert {probe.rail for probe in await Router(fleet, 3).start()} == {"rxe1_h3/1"}


async def test_a_port_that_goes_down_is_reported_until_it_returns(fleet):
    router = Router(fleet, 3)
    await router.start()
    with fleet.network.unplug(Port(3)):
        await asyncio.sleep(3)
        await router.probe(3)
        assert "is down" in router.link.last.error
        assert router.link.state == "degraded"
    async with asyncio.timeout(60):
        while router.link.last.error:
            await router.probe(1)
