"""RDMA checks: prerequisites, and a loopback write/read test on each port."""

from __future__ import annotations

import contextlib
import resource
from dataclasses import replace
from ipaddress import IPv4Address
from pathlib import Path

from kvferry.cli.checks import fabric
from kvferry.cli.checks.row import CheckState, Row, missing, shown_bytes
from kvferry.config.rdma_settings import DEFAULT_RDMA, RdmaSettings
from kvferry.errors import ConfigError, KvferryError
from kvferry.kvstore.machine_memory import may_exceed_memlock
from kvferry.transfer.verbs.binding import choose_binding, explain_installation
from kvferry.transfer.verbs.connection import Adapter
from kvferry.transfer.verbs.device import Gid, GidKind, LinkLayer, Port, discover
from kvferry.transfer.verbs.efa import EFA_ADVICE, EFA_CAUSE, has_only_efa
from kvferry.transfer.verbs.faults import translate_errors
from kvferry.transfer.verbs.gid import choose_gid
from kvferry.transfer.verbs.selection import list_expected_ports, select_ports
from kvferry.transfer.verbs.trial import refusal_of_dma_bufs, write_and_read

_ROOT = Path("/")
_SOFT_ROCE = "rxe"
_EXAMPLE_PEER = IPv4Address("192.0.2.1")
"""A placeholder for GID selection. It is never contacted."""


def examine(
    pool_bytes: int, needed: bool, root: Path = _ROOT, settings: RdmaSettings = DEFAULT_RDMA, *, accepts_tcp: bool = False
) -> list[Row]:
    """Return rows for the prerequisites, for each port, and last for the overall result.

    That is required if ``needed``, and also on a host with an active port unless ``accepts_tcp``.
    """
    try:
        with translate_errors("cannot inspect the RDMA devices"):
            ports = discover(root)
            needed = needed or (not accepts_tcp and bool(list_expected_ports(ports, settings)))
            return _check_all(select_ports(ports, settings), pool_bytes, needed, root)
    except KvferryError as error:
        return [missing("RDMA", error, needed=needed)]


def _check_all(ports: tuple[Port, ...], pool_bytes: int, needed: bool, root: Path) -> list[Row]:
    what = "RDMA"
    if not ports:
        hint = (
            "Install the NIC's driver. A container needs /dev/infiniband and, for RoCE, the port's network interface. "
            "To test with soft-RoCE: modprobe rdma_rxe; rdma link add rxe0 type rxe netdev INTERFACE"
        )
        why = "no RDMA device found; transfers between hosts will use TCP"
        return [_check_pyverbs(), Row(what, CheckState.MISSING, why, hint if needed else "", needed)]
    if has_only_efa(ports):
        port_notes = [replace(_check_port(port), hint="") for port in ports]  # A host can have 32, so advise only once.
        why = f"{EFA_CAUSE}, so staged transfers between hosts will use TCP"
        return [*port_notes, Row(what, CheckState.MISSING, why, EFA_ADVICE, needed)]
    port_rows = {port: _check_port(port) for port in ports}
    usable = [str(port) for port, row in port_rows.items() if row.state is not CheckState.MISSING]
    locked_memory = _check_locked_memory(pool_bytes, max(1, len(usable)), needed, root)
    rows = [_check_pyverbs(), locked_memory, *_check_gpu_direct(root)]
    if usable:
        verdict = Row(what, CheckState.OK, f"usable ports: {', '.join(usable)}", needed=needed)
    else:
        hint = "Fix the checks above. To accept TCP, pass --require tcp here and --path tcp to the sidecar." if needed else ""
        verdict = Row(what, CheckState.MISSING, "no usable port, so transfers between hosts will use TCP", hint, needed)
    return [*rows, *port_rows.values(), *fabric.examine(ports, root), verdict]


def _check_pyverbs() -> Row:
    try:
        _, description = choose_binding()
    except ConfigError as error:
        return missing("pyverbs", error)
    return Row("pyverbs", CheckState.OK, description, explain_installation())


def _check_locked_memory(pool_bytes: int, num_ports: int, needed: bool, root: Path) -> Row:
    """Check that the locked-memory limit allows registering an arena on every port. The kernel counts each registration."""
    what = "locked memory"
    _, limit = resource.getrlimit(resource.RLIMIT_MEMLOCK)  # The daemon raises its soft limit to the hard one.
    if limit == resource.RLIM_INFINITY or may_exceed_memlock(root):
        return Row(what, CheckState.OK, "unlimited")
    why = f"limited to {shown_bytes(limit)}; the block pools need {shown_bytes(pool_bytes * num_ports)}"
    if num_ports > 1:
        why += f", because it is registered on {num_ports} ports (see --rdma-devices)"
    if pool_bytes * num_ports <= limit:
        return Row(what, CheckState.OK, why)
    hint = "Run `ulimit -l unlimited` (LimitMEMLOCK=infinity for systemd, --ulimit memlock=-1 for Docker, rdma.enabled for Helm)."
    return Row(what, CheckState.MISSING, why, hint, needed)


def _check_gpu_direct(root: Path) -> list[Row]:
    """Check whether the GPU driver can expose device memory to a NIC. Return no row on a host without a GPU."""
    what = "GPUDirect"
    if (root / "dev/kfd").exists():
        return [Row(what, CheckState.OK, "the amdgpu driver supports dma-buf")]
    driver = root / "proc/driver/nvidia/version"
    if not driver.exists():
        return []
    if "Open Kernel Module" in driver.read_text():
        return [Row(what, CheckState.OK, "the NVIDIA open kernel module supports dma-buf")]
    why = "the proprietary NVIDIA kernel module cannot export a dma-buf, and kvferry does not use nvidia-peermem"
    return [Row(what, CheckState.MISSING, why, "For the device path rdma, install NVIDIA's open kernel modules.")]


def _check_port(port: Port) -> Row:
    """Describe a port and run the loopback write/read test on it."""
    what = f"RDMA {port}"
    kind = "iWARP" if port.iwarp else port.link_layer.value
    about = f"{port.driver}, {kind}, {port.state}, {port.gbps * 8:g} Gb/s"
    if port.numa_node is not None:
        about += f", NUMA node {port.numa_node}"
    if not port.active:
        interface = next((gid.netdev for gid in port.gids if gid.netdev), "its interface")
        return Row(what, CheckState.MISSING, about, f"Check the cable and the switch, and that {interface} is set up.")
    try:
        gids = _select_gids(port)
        with contextlib.closing(Adapter(port)) as adapter:
            write_and_read(adapter, gids[0])
            refusal = refusal_of_dma_bufs(adapter)
    except KvferryError as error:
        return missing(what, error, about)
    routes = ", ".join(f"{gid.network} as {gid} (GID {gid.index})" for gid in gids)
    limits = adapter.limits
    capacity = f"{limits.qp:,} queue pairs, {limits.mr:,} memory regions and {limits.memory_windows:,} memory windows"
    dma_bufs = f"no dma-buf support: {refusal.why}" if refusal else "has dma-buf support"
    why = f"{about}, MTU {adapter.mtu}, up to {capacity}; write/read test passed; is on {routes}; {dma_bufs}"
    if port.settings.uses_region_keys:
        why += "; region keys let any connected peer write the whole arena"
    if adapter.max_sends < port.settings.queue_depth:
        why += f"; --rdma-queue-depth is reduced to the device's limit of {adapter.max_sends:,}"
    if not gids[0].is_local:
        return Row(
            what, CheckState.SLOW, why, "This GID belongs to another network namespace. Attach the port's network to the pod."
        )
    if port.driver == _SOFT_ROCE:
        hint = "Soft-RoCE does not enforce memory window bounds. Use it only for tests or with trusted peers."
        return Row(what, CheckState.SLOW, why, hint)
    if port.link_layer is LinkLayer.INFINIBAND and adapter.mtu < port.settings.mtu:  # RoCE has its own MTU check.
        hint = "Check the switch port's MtuCap with `smpquery portinfo LID PORT`, and the subnet manager's MTU limit."
        return Row(what, CheckState.SLOW, why, hint)
    return Row(what, CheckState.OK, why)


def _select_gids(port: Port) -> list[Gid]:
    """Return the source GIDs that transfers would use on ``port``, with link-local and foreign addresses last."""
    peers = [gid.address for gid in port.gids] or [_EXAMPLE_PEER]
    chosen = dict.fromkeys(choose_gid(port, peer) for peer in peers)
    return sorted(chosen, key=lambda gid: (gid.kind is not GidKind.INFINIBAND and gid.address.is_link_local, not gid.is_local))
