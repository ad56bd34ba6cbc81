"""Checks the host's side of an RDMA fabric: PCIe and counters for every port, and MTU, PFC and ECN for RoCE."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from shlex import quote

from kvferry.cli.checks.pcie import check_pcie, read_attribute
from kvferry.cli.checks.row import CheckState, Row
from kvferry.common.values import format_count
from kvferry.transfer.fabric.diagnosis import Signal
from kvferry.transfer.fabric.netlink import Dcb, read_dcb
from kvferry.transfer.fabric.port_counters import PortCounters, shows_counters
from kvferry.transfer.verbs.device import LinkLayer, Port

_ROOT = Path("/")
_RDMA_MTUS = (4096, 2048, 1024, 512, 256)
_ROCE_HEADER_BYTES = 96  # as in the kernel's iboe_get_mtu()
_NUM_PRIORITIES = 8
_ON_HOST = "Run kvferry doctor on the host, or in a pod with hostNetwork."


def examine(ports: Iterable[Port], root: Path = _ROOT) -> list[Row]:
    """Return the rows of the active ports, for the traffic class, service level and MTU in their settings."""
    rows = []
    for port in (port for port in ports if port.active):
        rows += [check_pcie(port, root), _check_counters(port, root)]
        if port.link_layer is LinkLayer.ETHERNET and not port.iwarp:
            rows += _check_roce(port, root)
    return rows


def _check_counters(port: Port, root: Path) -> Row:
    what = f"counters {port}"
    folder = root / f"sys/class/infiniband/{port.device}/ports/{port.number}"
    signals = PortCounters(folder).read_deltas()
    source = "sysfs" if shows_counters(folder) else "RDMA netlink"
    if not signals:
        why = f"cannot tell why a link is slow: {source} has no counters that kvferry knows for this port"
        return Row(what, CheckState.UNKNOWN, why, f"Compare `rdma statistic show link {quote(str(port))}` here and on the host.")
    why = f"{format_count(len(signals), 'kind')} of event from {source}"
    if Signal.SENT_PACKETS in signals:
        return Row(what, CheckState.OK, why)
    command = f"rdma statistic set link {quote(str(port))} optional-counters "
    command += ",".join(f"rdma_{way}_{unit}" for way in ("tx", "rx") for unit in ("packets", "bytes"))
    hint = f"On the host, run `{command}`, if its kernel has them." if "mlx5" in port.driver else ""
    return Row(
        what, CheckState.UNKNOWN, f"{why}; cannot tell how much traffic the port carries, so diagnosis is less exact", hint
    )


def _check_roce(port: Port, root: Path) -> list[Row]:
    folders = {root / "sys/class/net" / gid.netdev for gid in port.gids if gid.netdev}
    mtus = {folder: int(mtu) for folder in sorted(folders) if (mtu := read_attribute(folder / "mtu"))}
    if not mtus:
        why = "cannot tell: the port has no interface in this network namespace"
        return [Row(f"{name} {port}", CheckState.UNKNOWN, why, _ON_HOST) for name in ("MTU", "PFC", "ECN")]
    pfc = []
    ecn = []
    for netdev in sorted({lowest for folder in mtus for lowest in _list_lowest(folder)}):
        dcb = read_dcb(netdev.name)
        priority = port.settings.service_level % _NUM_PRIORITIES
        if dcb and dcb.dscp_priorities:
            priority = dcb.dscp_priorities.get(port.traffic_class >> 2, 0)
        pfc.append(_check_pfc(f"PFC {port}", netdev.name, dcb, priority))
        ecn.append(_check_ecn(port, netdev, [priority] if dcb else range(_NUM_PRIORITIES)))
    worst = [
        min(rows, key=lambda row: (CheckState.SLOW, CheckState.UNKNOWN, CheckState.OK).index(row.state)) for rows in (pfc, ecn)
    ]
    return [_check_mtu(f"MTU {port}", mtus, port.settings.mtu), *worst]


def _list_lowest(netdev: Path) -> list[Path]:
    """Return the visible interfaces under a VLAN, bond or macvlan, which have the QoS settings, or else ``netdev`` itself."""
    lower = [netdev.with_name(link.name.removeprefix("lower_")) for link in netdev.glob("lower_*")]
    return [lowest for each in lower for lowest in _list_lowest(each)] or [netdev]


def _check_mtu(what: str, mtus: dict[Path, int], wanted: int) -> Row:
    netdev = min(mtus, key=lambda each: mtus[each])
    rdma_mtu = next((each for each in _RDMA_MTUS if each + _ROCE_HEADER_BYTES <= mtus[netdev]), 0)
    why = f"{netdev.name} has MTU {mtus[netdev]}, which allows an RDMA MTU of {rdma_mtu}"
    if rdma_mtu >= wanted:
        return Row(what, CheckState.OK, why)
    command = "; ".join(f"ip link set {quote(each.name)} mtu 9000" for each in dict.fromkeys([*_list_lowest(netdev), netdev]))
    return Row(
        what, CheckState.SLOW, why, f"Raise it on the switches, then run `{command}` on each host, or set mtu in the CNI config."
    )


def _check_pfc(what: str, netdev: str, dcb: Dcb | None, priority: int) -> Row:
    if dcb is None:
        hint = "On the host, run `dcb pfc show dev INTERFACE` for the physical function."
        return Row(what, CheckState.UNKNOWN, f"cannot tell: {netdev} reports no DCB settings", hint)
    if priority in dcb.pfc_priorities:
        return Row(what, CheckState.OK, f"enabled on {netdev} for priority {priority}, which KV traffic uses")
    if not dcb.pfc_priorities:
        hint = f"Unless the fabric is lossy by design, run `dcb pfc set dev {quote(netdev)} prio-pfc {priority}:on`."
        return Row(what, CheckState.SLOW, f"disabled on {netdev}", f"{hint} The switches must use the same priority.")
    lossless = dcb.pfc_priorities[0]
    usual = 8 * lossless + 2  # DSCP 26 for priority 3
    mapped = [dscp for dscp, each in dcb.dscp_priorities.items() if each == lossless]
    dscp = min(mapped, key=lambda each: abs(each - usual), default=usual)
    flag = f"--rdma-traffic-class {dscp << 2 | 2}"  # The low bits mark the packets as ECN-capable.
    hint = f"Pass {flag}." if mapped else f"Run `dcb app add dev {quote(netdev)} dscp-prio {dscp}:{lossless}` and pass {flag}."
    if not dcb.dscp_priorities:
        hint += f" If the switches use VLAN priorities, pass --rdma-service-level {lossless} instead."
    return Row(
        what, CheckState.SLOW, f"enabled on {netdev} for priority {lossless}, but KV traffic uses priority {priority}", hint
    )


def _check_ecn(port: Port, netdev: Path, priorities: Iterable[int]) -> Row:
    """Check DCQCN's notification and reaction points, which only NVIDIA's out-of-tree driver shows in sysfs."""
    what = f"ECN {port}"
    states = [
        {name: read_attribute(netdev / name) for name in (f"ecn/roce_np/enable/{each}", f"ecn/roce_rp/enable/{each}")}
        for each in priorities  # those that KV traffic may use
    ]
    if all(set(state.values()) == {"1"} for state in states):
        return Row(what, CheckState.OK, f"{netdev.name} sends CNPs and reacts to them")
    if all("0" in state.values() for state in states):
        files = [quote(f"/sys/class/net/{netdev.name}/{name}") for state in states for name in state if state[name] == "0"]
        return Row(what, CheckState.SLOW, f"disabled on {netdev.name} for KV traffic", f"Run `echo 1 | tee {' '.join(files)}`.")
    tool = f"`mlxconfig -d {quote(port.device)} query | grep ROCE_CC`" if "mlx5" in port.driver else "the NIC vendor's QoS tool"
    return Row(what, CheckState.UNKNOWN, f"cannot tell: {netdev.name} does not show the setting", f"On the host, run {tool}.")
