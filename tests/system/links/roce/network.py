"""Hosts in network namespaces, each with a management interface and soft-RoCE ports on isolated rails."""

import contextlib
import subprocess
from pathlib import Path
from typing import NamedTuple

_MANAGEMENT = "links-management"
_FABRIC = "links-fabric"
_SWITCH_MAC = "02:00:00:00:ff:ff"


class Port(NamedTuple):
    """Hosts count from 1. Rail 0 is the management network."""

    host: int
    rail: int = 1

    @property
    def address(self):
        return f"10.79.{self.rail}.{self.host}"

    @property
    def device(self):
        return f"rxe{self.rail}_h{self.host}"

    @property
    def switch_port(self):
        return f"p{self.rail}-{self.host}"


def enter(host):
    """Return the prefix of a command that runs on a host."""
    return "ip", "netns", "exec", f"links-h{host}"


def _run(*command):
    subprocess.run(command, check=True)


def _configure(namespace, *commands):
    subprocess.run(["ip", "-n", namespace, "-batch", "-"], input="\n".join(commands) + "\n", text=True, check=True)


class Network(contextlib.ExitStack):
    """``num_rails`` has an entry for each host. Without a ``line_rate``, the kernel forwards as fast as the CPU allows."""

    def __init__(self, num_rails, line_rate):
        super().__init__()
        self.hosts = range(1, len(num_rails) + 1)
        self._num_rails = num_rails
        self._line_rate = line_rate

    def start(self, folder):
        for name in (_MANAGEMENT, _FABRIC, *(f"links-h{host}" for host in self.hosts)):
            _run("ip", "netns", "add", name)
            self.callback(_run, "ip", "netns", "delete", name)
        for name, forwards in ((_MANAGEMENT, True), (_FABRIC, not self._line_rate)):
            _run("ip", "netns", "exec", name, "sh", "-c", f"echo {forwards:d} >/proc/sys/net/ipv4/ip_forward")
        for host, count in zip(self.hosts, self._num_rails, strict=True):
            for rail in range(count + 1):
                self._connect(Port(host, rail))
        if self._line_rate:
            _run("cc", "-o", folder / "switch", Path(__file__).with_name("switch.c"))
            command = ["ip", "netns", "exec", _FABRIC, folder / "switch", str(self._line_rate)]
            self._switch = self.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, bufsize=0))

    def _connect(self, port):
        namespace = f"links-h{port.host}"
        netdev = f"eth{port.rail}"
        mac = f"02:00:00:00:{port.rail:02x}:{port.host:02x}"
        _configure(
            _FABRIC if port.rail else _MANAGEMENT,
            f"link add {port.switch_port} address {_SWITCH_MAC} mtu 4500 type veth "
            f"peer name {netdev} address {mac} mtu 4500 netns {namespace}",
            f"link set {port.switch_port} up",
            f"route add {port.address} dev {port.switch_port}",
            f"neighbour add {port.address} lladdr {mac} dev {port.switch_port}",
        )
        peers = [Port(host, port.rail) for host in self.hosts if host != port.host]
        _configure(
            namespace,
            "link set lo up",
            f"address add {port.address}/24 dev {netdev}",
            f"link set {netdev} up",
            *(f"neighbour add {peer.address} lladdr {_SWITCH_MAC} dev {netdev}" for peer in peers),
        )
        if port.rail:
            _run(*enter(port.host), "rdma", "link", "add", port.device, "type", "rxe", "netdev", netdev)
            _run("rdma", "dev", "set", port.device, "netns", namespace)
            self.callback(_run, *enter(port.host), "rdma", "link", "delete", port.device)

    @contextlib.contextmanager
    def impair(self, port, *, fraction=1.0, loss=0.0, directions=("in", "out")):
        """Limit a port to a fraction of the line rate, or drop a fraction of its packets. This needs a line rate."""
        for direction in directions:
            self._switch.stdin.write(f"{port.rail} {port.host} {direction} {fraction} {loss}\n".encode())
        try:
            yield
        finally:
            for direction in directions:
                self._switch.stdin.write(f"{port.rail} {port.host} {direction} 1 0\n".encode())

    @contextlib.contextmanager
    def unplug(self, port):
        """Remove a port's carrier. This needs a line rate, because the kernel forgets its routes."""
        _configure(_FABRIC, f"link set {port.switch_port} down")
        try:
            yield
        finally:
            _configure(_FABRIC, f"link set {port.switch_port} up")
