"""Builds sender hosts and a receiver host around a switch, whose port to the receiver is the bottleneck.

The switch routes instead of bridging. That detaches packets from their sockets, so a sender feels the queue only through delay
and loss, as in a real network. Control messages take the same link as KV.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import NamedTuple

from kvferry.errors import ConfigError
from tests.benchmarks.network.config import BenchLink
from tests.benchmarks.network.delay import DelayLine
from tests.benchmarks.network.namespaces import Namespace

HOST_DEVICE = "eth0"

_MTU = 9000
_QUEUE_SECONDS = 0.02
_MIN_QUEUE_BYTES = 256 << 10  # The kernel queues TCP segments in batches of up to 64 KiB.
_BURST_SECONDS = 0.004  # Makes up for a timer that fires late.
# Hosts have as many ephemeral ports as there are classes, so two connections to one listener never share a class.
_NUM_FLOW_CLASSES = 1024
_FIRST_PORT = 40000
_FIRST_FLOW_CLASS = 0x10
# Classic BPF that maps an Ethernet frame with IPv4 and TCP to an HTB class.
_FLOW_CLASSIFIER = (
    (0x28, 34),  # A = source port
    (0x07, 0),  # X = A
    (0x28, 36),  # A = destination port
    (0x0C, 0),  # A += X
    (0x54, _NUM_FLOW_CLASSES - 1),  # A &= k
    (0x04, 1 << 16 | _FIRST_FLOW_CLASS),  # A += k
    (0x16, 0),  # return A
)


class Shape(NamedTuple):
    """A link's properties besides its rate. ``min_flows`` is the number of TCP flows that it takes to fill it."""

    num_senders: int = 1
    min_flows: int = 1
    round_trip_seconds: float = 0.0


SHAPES = {
    BenchLink.SHARED: Shape(),
    BenchLink.PER_FLOW: Shape(min_flows=16),
    BenchLink.DELAYED: Shape(round_trip_seconds=0.002),
    BenchLink.INCAST: Shape(num_senders=4),
}


class Host(NamedTuple):
    namespace: Namespace
    address: str


class Network(NamedTuple):
    shape: Shape
    receiver: Host
    senders: list[Host]


@contextlib.contextmanager
def create_network(shape: Shape, rate: int) -> Iterator[Network]:
    """Yield a network that carries ``rate`` bytes per second to its receiver. Raises ConfigError if it cannot be built."""
    with contextlib.ExitStack() as stack:
        switch, *others = (stack.enter_context(contextlib.closing(Namespace())) for _ in range(2 + shape.num_senders))
        try:
            switch.set_ipv4_option("ip_forward", "1")
            receiver, *senders = (_connect_host(switch, namespace, port) for port, namespace in enumerate(others))
            switch.configure("tc", *_list_shaping_commands(rate, shape.min_flows))
            if shape.round_trip_seconds:
                stack.enter_context(_delaying_replies(switch, shape.round_trip_seconds))
        except OSError as error:
            hint = "It must be able to write to /proc/sys/net and /dev/net/tun. A container needs --privileged."
            raise ConfigError("--links cannot set up its network", why=str(error), hint=hint) from error
        yield Network(shape, receiver, senders)


def _connect_host(switch: Namespace, host: Namespace, port: int) -> Host:
    gateway = f"198.18.{port}.1"  # This range is reserved for benchmarks.
    address = f"198.18.{port}.2"
    switch.configure(
        "ip",
        f"link add name port{port} mtu {_MTU} type veth peer name {HOST_DEVICE} mtu {_MTU} netns {host.path}",
        f"address add {gateway}/24 dev port{port}",
        f"link set port{port} up",
    )
    host.configure(
        "ip",
        "link set lo up",
        f"address add {address}/24 dev {HOST_DEVICE}",
        f"link set {HOST_DEVICE} up",
        f"route add 198.18.0.0/16 via {gateway}",
    )
    host.set_ipv4_option("ip_local_port_range", f"{_FIRST_PORT} {_FIRST_PORT + _NUM_FLOW_CLASSES - 1}")
    return Host(host, address)


def _list_shaping_commands(rate: int, min_flows: int) -> Iterator[str]:
    yield "qdisc add dev port0 root handle 1: htb default 1"
    yield from _list_class_commands("1:", "1:1", rate, rate)
    if min_flows == 1:
        return
    for number in range(_FIRST_FLOW_CLASS, _FIRST_FLOW_CLASS + _NUM_FLOW_CLASSES):
        yield from _list_class_commands("1:1", f"1:{number:x}", rate // _NUM_FLOW_CLASSES, rate // min_flows)
    bytecode = ",".join(f"{code} 0 0 {operand}" for code, operand in _FLOW_CLASSIFIER)
    yield f"filter add dev port0 parent 1: protocol ip bpf bytecode '{len(_FLOW_CLASSIFIER)},{bytecode}'"


def _list_class_commands(parent: str, name: str, min_rate: int, max_rate: int) -> Iterator[str]:
    guarantee = f"rate {min_rate}bps burst {int(min_rate * _BURST_SECONDS)}"  # To tc, bps means bytes per second.
    ceiling = f"ceil {max_rate}bps cburst {int(max_rate * _BURST_SECONDS)}"
    queue_bytes = max(int(max_rate * _QUEUE_SECONDS), _MIN_QUEUE_BYTES)
    yield f"class add dev port0 parent {parent} classid {name} htb {guarantee} {ceiling} quantum 65536"
    yield f"qdisc add dev port0 parent {name} bfifo limit {queue_bytes}"


@contextlib.contextmanager
def _delaying_replies(switch: Namespace, seconds: float) -> Iterator[None]:
    """Put the whole round-trip time on the packets that leave the receiver, so that the payload stays in the kernel."""
    with switch.entered():
        line = DelayLine("delay", seconds)
    with contextlib.closing(line):
        for device in ("all", "delay", "port0", "port1"):
            switch.set_ipv4_option(f"conf/{device}/rp_filter", "0")
        switch.configure(
            "ip",
            f"link set delay mtu {_MTU} txqueuelen 10000 up",
            "route add default dev delay table 1",
            "rule add iif port0 table 1",
        )
        yield
