"""Which path an engine takes when a better one does not lead to the peer, and which of its addresses."""

from __future__ import annotations

import socket
import threading
from random import Random
from types import SimpleNamespace

import pytest

from kvferry.clock import ManualClock
from kvferry.config import PathPolicy
from kvferry.errors import PeerUnavailableError
from kvferry.handoff import DataEndpoint, Grant, Ticket
from kvferry.keys import Fingerprint
from kvferry.layout import DType, Layout
from kvferry.transfer.engine import Engine
from kvferry.transfer.send import connect
from kvferry.transfer.send.handoff import Handoff
from kvferry.transfer.send.link import Link
from kvferry.types import BlockId, Epoch, GrantId, Incarnation, NodeAddress, NodeId, Path, RequestId
from tests.fakes.transport import FakeLink, FakePeer, FakeTransport

LAYOUT = Layout(layers=1, tensors=2, heads=1, head_dim=2, dtype=DType.FLOAT32, block_tokens=2, blocks=2)
SOURCE, TARGET = (NodeAddress(NodeId(name), Incarnation("0" * 16)) for name in ("p", "d"))


class Silent(FakeTransport):
    """Whose peers never answer."""

    def connect(self, endpoint: DataEndpoint, target: NodeAddress, seconds: float) -> FakeLink:
        assert isinstance(self.clock, ManualClock)
        self.clock.advance(seconds)
        raise PeerUnavailableError("the peer did not answer") from TimeoutError("timed out")


class Slow(FakeTransport):
    """Whose peers take a second to answer."""

    def connect(self, endpoint: DataEndpoint, target: NodeAddress, seconds: float) -> FakeLink:
        if seconds < 1.0:
            raise PeerUnavailableError("the peer did not answer") from TimeoutError("timed out")
        return super().connect(endpoint, target, seconds)


def test_transfer_falls_back_to_tcp_before_its_deadline_if_shm_and_rdma_do_not_respond() -> None:
    clock = ManualClock()
    chance = Random(1)
    peers = {TARGET: FakePeer()}
    paths = {
        Path.SHM: Silent(peers, clock, chance),
        Path.RDMA: Silent(peers, clock, chance),
        Path.TCP: Slow(peers, clock, chance),
    }
    engine = Engine(SOURCE, LAYOUT, paths, PathPolicy.AUTO, "here", clock, chance, run=lambda link: None)
    grant = Grant(GrantId(1), Epoch(1), RequestId("r"), (BlockId(0),), tokens=2, cached_tokens=0)
    ticket = Ticket(grant, TARGET, DataEndpoint("here", "its.sock", "there:1"), LAYOUT, Fingerprint("m", "r", "f"))
    assert engine.open(ticket, grant.blocks, 5.0).path is Path.TCP
    engine.close()


class Repairable(FakeTransport):
    """Fails until ``is_up`` is set. Each attempt waits for ``gate``."""

    is_up = False
    num_attempts = 0
    gate: threading.Event

    def connect(self, endpoint: DataEndpoint, target: NodeAddress, seconds: float) -> FakeLink:
        self.num_attempts += 1
        assert self.gate.wait(60)
        if not self.is_up:
            raise PeerUnavailableError("the port is down") from OSError("no route")
        return super().connect(endpoint, target, seconds)


class Fallback:
    """An engine whose link has fallen back to TCP. ``links`` are all that it has made."""

    def __init__(self) -> None:
        self.clock = ManualClock()
        self.links = list[Link]()
        chance = Random(1)
        peers = {TARGET: FakePeer()}
        self.rdma = Repairable(peers, self.clock, chance)
        self.rdma.gate = threading.Event()
        self.rdma.gate.set()
        paths = {Path.RDMA: self.rdma, Path.TCP: FakeTransport(peers, self.clock, chance)}
        self.engine = Engine(SOURCE, LAYOUT, paths, PathPolicy.AUTO, "here", self.clock, chance, run=self.links.append)
        self.first = self.open(after=0)

    def open(self, *, after: float) -> Handoff:
        self.clock.advance(after)
        for link in self.links[:1]:
            link.turn(0)
        grant = Grant(GrantId(1), Epoch(1), RequestId("r"), (BlockId(0),), tokens=2, cached_tokens=0)
        ticket = Ticket(grant, TARGET, DataEndpoint("there", "", "there:1"), LAYOUT, Fingerprint("m", "r", "f"))
        return self.engine.open(ticket, grant.blocks, 3600.0)

    def count_attempts(self) -> int:
        for attempt in self.engine._retrying.values():
            attempt.result(60)
        return self.rdma.num_attempts


def test_link_that_fell_back_to_tcp_returns_to_rdma_without_delaying_or_failing_a_handoff() -> None:
    it = Fallback()
    for seconds, num_attempts in ((0.5, 1), (0.5, 2), (0.4, 2), (1, 3)):
        assert (it.open(after=seconds).path, it.count_attempts()) == (Path.TCP, num_attempts)
    it.rdma.is_up = True
    it.rdma.gate.clear()
    assert [it.open(after=600).path for _ in range(2)] == [Path.TCP] * 2
    it.rdma.gate.set()
    assert it.count_attempts() == 4
    upgraded = it.open(after=600)
    assert (upgraded.path, "down" in upgraded.report().detail, it.count_attempts()) == (Path.RDMA, False, 4)
    assert not it.first.future.done()
    it.engine.close()
    assert [each.ended for each in it.links] == [True, True]


def test_upgrade_to_rdma_is_discarded_if_the_original_link_fails_while_it_connects() -> None:
    it = Fallback()
    it.rdma.is_up = True
    it.rdma.gate.clear()
    it.open(after=30)
    it.links[0].end(PeerUnavailableError("the peer has gone"))
    it.rdma.gate.set()
    assert it.count_attempts() == 2
    assert [each.ended for each in it.links] == [True, True]
    assert not it.engine.is_linked(TARGET)


def test_addresses_of_a_host_name_share_the_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = ManualClock()
    tried = list[str]()

    class Socket:
        def __init__(self, *kind: int) -> None: ...

        def settimeout(self, seconds: float) -> None:
            self.seconds = seconds

        def connect(self, place: tuple[str, int]) -> None:
            tried.append(place[0])
            clock.advance(self.seconds)
            raise TimeoutError("timed out")

        def close(self) -> None: ...

    def resolve(host: str, port: int, type: int) -> list[tuple[int, int, int, str, tuple[str, int]]]:  # noqa: A002
        return [(socket.AF_INET, type, 0, "", (f"10.0.0.{number}", port)) for number in (1, 2, 3)]

    monkeypatch.setattr(connect, "time", SimpleNamespace(monotonic=clock.now))
    monkeypatch.setattr(connect, "socket", SimpleNamespace(socket=Socket, getaddrinfo=resolve, SOCK_STREAM=socket.SOCK_STREAM))
    with pytest.raises(PeerUnavailableError, match="peer:1"):
        connect.dial(DataEndpoint("", "", "peer:1"), TARGET, Path.TCP, 6.0)
    assert tried == ["10.0.0.1", "10.0.0.2", "10.0.0.3"]
    assert clock.now() == pytest.approx(6.0)
