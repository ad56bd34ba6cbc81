"""Which port the rails of a link take while ports fail and come back."""

from __future__ import annotations

from ipaddress import ip_address, ip_network

from kvferry.transfer.verbs.device import Gid, GidKind, LinkLayer, Port
from kvferry.transfer.verbs.port_choice import PortChoice

REST = 5.0


def way(name: str) -> tuple[Port, Gid]:
    address = ip_address("10.0.1.1")
    gid = Gid(0, GidKind.ROCE_V2, address, name, ip_network("10.0.1.0/24"))
    return Port(name, 1, "", LinkLayer.ETHERNET, False, "ACTIVE", 9000, 50, None, (gid,)), gid


WAYS = [way("a"), way("b"), way("c")]
A, B, C = (port for port, _ in WAYS)


def make(choice: PortChoice, now: float, rails: int = 1, ways: list[tuple[Port, Gid]] = WAYS) -> str:
    """The devices of so many more rails, all of which can be made."""
    taken = ""
    for _ in range(rails):
        port, _ = choice.choose(ways, now)
        choice.made(port)
        taken += port.device
    return taken


def test_new_queue_pair_takes_the_least_used_port_and_ties_go_to_the_preferred_port() -> None:
    choice = PortChoice()
    assert make(choice, 0.0, 5) == "abcab"
    choice.broke(C, 0.0)
    assert make(choice, REST + 1, 2) == "cc"


def test_failed_port_is_used_again_after_a_backoff() -> None:
    choice = PortChoice()
    assert make(choice, 0.0, 2, WAYS[:2]) == "ab"
    choice.broke(B, 10.0)
    assert make(choice, 10.0, 1, WAYS[:2]) == "a"
    assert not choice.is_back(10.0 + REST - 0.1)
    assert choice.is_back(10.0 + REST)
    assert make(choice, 10.0 + REST, 1, WAYS[:2]) == "b"
    assert not choice.is_back(1e9), "the link is on both again"


def test_backoff_of_a_port_grows_with_each_failure_up_to_a_limit() -> None:
    choice = PortChoice()
    make(choice, 0.0, 2, WAYS[:1])
    now = 0.0
    rests = []
    for _ in range(10):
        choice.failed(B, now)
        choice.failed(B, now)  # two rails at once are one failure
        rests.append(next(seconds for seconds in range(1000) if choice.is_back(now + seconds)))
        now += rests[-1]
    assert rests == [5, 10, 20, 40, 80, 160, 300, 300, 300, 300]


def test_link_does_not_return_to_a_failed_port_if_an_unused_port_has_replaced_it() -> None:
    choice = PortChoice()
    assert make(choice, 0.0, 2) == "ab"
    choice.broke(B, 0.0)
    assert make(choice, 0.0) == "c"
    assert not choice.is_back(1e9)


def test_ports_are_tried_in_turn_if_all_are_in_backoff() -> None:
    choice = PortChoice()
    for now, (port, _) in enumerate(WAYS):
        choice.failed(port, now * 0.1)
    tried = ""
    for step in range(6):
        port, _ = choice.choose(WAYS, 1.0 + step * 0.1)
        choice.failed(port, 1.0 + step * 0.1)
        tried += port.device
    assert tried == "abcabc"
