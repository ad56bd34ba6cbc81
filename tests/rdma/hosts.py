"""Two hosts in one kernel: network namespaces A and B, each with an RDMA device and an end of one cable; and others with more."""

from __future__ import annotations

import contextlib
import json
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from ipaddress import IPv6Address
from typing import Any

import pytest

from tests.support.preloading import preload_sidecar

_MIN_IPV6_MTU = 1280


@dataclass(frozen=True, slots=True)
class Host:
    """``name``: of its namespace; its addresses are those of its RDMA device's GIDs too; ``netdev``: its end of the cable."""

    name: str
    ipv4: str
    ipv6: str
    netdev: str

    @property
    def command(self) -> tuple[str, ...]:
        """What another command follows to run there."""
        return ("ip", "netns", "exec", self.name)

    def set_link(self, *, up: bool) -> None:
        """Pull the cable, or put it back."""
        subprocess.run(["ip", "-n", self.name, "link", "set", self.netdev, "up" if up else "down"], check=True)
        if up:
            self.set_ipv6()

    def lose_packets_to(self, peer: str) -> None:
        """Address them to nobody, by this cable."""
        nobody = ("lladdr", "02:00:00:00:00:99", "dev", self.netdev, "nud", "permanent")
        subprocess.run(["ip", "-n", self.name, "neighbour", "replace", peer, *nobody], check=True)

    def find_ipv4_gid(self) -> int:
        """Return the GID index of ``ipv4``, on a host with one device."""
        gid = IPv6Address(f"::ffff:{self.ipv4}").packed.hex(":", 2)
        search = f"grep -l {gid} /sys/class/infiniband/*/ports/1/gids/?"
        return int(subprocess.check_output([*self.command, "sh", "-c", search], text=True).rpartition("/")[2])

    def set_ipv6(self) -> None:
        """One that routers would pass on; it goes with the cable."""
        address = f"{self.ipv6}/64"
        subprocess.run(["ip", "-n", self.name, "address", "replace", address, "dev", self.netdev, "nodad"], check=True)

    def start(self, *command: str, **options: Any) -> subprocess.Popen[str]:
        """Start ``command`` there, with pipes for its input and output; ``options`` go to Popen."""
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        return subprocess.Popen([*self.command, *command], **{**pipes, **options})

    def start_module(self, module: str, *arguments: str, **options: Any) -> subprocess.Popen[str]:
        return self.start(preload_sidecar(), "-m", module, *arguments, **options)


def two_hosts() -> tuple[Host, Host]:
    """Skips where the namespaces are not there."""
    names = subprocess.run(["ip", "netns", "list"], capture_output=True, text=True, check=False).stdout.split()
    if not {"A", "B"} <= set(names):
        pytest.skip("needs the network namespaces A and B, with an RDMA device in each")
    return _host("A", 1), _host("B", 2)


@contextlib.contextmanager
def railed_hosts(*mtus: int) -> Iterator[tuple[tuple[Host, Host], list[Host]]]:
    """Two more hosts, on a cable without RDMA and on one for each of ``mtus`` with a device at each end, rxe_C1 and so on.

    Also gives the first host as it is on each of these cables, to pull them.
    """
    names = ("C", "D")
    with contextlib.ExitStack() as stack:
        for name in names:
            _run("ip", "netns", "add", name)
            stack.callback(_run, "ip", "netns", "delete", name)
            _run("ip", "-n", name, "link", "set", "lo", "up")
        cables = [_cable(names, cable, mtu) for cable, mtu in enumerate((1500, *mtus))]
        for host in (host for cable in cables[1:] for host in cable):
            within = host.command
            device = f"rxe_{host.netdev}"
            _run(*within, "rdma", "link", "add", device, "type", "rxe", "netdev", host.netdev)
            _run("rdma", "dev", "set", device, "netns", host.name)
            stack.callback(_run, *within, "rdma", "link", "delete", device)
        yield cables[0], [host for host, _ in cables[1:]]


def _cable(names: tuple[str, str], cable: int, mtu: int) -> tuple[Host, Host]:
    one, other = (
        Host(name, f"10.78.{cable}.{end}", f"fd78:{cable}::{end}", f"{name}{cable}") for end, name in enumerate(names, 1)
    )
    ends = (("mtu", str(mtu), "netns", host.name) for host in (one, other))
    _run("ip", "link", "add", one.netdev, *next(ends), "type", "veth", "peer", "name", other.netdev, *next(ends))
    for host in (one, other):
        _run("ip", "-n", host.name, "address", "add", f"{host.ipv4}/24", "dev", host.netdev)
        if mtu >= _MIN_IPV6_MTU:  # A link-local address would be a way around lose_packets_to().
            _run("ip", "-n", host.name, "link", "set", host.netdev, "addrgenmode", "none")
        _run("ip", "-n", host.name, "link", "set", host.netdev, "up")
    return one, other


def _run(*command: str) -> None:
    subprocess.run(command, check=True)


def _host(name: str, number: int) -> Host:
    """With an IPv6 address that routers would pass on; its GID follows."""
    shown = subprocess.run(["ip", "-json", "-4", "-n", name, "address"], capture_output=True, check=True).stdout
    (link,) = (link for link in json.loads(shown) if link["ifname"] != "lo" and link["addr_info"])
    host = Host(name, link["addr_info"][0]["local"], f"fd77::{number}", link["ifname"])
    host.set_ipv6()
    return host


def resources(host: Host | None = None) -> list[dict[str, int | str]]:
    """How many objects of each kind the kernel counts on each device of ``host``, or of this namespace."""
    where = ["ip", "netns", "exec", host.name] if host else []
    shown = subprocess.run([*where, "rdma", "-j", "resource", "show"], capture_output=True, check=True).stdout
    found: list[dict[str, int | str]] = json.loads(shown)
    return found
