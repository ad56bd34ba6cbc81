"""Sidecars on hosts with jumbo frames, and their routers.

Engines and clients run in the test's own namespace, because they reach their sidecars through Unix sockets.
"""

import contextlib
import shlex
import subprocess
import sys

from tests.sglang.support.servers import Servers, ports, wait_until

MAX_FIRST_SECONDS = 15
MAX_LATER_SECONDS = 3  # Less than any timeout that could end a stall.
# Classic BPF: load the frame's length, and return TC_ACT_SHOT above the limit or else TC_ACT_OK.
_DROP_ABOVE = "4,128 0 0 0,37 0 1 {},6 0 0 2,6 0 0 0"
_ETHERNET_BYTES = 14


def run(command, within=()):
    subprocess.run([*within, *shlex.split(command)], check=True)


class Site(Servers):
    def __init__(self, network, folder):
        super().__init__(folder, None)
        self._network = network
        self._directory = []
        self.routers = []

    def add_host(self, name):
        host = self.enter_context(self._network.add_host(f"{self.directory.name}-{name}"))
        host.port = f"port{host.ip.rpartition('.')[2]}"
        run("ip link set eth0 mtu 9000 gso_max_segs 1", host._within)
        run(f"ip link set {host.port} mtu 9000")
        run(f"tc qdisc add dev {host.port} clsact")
        return host

    def start_directory(self):
        host = self.enter_context(self._network.add_host("redis"))
        run("ip link set eth0 gso_max_segs 1", host._within)
        host.start("redis", "redis-server", "--bind", host.ip, "--requirepass", "secret", "--save", "", "--dir", self.directory)
        self._directory = [f"--directory=redis://:secret@{host.ip}"]

    def add_router(self, *flags):
        port = next(ports)
        command = [sys.executable, "-m", "kvferry.cli", "router", f"--port={port}", *self._directory, *flags]
        self.routers.append(self.start(f"router-{port}", command, port, ready_path="/ready"))

    def add_sidecar(self, name, *flags):
        host = self.add_host(name)
        host.socket_dir = str(self.directory / name)
        addresses = (f"--listen={host.ip}:7100", f"--data-listen={host.ip}:7200", f"--socket-dir={host.socket_dir}")
        host.start_kvferry("daemon", f"--node={name}", "--path=tcp", *addresses, *self._directory, *flags)
        wait_for_log(host, "ready for an engine")
        return host


def wait_for_log(host, text):
    wait_until(lambda: text in host.log.read_text(), f"{host.name} logs {text!r}", 60)


@contextlib.contextmanager
def dropping_above(host, mtu=1500, hooks=("ingress", "egress")):
    """Have a host's switch port drop larger packets silently. Its ingress is what the host sends."""
    for hook in hooks:
        run(f'tc filter add dev {host.port} {hook} protocol ip bpf da bytecode "{_DROP_ABOVE.format(mtu + _ETHERNET_BYTES)}"')
    yield
    for hook in hooks:
        run(f"tc filter delete dev {host.port} {hook}")
