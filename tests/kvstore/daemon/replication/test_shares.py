"""No other way to read a prompt's blocks from its neighbours is faster than the one that is chosen."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import pairwise, product

from hypothesis import example, given
from hypothesis import strategies as st

from kvferry.handoff import DataEndpoint
from kvferry.kvstore.daemon.replication.peers import _EXTRA_PEER_SECONDS, Offer, Stripe, plan_stripes
from kvferry.kvstore.daemon.tiers.costs import READ_OVERHEAD_SECONDS
from kvferry.node import NodeInfo
from kvferry.types import Incarnation, NodeAddress, NodeId

A, B, C = (NodeInfo(NodeAddress(NodeId(name), Incarnation("1")), name, DataEndpoint(name, "", ""), None) for name in "abc")
PACES = st.integers(1, 50_000).map(lambda microseconds: microseconds / 1e6)


@st.composite
def offered(draw: st.DrawFn) -> list[Offer]:
    peers = draw(st.lists(st.sampled_from((A, B, C)), unique=True, max_size=3))
    return [Offer(peer, draw(st.integers(1, 6)), draw(PACES), near=draw(st.booleans())) for peer in peers]


def takes(offers: Sequence[Offer], given: Counter[int], lacking: int, computing: float) -> float:
    """Seconds until the worker has it all, where offers give so many blocks each, and ``lacking`` ones are computed."""
    if not given:
        return lacking * computing
    reading = max(offers[one].seconds * blocks for one, blocks in given.items())
    return READ_OVERHEAD_SECONDS + _EXTRA_PEER_SECONDS * (len(given) - 1) + reading + lacking * computing


@given(offers=offered(), stored=st.integers(0, 3), computing=PACES, peers=st.integers(1, 3))
@example(offers=[Offer(peer, 6, 0.02, near=False) for peer in (A, B, C)], stored=0, computing=0.05, peers=3)  # three stripes
@example(offers=[Offer(A, 3, 0.01, near=True), Offer(B, 6, 0.02, near=False)], stored=1, computing=0.05, peers=2)  # two
def test_planned_split_of_a_read_across_peers_is_as_fast_as_the_best_brute_force_split(
    offers: list[Offer], stored: int, computing: float, peers: int
) -> None:
    most = max((offer.blocks for offer in offers), default=0)
    ways = [takes(offers, Counter(), max(0, most - stored), computing)]
    for end in {offer.blocks for offer in offers if offer.blocks > stored}:
        for who in product(range(len(offers)), repeat=end - stored):  # gives which block
            has = all(offers[one].blocks > block for block, one in enumerate(who, stored))
            if has and len(set(who)) <= peers and sum(offers[one].near for one in set(who)) <= 1:
                ways.append(takes(offers, Counter(who), most - end, computing))

    found = plan_stripes(offers, stored, computing, peers)
    names = [offer.peer for offer in offers]
    given = Counter({names.index(share.peer): share.end - share.first for share in found})
    assert [share.first for share in found[:1]] in ([], [stored])
    assert all(one.end == other.first for one, other in pairwise(found))
    assert all(share.first < share.end <= offers[names.index(share.peer)].blocks for share in found)
    assert len(given) == len(found) <= peers
    assert sum(offers[one].near for one in given) <= 1
    end = found[-1].end if found else stored
    assert takes(offers, given, max(0, most - end), computing) <= min(ways) + 1e-5


def test_read_is_striped_across_peers_according_to_their_speed_and_the_blocks_that_they_have() -> None:
    assert plan_stripes([Offer(A, 300, 0.001), Offer(B, 300, 0.002)], 0, 1.0, 3) == (Stripe(A, 0, 200), Stripe(B, 200, 300))
    assert plan_stripes([Offer(A, 300, 0.001), Offer(B, 100, 0.001)], 50, 1.0, 3) == (Stripe(B, 50, 100), Stripe(A, 100, 300))


def test_read_is_not_striped_across_peers_if_it_is_short_or_they_are_on_the_same_host() -> None:
    assert plan_stripes([Offer(A, 5, 0.001), Offer(B, 5, 0.001)], 0, 1.0, 3) == (Stripe(A, 0, 5),)
    assert plan_stripes([Offer(A, 500, 0.001, near=True), Offer(B, 500, 0.001, near=True)], 0, 1.0, 3) == (Stripe(A, 0, 500),)


def test_read_is_not_striped_and_goes_entirely_to_a_peer_whose_speed_is_not_yet_measured() -> None:
    assert plan_stripes([Offer(A, 500, 0.001), Offer(B, 500, 0.0)], 0, 1.0, 3) == (Stripe(B, 0, 500),)
