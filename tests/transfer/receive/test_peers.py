"""Whose links a receiver has, in whatever order it hears of them."""

from __future__ import annotations

import socket
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any, cast

import pytest

from kvferry.transfer.protocol.wire import Identity
from kvferry.transfer.receive import inbound
from kvferry.transfer.receive.inbound import Peer, Peers
from kvferry.transfer.regions import Memory, Regions
from kvferry.transfer.verbs.adapters import Adapters
from kvferry.transfer.verbs.address import QueueAddress
from kvferry.types import Path
from tests.transfer.transports.target_rig import FINGERPRINT, LAYOUT, address

PEER = Peer(Identity(address("source"), LAYOUT, FINGERPRINT), Path.SHM, "0" * 16)


class Endpoint:
    """Serves link 5; ``meanwhile`` happens before that is known to who asked."""

    def __init__(self) -> None:
        self.peers: Peers | None = None

    def serve_shm(self, sock: int, ring: int, sq_event: int, cq_event: int, memories: list[Memory]) -> int:
        if self.peers is not None:
            assert self.peers.forget(5) is None
        return 5


class FakeRegions:
    def __init__(self) -> None:
        self.endpoint = Endpoint()
        self.adapters = Adapters(())


def serve(ends_meanwhile: bool) -> Peers:
    regions = FakeRegions()
    peers = Peers(cast("Regions", regions))
    regions.endpoint.peers = peers if ends_meanwhile else None
    with socket.socket(socket.AF_UNIX) as sock:
        peers.serve_shm(PEER, sock, (0, 0, 0), [])
    return peers


def test_peer_is_found_by_its_link_id_until_the_link_is_removed() -> None:
    peers = serve(ends_meanwhile=False)
    assert peers.find(5) == PEER
    assert peers.forget(5) == PEER
    assert (len(peers), peers.find(5)) == (0, None)


def test_link_that_ends_before_it_is_registered_leaves_no_peer_entry() -> None:
    peers = serve(ends_meanwhile=True)
    assert (len(peers), peers.find(5)) == (0, None)


def test_broken_rdma_connection_is_closed_before_its_replacement_is_created(monkeypatch: pytest.MonkeyPatch) -> None:
    done: list[str] = []
    alive: list[int] = []

    class Rail:
        pair = mailbox = key_policy = None
        regions: tuple[Any, ...] = ()

        def __init__(self, way: Any, queue: QueueAddress, link: str) -> None:
            assert PEER.token in link
            done.append("made")

        def info(self) -> None:
            pass

        def close(self) -> None:
            done.append("closed")

    def serve_verbs(endpoint: Any, link: int, *_: Any) -> tuple[int, int]:
        alive.append(done.count("made"))
        return 7, alive[-1]

    monkeypatch.setattr(inbound, "ServedRail", Rail)
    monkeypatch.setattr(inbound, "serve_verbs", serve_verbs)
    monkeypatch.setattr(inbound, "served_rails", lambda endpoint, link: alive)
    adapters = SimpleNamespace(accept=lambda *_: nullcontext(), subscribe=lambda _: None)
    peers = Peers(cast("Regions", SimpleNamespace(endpoint=None, adapters=adapters)))
    theirs = QueueAddress(1, 1, "0000:0000:0000:0000:0000:ffff:7f00:0001", 0, 1024, 16)
    with socket.socket() as sock:
        peers.serve_rdma(PEER, 0, sock, theirs)
        peers.serve_rdma(PEER, 1, sock, theirs)
        assert done == ["made", "made"]
        alive.remove(1)
        peers.serve_rdma(PEER, 2, sock, theirs)
    assert done == ["made", "made", "closed", "made"]
