"""What the kernel shows of RDMA devices, as files below a folder."""

from __future__ import annotations

from ipaddress import IPv6Address
from pathlib import Path

NETWORKS = """Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT
eth1\t00000000\t0101000A\t0003\t0\t0\t0\t00000000\t0\t0\t0
eth1\t0001000A\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0
"""
ADDRESSES = """fd770000000000000000000000000001 05 40 00 80     eth1
fe800000000000000000000000000001 05 40 20 80     eth1
"""


def write(root: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text + "\n")


def add_device(
    root: Path,
    name: str,
    gids: dict[int, tuple[str, str, str]],
    *,
    node: str = "1: CA",
    link_layer: str = "Ethernet",
    state: str = "4: ACTIVE",
    rate: str = "100 Gb/sec (4X EDR)",
) -> None:
    """``gids``: by index their address, type and network device."""
    port = f"sys/class/infiniband/{name}/ports/1"
    write(root, {f"sys/class/infiniband/{name}/node_type": node, f"sys/class/infiniband/{name}/node_desc": f"{name} here"})
    write(root, {f"{port}/state": state, f"{port}/rate": rate, f"{port}/link_layer": link_layer})
    write(root, {f"{port}/gids/{index}": IPv6Address(0).exploded for index in range(12)})
    for index, (address, kind, netdev) in gids.items():
        raw = IPv6Address(address if ":" in address else f"::ffff:{address}").packed.hex(":", 2)
        write(root, {f"{port}/gids/{index}": raw, f"{port}/gid_attrs/types/{index}": kind})
        if netdev:
            write(root, {f"{port}/gid_attrs/ndevs/{index}": netdev})


def add_pci_device(root: Path, switch: int, slot: int) -> Path:
    """Add a device below one of eight PCIe switches, four on each NUMA node, and return its folder."""
    bus = 16 * (switch + 1)
    bridges = f"pci0000:{bus:02x}/0000:{bus:02x}:01.0/0000:{bus + 1:02x}:00.0/0000:{bus + 2:02x}:{slot:02x}.0"
    folder = root / "sys/devices" / bridges / f"0000:{bus + 3 + slot:02x}:00.0"
    write(folder, {"numa_node": str(switch // 4)})
    (root / "sys/bus/pci/devices").mkdir(parents=True, exist_ok=True)
    (root / "sys/bus/pci/devices" / folder.name).symlink_to(folder)
    return folder


def add_gpu_host(root: Path) -> list[str]:
    """Add eight GPUs, each beside a 400G InfiniBand NIC, and a 25G RoCE NIC on 10.0.1.0/24. Return the GPUs' PCI addresses."""
    write(root, {"proc/net/route": NETWORKS, "proc/net/if_inet6": ADDRESSES})
    for index in range(8):
        gids = {0: (f"fe80::a:{index}", "IB/RoCE v1", ""), 1: ("fe80::", "", "")}
        add_device(root, f"mlx5_{index}", gids, link_layer="InfiniBand", rate="400 Gb/sec (4X NDR)")
        (root / f"sys/class/infiniband/mlx5_{index}/device").symlink_to(add_pci_device(root, index, 0))
    gids = {1: ("fe80::1", "RoCE v2", "eth1"), 2: ("10.0.1.1", "IB/RoCE v1", "eth1"), 3: ("10.0.1.1", "RoCE v2", "eth1")}
    add_device(root, "mlx5_10", gids, rate="25 Gb/sec (1X EDR)")
    return [add_pci_device(root, index, 1).name for index in range(8)]
