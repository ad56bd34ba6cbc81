"""A slow switched data network beside the control network of ``tests.system.net``, and the faults that can be planted in it.

It needs the tbf, htb and clsact qdiscs and the u32 and bpf filters, but not netem.
"""

import asyncio
import contextlib
import itertools
import subprocess

LINE_RATE = 40_000_000  # bits per second

_QUEUE_BYTES = 60_000


def _run(tool, *commands, within=()):
    subprocess.run([*within, tool, "-batch", "-"], input="\n".join(commands) + "\n", text=True, check=True)


def _rate(fraction):
    return f"rate {int(LINE_RATE * fraction)}bit"


class Fabric:
    def __init__(self):
        self._numbers = itertools.count(2)
        _run("ip", "link add name fabric type bridge", "link set fabric up")

    def connect(self, host):
        return Nic(host, next(self._numbers))


class Nic:
    """A host's interface and its switch port. Each method plants a fault for the duration of its context."""

    def __init__(self, host, number):
        self.ip = f"198.51.100.{number}"
        self._name = f"rail{number}"
        self._port = f"switch{number}"
        self._within = host._within
        name = self._name
        port = self._port
        # Without segmentation offload, a drop loses one packet and not 64 KiB.
        _run(
            "ip",
            f"link add name {port} type veth peer name {name} gso_max_segs 1 netns {self._within[1].split('/')[2]}",
            f"link set {port} master fabric up",
        )
        _run(
            "ip",
            *(f"address add {self.ip}/24 dev {name}", f"link set {name} up"),
            *(f"route add 198.51.100.0/24 dev {name} table {number}", f"rule add from {self.ip} table {number}"),
            within=self._within,
        )
        subprocess.run([*self._within, "sh", "-c", "echo 1 >/proc/sys/net/ipv4/conf/all/arp_ignore"], check=True)
        _run("tc", f"qdisc add dev {port} clsact", f"qdisc add dev {port} root handle 1: htb default 2")
        self._shape_sending(1)
        self._shape_receiving(1, 1)
        _run("tc", *(f"qdisc add dev {port} parent 1:{leaf} bfifo limit {_QUEUE_BYTES}" for leaf in (2, 3)))

    def count_sent_bytes(self):
        lines = subprocess.check_output([*self._within, "cat", "/proc/net/dev"], text=True).splitlines()
        return next(int(line.partition(":")[2].split()[8]) for line in lines if f"{self._name}:" in line)

    def _shape_sending(self, fraction):
        command = f"qdisc replace dev {self._name} root tbf {_rate(fraction)} burst 6000 limit {_QUEUE_BYTES}"
        _run("tc", command, within=self._within)

    def _shape_receiving(self, fraction, selected_fraction):
        classes = (("1:", "1:1", fraction), ("1:1", "1:2", fraction), ("1:1", "1:3", selected_fraction))
        common = f"class replace dev {self._port} parent {{}} classid {{}} htb {{}} burst 6000 cburst 6000 quantum 1514"
        _run("tc", *(common.format(parent, name, _rate(share)) for parent, name, share in classes))

    @contextlib.asynccontextmanager
    async def cap_sending(self, fraction):
        self._shape_sending(fraction)
        yield
        self._shape_sending(1)

    @contextlib.asynccontextmanager
    async def cap_receiving(self, fraction):
        self._shape_receiving(fraction, 1)
        yield
        self._shape_receiving(1, 1)

    @contextlib.asynccontextmanager
    async def cap_path_from(self, sender, fraction):
        self._shape_receiving(1, fraction)
        _run("tc", f"filter add dev {self._port} parent 1: protocol ip u32 match ip src {sender.ip} flowid 1:3")
        yield
        _run("tc", f"filter delete dev {self._port} parent 1:")

    @contextlib.asynccontextmanager
    async def lose(self, probability, *, sending):
        # Classic BPF: load a random number, and return TC_ACT_OK above the threshold or else TC_ACT_SHOT.
        program = f"4,32 0 0 {2**32 - 4096 + 56},37 0 1 {int(probability * (2**32 - 1))},6 0 0 0,6 0 0 2"
        hook = f"dev {self._port} {'ingress' if sending else 'egress'}"
        _run("tc", f'filter add {hook} protocol ip bpf da bytecode "{program}"')
        yield
        _run("tc", f"filter delete {hook}")

    @contextlib.asynccontextmanager
    async def flap(self, period_seconds):
        async def toggle():
            for state, seconds in itertools.cycle((("down", 0.5), ("up", period_seconds - 0.5))):
                _run("ip", f"link set {self._port} {state}")
                await asyncio.sleep(seconds)

        task = asyncio.create_task(toggle())
        try:
            yield
        finally:
            task.cancel()
            _run("ip", f"link set {self._port} up")
