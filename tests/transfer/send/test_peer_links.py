"""Who is connected to, who is left alone and for how long, against a slow and obvious account of it."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry.clock import ManualClock
from kvferry.config import PathPolicy
from kvferry.errors import InternalError, PeerUnavailableError
from kvferry.handoff import DataEndpoint, Grant, Ticket
from kvferry.keys import Fingerprint
from kvferry.layout import DType, Layout
from kvferry.transfer.engine import Engine
from kvferry.transfer.send.handoff import Handoff
from kvferry.transfer.send.peer_links import LinkState, PeerLinks
from kvferry.types import BlockId, Epoch, GrantId, Incarnation, NodeAddress, NodeId, Path, RequestId
from tests.fakes.transport import FakeLink, FakePeer, FakeTransport

PEERS = [NodeAddress(NodeId(name), Incarnation("0" * 16)) for name in "ab"]
GONE = PeerUnavailableError("nobody answers")


def test_unreachable_peer_is_retried_with_bounded_backoff() -> None:
    links = PeerLinks()
    now = 0.0
    pauses = []
    assert _may(links, now)
    for _ in range(8):
        links.unreached(PEERS[0], GONE, now, Random(3))
        begun = now
        with pytest.raises(PeerUnavailableError, match="nobody answers"):
            links.want(PEERS[0], now)
        while not _may(links, now):
            now += 0.01
        pauses.append(now - begun)
    assert 0.05 <= pauses[0] <= 0.11
    assert pauses[0] < pauses[1] < pauses[2] < pauses[3]
    assert 1.0 <= pauses[-1] <= 2.01


def _may(links: PeerLinks, now: float) -> bool:
    try:
        return links.want(PEERS[0], now) is LinkState.ABSENT
    except PeerUnavailableError:
        return False


@given(st.lists(st.tuples(st.sampled_from(PEERS), st.sampled_from(["want", "reached", "refused", "unreached", "ended"]))))
def test_only_one_caller_connects_to_a_peer_and_the_others_wait(steps: list[tuple[NodeAddress, str]]) -> None:
    links = PeerLinks()
    connecting = set[NodeAddress]()
    up = set[NodeAddress]()
    now = 0.0
    for peer, step in steps:
        now += 5  # longer than any pause
        if step == "want":
            expected = LinkState.ESTABLISHED if peer in up else LinkState.CONNECTING if peer in connecting else LinkState.ABSENT
            assert links.want(peer, now) is expected
            if peer not in up:
                connecting.add(peer)
        elif step == "ended":
            if peer in up:
                links.ended(peer)
                up.remove(peer)
            else:
                with pytest.raises(InternalError):
                    links.ended(peer)
        elif peer in connecting:
            connecting.remove(peer)
            match step:
                case "reached":
                    links.reached(peer)
                    up.add(peer)
                case "refused":
                    links.refused(peer)
                case _:
                    links.unreached(peer, GONE, now, Random(1))
        else:
            with pytest.raises(InternalError):
                links.refused(peer)
        links.check_invariants()


class Slow(FakeTransport):
    """Whose peers take .2 s to answer. ``meanwhile`` is called while somebody waits in vain."""

    meanwhile: Callable[[], None] = staticmethod(lambda: None)

    def connect(self, endpoint: DataEndpoint, target: NodeAddress, seconds: float) -> FakeLink:
        if seconds < 0.2:
            self.meanwhile()
            raise PeerUnavailableError("the peer did not answer") from TimeoutError("timed out")
        return super().connect(endpoint, target, seconds)


def test_connect_that_exceeds_one_callers_short_timeout_does_not_make_other_callers_back_off() -> None:
    layout = Layout(layers=1, tensors=2, heads=1, head_dim=2, dtype=DType.FLOAT32, block_tokens=2, blocks=2)
    clock = ManualClock()
    chance = Random(1)
    way = Slow({PEERS[1]: FakePeer()}, clock, chance)
    engine = Engine(PEERS[0], layout, {Path.TCP: way}, PathPolicy.TCP, "here", clock, chance, run=lambda link: None)
    grant = Grant(GrantId(1), Epoch(1), RequestId("r"), (BlockId(0),), tokens=2, cached_tokens=0)
    ticket = Ticket(grant, PEERS[1], DataEndpoint("there", "", "there:1"), layout, Fingerprint("m", "r", "f"))
    with ThreadPoolExecutor(1) as other:
        waiting: list[Future[Handoff]] = []

        def begin() -> None:
            waiting.append(other.submit(engine.open, ticket, grant.blocks, 5.0))
            assert not wait(waiting, 0.05).done, "it connects although somebody does"

        way.meanwhile = begin
        with pytest.raises(PeerUnavailableError, match="did not answer"):
            engine.open(ticket, grant.blocks, 0.1)
        assert waiting[0].result(30.0).path is Path.TCP
    engine.close()
