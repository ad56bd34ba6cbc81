"""What is read of RDMA devices from the files that the kernel shows."""

from __future__ import annotations

from ipaddress import ip_address, ip_network
from pathlib import Path

import pytest

from kvferry.errors import ConfigError
from kvferry.transfer.verbs.device import Gid, GidKind, LinkLayer, discover
from kvferry.transfer.verbs.gid import choose_gid, ports_toward
from tests.transfer.verbs.rdma_machine import ADDRESSES, NETWORKS, add_device, write


def test_port_discovery_finds_nothing_and_port_selection_fails_on_a_host_without_a_verbs_device(tmp_path: Path) -> None:
    assert discover(tmp_path) == ()
    with pytest.raises(ConfigError, match="there is no RDMA device"):
        ports_toward((), ip_address("10.0.1.2"), None)


def test_roce_port_is_discovered_with_its_mtu_rate_and_gids(tmp_path: Path) -> None:
    write(tmp_path, {"proc/net/route": NETWORKS, "proc/net/if_inet6": ADDRESSES, "sys/class/net/eth1/mtu": "9000"})
    gids = {
        0: ("fe80::1", "IB/RoCE v1", "eth1"),
        1: ("fe80::1", "RoCE v2", "eth1"),
        2: ("10.0.1.1", "IB/RoCE v1", "eth1"),
        3: ("10.0.1.1", "RoCE v2", "eth1"),
        10: ("fd77::1", "RoCE v2", "eth1"),
    }
    add_device(tmp_path, "mlx5_0", gids)
    drivers = tmp_path / "sys/bus/pci/drivers/mlx5_core"
    drivers.mkdir(parents=True)
    write(tmp_path, {"sys/class/infiniband/mlx5_0/device/numa_node": "1"})
    (tmp_path / "sys/class/infiniband/mlx5_0/device/driver").symlink_to(drivers)
    (port,) = discover(tmp_path)
    assert (str(port), port.driver, port.link_layer, port.iwarp) == ("mlx5_0/1", "mlx5_core", LinkLayer.ETHERNET, False)
    assert (port.active, port.mtu, port.gbps, port.numa_node) == (True, 9000, 12.5, 1)
    assert [gid.index for gid in port.gids] == [0, 1, 2, 3, 10]
    assert port.gids[3] == Gid(3, GidKind.ROCE_V2, ip_address("10.0.1.1"), "eth1", ip_network("10.0.1.0/24"))
    assert port.gids[3].raw == "0000:0000:0000:0000:0000:ffff:0a00:0101"
    assert port.gids[4].network == ip_network("fd77::/64")
    chosen = {
        peer: choose_gid(port, ip_address(peer)).index
        for peer in ("10.0.1.2", "192.0.2.1", "fd77::2", "fe80::2", "::ffff:10.0.1.2")
    }
    assert chosen == {"10.0.1.2": 3, "192.0.2.1": 3, "fd77::2": 10, "fe80::2": 1, "::ffff:10.0.1.2": 3}


def test_infiniband_port_reaches_every_peer_with_its_own_gid(tmp_path: Path) -> None:
    add_device(tmp_path, "mlx5_1", {0: ("fe80::a:1", "IB/RoCE v1", "")}, link_layer="InfiniBand")
    (port,) = discover(tmp_path)
    assert (port.mtu, port.numa_node, port.driver) == (0, None, "mlx5_1 here")
    assert choose_gid(port, ip_address("10.0.1.2")).kind is GidKind.INFINIBAND


def test_error_lists_each_unusable_port_with_its_reason(tmp_path: Path) -> None:
    add_device(tmp_path, "siw0", {}, node="4: RNIC")
    add_device(tmp_path, "mlx5_2", {0: ("10.0.1.1", "RoCE v2", "eth1")}, state="1: DOWN")
    add_device(tmp_path, "mlx5_3", {0: ("fe80::1", "RoCE v2", "eth2")})
    ports = discover(tmp_path)
    assert [port.iwarp for port in ports] == [False, False, True]
    with pytest.raises(ConfigError) as refused:
        ports_toward(ports, ip_address("10.0.1.2"), None)
    for reason in ("mlx5_2/1 is DOWN", "available GIDs: RoCE v2 fe80::1", "siw0/1 cannot be used: iWARP"):
        assert reason in refused.value.why
