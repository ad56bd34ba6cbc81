"""Two hosts as network namespaces, each with a management interface and separate RoCE ports that a test can change."""

import contextlib
import subprocess
from dataclasses import dataclass, replace
from pathlib import Path

from tests.rdma.hosts import Host, two_hosts

HOSTS = (Host("E", "10.79.99.1", "", "management"), Host("F", "10.79.99.2", "", "management"))
_TEST_ADDRESS = "10.79.98.1"


def run(command):
    return subprocess.check_output(command.split(), text=True)


@dataclass(frozen=True)
class RocePort:
    """One end of a rail. ``address`` is the one that it gets by default."""

    host: str
    netdev: str
    address: str
    new_name: str = ""

    @property
    def device(self):
        return self.new_name or f"rxe_{self.netdev}"

    @property
    def name(self):
        return f"{self.device}/1"

    def set_link(self, settings):
        run(f"ip -n {self.host} link set {self.netdev} {settings}")

    def add_address(self, address):
        run(f"ip -n {self.host} address add {address} dev {self.netdev} {'nodad' if ':' in address else ''}")

    def remove_address(self, address):
        run(f"ip -n {self.host} address delete {address} dev {self.netdev}")

    def create_device(self):
        run(f"ip netns exec {self.host} rdma link add {self.device} type rxe netdev {self.netdev}")
        if Path("/sys/class/infiniband", self.device).exists():
            run(f"rdma dev set {self.device} netns {self.host}")

    def delete_device(self):
        run(f"ip netns exec {self.host} rdma link delete {self.device}")

    def rename_device(self, name):
        """Return the port under its device's new name."""
        run(f"ip netns exec {self.host} rdma dev set {self.device} name {name}")
        return replace(self, new_name=name)

    def read_gid(self, index):
        return run(f"ip netns exec {self.host} cat /sys/class/infiniband/{self.device}/ports/1/gids/{index}").strip()


class Network:
    """Rails are isolated from each other and from the management network."""

    def __init__(self):
        self.rails = []

    def add_rail(self, *, addresses=(None, None), devices=(True, True)):
        """Connect the hosts with another cable, and return its two ports. Each argument has one entry for each host."""
        number = len(self.rails)
        ports = [RocePort(host.name, f"{host.name}{number}", f"10.79.{number}.{end}/24") for end, host in enumerate(HOSTS, 1)]
        _connect(*ports)
        self.rails.append(ports)
        for port, chosen, has_device in zip(ports, addresses, devices, strict=True):
            # A link-local address would be a second route, and hide whether the sidecars find the one under test.
            port.set_link("mtu 4500 addrgenmode none")
            port.set_link("up")
            for address in chosen or [port.address]:
                port.add_address(address)
            if has_device:
                port.create_device()
        return ports


def _connect(one, other):
    run(f"ip link add {one.netdev} netns {one.host} type veth peer name {other.netdev} netns {other.host}")


def _connect_test(stack, host):
    """Let this process, which is on neither host, reach a management address."""
    netdev = f"to{host.name}"
    run(f"ip link add {netdev} up type veth peer name test netns {host.name}")
    stack.callback(run, f"ip link delete {netdev}")
    run(f"ip address add {_TEST_ADDRESS} peer {host.ipv4} dev {netdev}")
    run(f"ip -n {host.name} link set test up")
    run(f"ip -n {host.name} route add {_TEST_ADDRESS} dev test")


def _delete_devices(name):
    for device in run(f"ip netns exec {name} ls /sys/class/infiniband").split():
        run(f"ip netns exec {name} rdma link delete {device}")


@contextlib.contextmanager
def create_network():
    """Yield the hosts' network, without rails. Skips where soft-RoCE has no network namespaces."""
    two_hosts()
    with contextlib.ExitStack() as stack:
        for host in HOSTS:
            run(f"ip netns add {host.name}")
            stack.callback(run, f"ip netns delete {host.name}")
            run(f"ip -n {host.name} link set lo up")
            _connect_test(stack, host)
        ends = [RocePort(host.name, host.netdev, f"{host.ipv4}/24") for host in HOSTS]
        _connect(*ends)
        for end in ends:
            end.add_address(end.address)
            end.set_link("up")
            stack.callback(_delete_devices, end.host)
        yield Network()
