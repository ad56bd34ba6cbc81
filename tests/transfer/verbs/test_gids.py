"""Which port and GID a peer is reached from, compared with a list of rules that are tried one after the other."""

from __future__ import annotations

import dataclasses
import ipaddress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry.config.rdma_settings import DeviceList, RdmaSettings
from kvferry.errors import ConfigError
from kvferry.transfer.verbs.device import Gid, GidKind, IPAddress, LinkLayer, Port
from kvferry.transfer.verbs.gid import choose_gid, ports_toward
from kvferry.transfer.verbs.selection import select_ports

ADDRESSES = [
    *("10.0.1.1", "10.0.1.2", "10.0.2.1", "192.0.2.7", "169.254.0.1", "127.0.0.1"),
    *("fd77::1", "fd77::2", "fd78::1", "fe80::1", "fe80::2", "::1"),
]
addresses = st.sampled_from([ipaddress.ip_address(text) for text in ADDRESSES])


def network_of(address: IPAddress) -> ipaddress.IPv4Network | ipaddress.IPv6Network:
    prefix = 24 if address.version == 4 else 64
    return ipaddress.ip_network(f"{address}/{prefix}", strict=False)


@st.composite
def ports(draw: st.DrawFn) -> Port:
    kinds = st.sampled_from([GidKind.ROCE_V1, GidKind.ROCE_V2])
    made = draw(st.lists(st.tuples(kinds, addresses), max_size=6))
    gids = tuple(Gid(index, kind, address, "eth0", network_of(address)) for index, (kind, address) in enumerate(made))
    return Port(
        device=draw(st.sampled_from("abc")),
        number=draw(st.integers(1, 2)),
        driver="",
        link_layer=LinkLayer.ETHERNET,
        iwarp=draw(st.booleans()) and draw(st.booleans()),
        state=draw(st.sampled_from(["ACTIVE", "ACTIVE", "DOWN"])),
        mtu=9000,
        gbps=draw(st.sampled_from([12.5, 50])),
        numa_node=draw(st.sampled_from([None, 0, 1])),
        gids=gids,
    )


def expected_gid(port: Port, peer: IPAddress) -> Gid | None:
    if port.iwarp:
        return None
    same_family = [gid for gid in port.gids if gid.address.version == peer.version]
    near = [gid for gid in same_family if network_of(gid.address) == network_of(peer)]
    anywhere = [
        gid for gid in same_family if gid.address.is_private and not gid.address.is_link_local and not gid.address.is_loopback
    ]
    for candidates, kind in ((near, GidKind.ROCE_V2), (anywhere, GidKind.ROCE_V2), (near, GidKind.ROCE_V1)):
        for gid in candidates:
            if gid.kind is kind:
                return gid
    return None


@given(ports(), addresses)
def test_gid_choice_for_a_peer_matches_a_reference_implementation_of_the_priority_rules(port: Port, peer: IPAddress) -> None:
    expected = expected_gid(port, peer)
    if expected is None:
        with pytest.raises(ConfigError) as refused:
            choose_gid(port, peer)
        assert port.iwarp or all(str(gid) in refused.value.why for gid in port.gids)
    else:
        assert choose_gid(port, peer) == expected


@given(st.lists(ports(), max_size=5), addresses, st.sampled_from([None, 0, 1]))
def test_ports_are_ranked_by_direct_route_then_proximity_then_speed(
    found: list[Port], peer: IPAddress, numa_node: int | None
) -> None:
    reaching = [(port, gid) for port in found if port.active and (gid := expected_gid(port, peer))]
    if not reaching:
        with pytest.raises(ConfigError):
            ports_toward(found, peer, numa_node)
        return
    chosen = ports_toward(found, peer, numa_node)
    near = [(port, gid) for port, gid in reaching if network_of(gid.address) == network_of(peer)]
    assert sorted(map(repr, chosen)) == sorted(map(repr, near or reaching))
    ranks = [(numa_node is not None and port.numa_node == 1 - numa_node, -port.gbps) for port, _ in chosen]
    assert ranks == sorted(ranks)


def test_all_zero_gid_is_never_chosen() -> None:
    zero = Gid(0, GidKind.ROCE_V2, ipaddress.IPv4Address(0), "eth0", ipaddress.ip_network("0.0.0.0/0"))
    port = Port("a", 1, "", LinkLayer.ETHERNET, False, "ACTIVE", 9000, 50, None, (zero,))
    with pytest.raises(ConfigError):
        choose_gid(port, ipaddress.ip_address("10.0.1.2"))
    given_one = dataclasses.replace(zero, index=1, address=ipaddress.ip_address("10.0.1.1"))
    assert choose_gid(dataclasses.replace(port, gids=(zero, given_one)), ipaddress.ip_address("10.0.1.2")) == given_one


@pytest.mark.parametrize(
    ("own_address", "devices", "expected"),
    [("10.0.1.1", "all", "a"), ("10.0.1.1", "^c", "a"), ("10.0.1.1", "a,b", "ab"), ("fe80::1", "all", "ab")],
)
def test_ports_of_other_network_namespaces_are_used_only_if_configured_or_needed(
    own_address: str, devices: str, expected: str
) -> None:
    def make_port(device: str, text: str, *, is_local: bool) -> Port:
        address = ipaddress.ip_address(text)
        gid = Gid(0, GidKind.ROCE_V2, address, "eth0" if is_local else "", network_of(address), is_local)
        return Port(device, 1, "", LinkLayer.ETHERNET, False, "ACTIVE", 9000, 50.0, None, (gid,))

    found = [make_port("a", own_address, is_local=True), make_port("b", "10.0.2.1", is_local=False)]
    selected = select_ports(found, RdmaSettings(devices=DeviceList.parse(devices)))
    assert "".join(port.device for port in selected) == expected
