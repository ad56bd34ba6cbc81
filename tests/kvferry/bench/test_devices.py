"""Which two RDMA ports are measured."""

from __future__ import annotations

from ipaddress import ip_interface

import pytest

from kvferry.bench.transfer.devices import choose_ports
from kvferry.errors import ConfigError
from kvferry.transfer.verbs.device import Gid, GidKind, LinkLayer, Port


def port(device: str, *addresses: str) -> Port:
    gids = [
        Gid(index, GidKind.ROCE_V2, interface.ip, "eth", interface.network)
        for index, interface in enumerate(map(ip_interface, addresses))
    ]
    return Port(device, 1, "rxe", LinkLayer.ETHERNET, False, "ACTIVE", 1500, 1.0, None, tuple(gids))


LOOPBACK = port("lo", "127.0.0.1/8")
ONE = port("one", "fe80::1/64", "10.0.0.1/24")
TWO = port("two", "fe80::2/64", "10.0.0.2/24")
AFAR = port("afar", "192.168.0.1/24")


@pytest.mark.parametrize(
    ("ports", "names", "chosen"),
    [
        ([LOOPBACK, AFAR, ONE, TWO], (), [("one", "10.0.0.1"), ("two", "10.0.0.2")]),
        ([AFAR, ONE], (), [("afar", "192.168.0.1")] * 2),
        ([LOOPBACK, ONE, TWO], ("two", "one"), [("two", "10.0.0.2"), ("one", "10.0.0.1")]),
        ([ONE, AFAR], ("one", "afar"), [("one", "10.0.0.1"), ("afar", "192.168.0.1")]),
        ([ONE, TWO], ("two", "two"), [("two", "10.0.0.2")] * 2),
    ],
)
def test_benchmark_chooses_an_rdma_port_and_address_for_each_end_of_the_transfer(
    ports: list[Port], names: tuple[str, ...], chosen: list[tuple[str, str]]
) -> None:
    assert [(end.port.device, end.host) for end in choose_ports(ports, names)] == chosen


@pytest.mark.parametrize("names", [("one",), ("one", "three"), ("one", "lo")])
def test_benchmark_refuses_device_names_that_do_not_form_a_usable_pair_of_rdma_ports(names: tuple[str, ...]) -> None:
    with pytest.raises(ConfigError):
        choose_ports([LOOPBACK, ONE], names)
