"""The port counters and fabric checks on a real kernel's sysfs."""

import asyncio
import contextlib
from pathlib import Path

import pytest

from kvferry.cli.checks import fabric
from kvferry.kvstore.daemon.fabric import FabricMonitor
from kvferry.transfer.fabric.diagnosis import Signal
from kvferry.transfer.fabric.netlink import read_rdma_counters
from kvferry.transfer.verbs.connection import Adapter
from kvferry.transfer.verbs.gid import choose_gid
from kvferry.transfer.verbs.trial import write_and_read


@pytest.mark.parametrize("source", ["sysfs", "netlink"])
async def test_rdma_port_counters_increase_with_traffic(port, source, tmp_path):
    monitor = FabricMonitor("127.0.0.1", root=Path("/") if source == "sysfs" else tmp_path)
    samples = []
    monitor.on_sample = samples.append
    monitor.watch_ports([port])
    await monitor.refresh()
    with contextlib.closing(Adapter(port)) as adapter:
        write_and_read(adapter, choose_gid(port, min(port.gids, key=lambda gid: gid.address.version).address))
    await asyncio.sleep(0.1)  # The kernel caches hw_counters for 10 ms.
    await monitor.refresh()
    assert {Signal.SEQUENCE_ERRORS, Signal.RNR_NAKS} <= set(samples[-1].ports[str(port)].deltas)
    if port.driver == "rxe":  # A NIC's port counters may omit loopback traffic.
        assert Signal.LINK_DOWNED in samples[-1].ports[str(port)].deltas
        assert monitor.get_deltas(600, port=str(port))[Signal.SENT_PACKETS] > 0


def test_netlink_lists_the_counters_of_sysfs(port):
    files = Path(f"/sys/class/infiniband/{port.device}/ports/{port.number}/hw_counters").iterdir()
    before = {file.name: int(file.read_text()) for file in files if file.name != "lifespan"}
    counters = read_rdma_counters(port.device, port.number)
    assert counters.keys() == before.keys()
    assert all(counters[name] >= before[name] for name in before)
    assert read_rdma_counters(port.device, 99) == read_rdma_counters("absent", 1) == {}


def test_fabric_checks_report_the_real_devices_mtu_and_read_its_counters_from_sysfs(port):
    rows = {row.what.split()[0]: row for row in fabric.examine([port])}
    assert "PCIe" in rows
    assert rows["counters"].why.endswith("from sysfs")
    if port.driver == "rxe":
        with contextlib.closing(Adapter(port)) as adapter:
            assert rows["MTU"].why.endswith(f"RDMA MTU of {adapter.mtu}")
        assert all(rows[name].why.startswith("cannot tell") for name in ("PCIe", "PFC", "ECN"))
