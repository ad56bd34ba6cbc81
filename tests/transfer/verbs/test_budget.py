"""How many queue pairs of a device each link gets, as links come one after the other."""

from __future__ import annotations

from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from kvferry.transfer.verbs.budget import most_rails


def come(links: int, rails: int, limit: int) -> list[int]:
    """What each of them has that asks for ``rails`` when it comes, and for no more once it was refused."""
    have: list[int] = []
    for _ in range(links):
        others = sum(have)
        own = 0
        while own < rails and own < most_rails(limit, others, len(have) + 1):
            own += 1
        have.append(own)
    return have


def test_links_get_all_requested_queue_pairs_while_the_nic_is_far_from_its_limit() -> None:
    assert come(links=200, rails=2, limit=1 << 17) == [2] * 200
    assert come(links=200, rails=64, limit=1 << 17) == [64] * 200


def test_single_link_takes_at_most_half_of_the_queue_pairs() -> None:
    assert come(links=1, rails=1000, limit=100) == [50]


@given(rails=st.integers(1, 64), limit=st.integers(2, 3000))
def test_every_link_gets_a_queue_pair_and_no_link_gets_more_than_an_earlier_one(rails: int, limit: int) -> None:
    have = come(links=limit // 2, rails=rails, limit=limit)
    assert min(have) >= 1
    assert max(have) <= rails
    assert sum(have) <= limit
    assert all(early >= late for early, late in pairwise(have))


def test_links_get_gradually_fewer_queue_pairs_as_the_device_runs_out_of_them() -> None:
    have = come(links=100, rails=16, limit=1000)
    assert have[0] == 16
    assert have[-1] == 1
    assert len(set(have)) > 4
