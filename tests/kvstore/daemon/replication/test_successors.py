"""Who is asked for stored blocks, and in which order."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry.kvstore.daemon.replication.peers import rank_sources, same_blocks
from kvferry.kvstore.directory.placements import Replica
from kvferry.layout import DType, Layout
from kvferry.node import NodeInfo
from kvferry.types import NodeAddress
from tests.kvstore.daemon.replication.announcements import LAYOUT, WORKER, node

NODES = st.builds(
    node,
    st.sampled_from("abcdef"),
    st.sampled_from(("here", "there")),
    st.sampled_from((WORKER, None, replace(WORKER, layout=replace(LAYOUT, block_tokens=8)))),
    st.sampled_from("12"),
)


@given(
    listed=st.lists(NODES, unique_by=lambda info: info.address),
    blocks=st.dictionaries(st.builds(lambda info: info.address, NODES), st.integers(1, 3)),
)
def test_peers_are_ordered_by_longest_prefix_and_then_by_proximity(
    listed: list[NodeInfo], blocks: dict[NodeAddress, int]
) -> None:
    reader = node("a")
    listing = {info.address: info for info in listed}
    found = rank_sources(reader, [Replica(address, count) for address, count in blocks.items()], listing)
    asked = {info.address for info, _ in found}
    for address in blocks:
        info = listing.get(address)
        fits = info is not None and (info.worker is None or info.worker.layout.block_tokens == 4)
        assert (address in asked) == (fits and address.node != "a"), "and nobody reads from an earlier life of itself"
    assert all(blocks[info.address] == count for info, count in found)
    for (one, more), (other, less) in pairwise(found):
        assert more > less or (more == less and (one.endpoint.host == "here" or other.endpoint.host == "there"))


@pytest.mark.parametrize(
    ("theirs", "same"),
    [
        (replace(LAYOUT, blocks=7), True),
        (replace(LAYOUT, block_tokens=8), False),
        (replace(LAYOUT, dtype=DType.FLOAT16), False),
        (replace(LAYOUT, windows=(8, 0)), False),
    ],
)
def test_peer_layouts_match_only_if_their_blocks_hold_the_same_content(theirs: Layout, same: bool) -> None:
    assert same_blocks(theirs, LAYOUT) == same
    assert same_blocks(LAYOUT, theirs) == same
