"""The doctor's fabric checks, on a modelled 400G RoCE NIC behind a PCIe switch."""

import re
import shutil
from functools import partial

import pytest

from kvferry.cli import main
from kvferry.cli.checks import fabric, rdma
from kvferry.config.rdma_settings import RdmaSettings
from kvferry.transfer.fabric.netlink import Dcb, parse_dcb, read_dcb
from kvferry.transfer.verbs.device import discover
from kvferry.transfer.verbs.selection import select_ports
from tests.transfer.verbs.rdma_machine import add_device, write

ROOT_PORT = "sys/devices/pci0000:00/0000:00:01.0"
SWITCH = f"{ROOT_PORT}/0000:01:00.0"
SLOT = f"{SWITCH}/0000:02:00.0"
NIC = f"{SLOT}/0000:03:00.0"
ETH = "sys/class/net/eth1"
PORT = "sys/class/infiniband/mlx5_0/ports/1"
LOSSLESS = Dcb((3,), {dscp: dscp // 8 for dscp in range(64)})


@pytest.fixture
def examine(tmp_path, monkeypatch):
    """A function that overwrites some files of a healthy host, and returns the text of the rows that are not OK."""
    add_device(tmp_path, "mlx5_0", {3: ("10.0.1.5", "RoCE v2", "eth1")}, rate="400 Gb/sec (4X NDR)")
    for device in (ROOT_PORT, SWITCH, SLOT, NIC):
        for kind in ("current", "max"):
            write(tmp_path / device, {f"{kind}_link_speed": "32.0 GT/s PCIe", f"{kind}_link_width": "16"})
    write(tmp_path / SLOT, {"0000:03:00.2/current_link_speed": "Unknown", "0000:03:00.2/current_link_width": "0"})
    (tmp_path / SLOT / "0000:03:00.2/physfn").symlink_to(tmp_path / NIC)
    (tmp_path / "sys/class/infiniband/mlx5_0/device").symlink_to(tmp_path / SLOT / "0000:03:00.2")
    write(tmp_path / PORT, {"counters/port_xmit_packets": "0"})
    write(tmp_path / ETH, {"mtu": "4200"} | {f"ecn/roce_{end}/enable/{each}": "1" for end in ("np", "rp") for each in range(8)})

    def examine(files, dcb=LOSSLESS, traffic_class=106):
        write(tmp_path, files)
        monkeypatch.setattr(fabric, "read_dcb", {"eth1": dcb}.get)
        rows = fabric.examine(select_ports(discover(tmp_path), RdmaSettings(traffic_class=traffic_class)), tmp_path)
        assert rows
        return [f"{row.state.value}: {row.why}. {row.hint}" for row in rows if row.state.value != "ok"]

    return examine


@pytest.mark.parametrize(
    "files",
    [
        {},
        {f"{NIC}/current_link_speed": "16.0 GT/s PCIe", f"{PORT}/rate": "200 Gb/sec (4X HDR)"},
        {f"{ROOT_PORT}/current_link_width": "1", "proc/cpuinfo": "flags : fpu hypervisor"},
        {f"{ETH}/ecn/roce_rp/enable/0": "0"},
        {f"{ETH}/mtu": "2044", f"{PORT}/link_layer": "InfiniBand"},
    ],
)
def test_harmless_nic_and_host_settings_pass_the_fabric_checks(examine, files):
    assert examine(files) == []


@pytest.mark.parametrize(
    ("files", "finding", "fix"),
    [
        ({f"{ETH}/mtu": "4096"}, "RDMA MTU of 2048", "`ip link set eth1 mtu 9000`"),
        ({f"{NIC}/current_link_width": "8"}, "x8 instead of 32 GT/s x16, which carries 252", "setpci -s 0000:02:00.0"),
        ({f"{SWITCH}/current_link_speed": "2.5 GT/s PCIe"}, "0000:01:00.0 runs at 2.5", "setpci -s 0000:00:01.0"),
        ({f"{NIC}/current_link_speed": "16 GT/s", f"{SLOT}/max_link_speed": "16 GT/s"}, "16 GT/s x16", "faster card or slot"),
        ({f"{ETH}/ecn/roce_rp/enable/3": "0"}, "disabled", "`echo 1 | tee /sys/class/net/eth1/ecn/roce_rp/enable/3`"),
        (
            {f"{PORT}/gid_attrs/ndevs/3": "vlan5", "sys/class/net/vlan5/mtu": "1500", "sys/class/net/vlan5/lower_eth1": ""},
            "RDMA MTU of 1024",
            "ip link set vlan5 mtu 9000",
        ),
    ],
)
def test_each_fabric_problem_is_reported_with_its_fix(examine, files, finding, fix):
    (row,) = examine(files)
    assert row.startswith("slow")
    assert finding in row
    assert fix in row


@pytest.mark.parametrize(
    ("dcb", "traffic_class", "fix"),
    [
        (LOSSLESS, 0, "Pass --rdma-traffic-class 106."),
        (Dcb((), LOSSLESS.dscp_priorities), 106, "`dcb pfc set dev eth1 prio-pfc 3:on`"),
        (Dcb((3,), {}), 106, "`dcb app add dev eth1 dscp-prio 26:3`"),
    ],
)
def test_pfc_must_cover_the_priority_of_kv_traffic(examine, dcb, traffic_class, fix):
    (row,) = examine({}, dcb, traffic_class)
    assert fix in row


@pytest.mark.parametrize(("hidden", "num_rows"), [(ETH, 3), (f"{ETH}/ecn", 2), (NIC, 2)])
def test_fabric_checks_report_unknown_if_the_pod_hides_their_sysfs_files(examine, tmp_path, hidden, num_rows):
    shutil.rmtree(tmp_path / hidden)
    assert [row[:20] for row in examine({}, dcb=None)] == ["unknown: cannot tell"] * num_rows


@pytest.mark.parametrize(
    ("counters", "text"),
    [
        ({}, "cannot tell why a link is slow: RDMA netlink has no counters"),
        ({"rp_cnp_handled": 0}, "optional-counters rdma_tx_packets,"),
        ({"rp_cnp_handled": 0, "rdma_tx_packets": 0}, None),
    ],
)
def test_fabric_check_reports_the_port_counters_that_a_pod_sharing_a_nic_cannot_read(
    examine, tmp_path, monkeypatch, counters, text
):
    shutil.rmtree(tmp_path / PORT / "counters")
    monkeypatch.setattr("kvferry.transfer.fabric.netlink.read_rdma_counters", lambda *_: counters)
    assert [row.startswith("unknown") and text in row for row in examine({})] == ([True] if text else [])


def test_doctor_command_prints_the_pcie_and_pfc_checks_of_a_nic(examine, tmp_path, monkeypatch, capsys):
    examine({"proc/self/status": "CapEff: 0", f"{NIC}/current_link_speed": "Unknown"})
    monkeypatch.setattr(rdma, "examine", partial(rdma.examine, root=tmp_path))
    assert main(["doctor", "--port=0", "--pool-bytes=64KiB", "--require=tcp"]) == 0
    rows = re.findall(r"^(\w+) +(PCIe|PFC) mlx5_0/1", capsys.readouterr().out, re.MULTILINE)
    assert rows == [("unknown", "PCIe"), ("ok", "PFC")]


def test_dcb_response_is_parsed():
    name = "09000100 65746831 00000000"
    pfc = "8c000200 0828" + "00" * 134
    apps = "14000300 08000100 05031a00 08000100 01041589"
    assert parse_dcb(bytes.fromhex(f"00150000 {name} a4000d00 {pfc} {apps}")) == Dcb((3, 5), {26: 3})
    assert read_dcb("lo") is None
