"""Which prefixes get a further copy, and where."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.replication.peers import HotPrefix, HotPrefixTracker, choose_replica_target, find_replica_targets
from kvferry.layout import DType
from kvferry.node import NodeInfo
from kvferry.types import NodeId, PoolCounts, Role
from tests.kvstore.daemon.replication.announcements import LAYOUT, WORKER, node


def chain(text: str) -> tuple[BlockKey, ...]:
    """Each letter a block, whose key names all that comes before it."""
    return tuple(BlockKey(text[:end].encode()) for end in range(1, len(text) + 1))


def read(demand: HotPrefixTracker, reader: str, text: str, now: float, had: int = 0, *, busy: bool = False) -> str | None:
    """The hot prefix."""
    hot = demand.was_read(NodeId(reader), chain(text), had, now, busy=busy)
    return hot.keys[-1].decode() if hot else None


def test_prefix_is_reported_as_hot_after_every_third_read_by_peers() -> None:
    demand = HotPrefixTracker()
    assert read(demand, "a", "systemA", 0.0) is None
    assert read(demand, "b", "systemB1", 1.0) is None
    assert demand.was_read(NodeId("c"), chain("systemB2"), 0, 2.0, busy=False) == HotPrefix(chain("system"), frozenset("abc"))  # type: ignore[arg-type]
    assert read(demand, "d", "systemC", 3.0) is None
    assert read(demand, "d", "systemC", 4.0) is None, "it could not keep it"
    assert read(demand, "d", "systemC", 5.0) == "systemC"


def test_peer_reads_stop_counting_toward_replication_after_a_minute() -> None:
    demand = HotPrefixTracker()
    times = (0.0, 30.0, 60.0, 89.0)
    assert [read(demand, reader, "abc", now) for reader, now in zip("abcd", times, strict=True)] == [None, None, None, "abc"]


def test_prefix_on_a_busy_node_becomes_hot_sooner() -> None:
    demand = HotPrefixTracker()
    assert read(demand, "a", "abc", 0.0, busy=True) is None, "who has read it has it"
    assert read(demand, "b", "abc", 0.0) == "abc"


def test_peer_reads_do_not_trigger_replication_of_a_prefix_that_those_peers_already_have() -> None:
    """Each goes on with another chat, and all have the system prompt."""
    demand = HotPrefixTracker()
    assert not any(read(demand, name, "system" + name * 9, 0.0, had=6) for name in "abcdefgh")


@given(
    st.lists(
        st.tuples(
            st.sampled_from("abc"), st.text("xy", min_size=1, max_size=6), st.integers(0, 5), st.floats(0, 40), st.booleans()
        ),
        max_size=60,
    )
)
def test_hot_prefix_replication_never_copies_more_blocks_than_peers_have_read(
    reads: list[tuple[str, str, int, float, bool]],
) -> None:
    demand = HotPrefixTracker()
    now = 0.0
    moved = 0
    copied = 0
    for reader, text, known, pause, busy in reads:
        now = now + pause
        had = min(known, len(text) - 1)
        moved += len(text) - had
        hot = demand.was_read(NodeId(reader), chain(text), had, now, busy=busy)
        if hot is not None:
            copied += len(hot.keys)
            assert reader in hot.readers
            assert text.startswith(hot.keys[-1].decode())
        assert copied <= moved


def test_replication_targets_are_prefill_capable_nodes_with_the_same_model_and_layout_that_are_not_draining() -> None:
    listing = [
        node("both", worker=replace(WORKER, role=Role.BOTH)),
        node("decode", worker=replace(WORKER, role=Role.DECODE)),
        node("dtype", worker=replace(WORKER, layout=replace(LAYOUT, dtype=DType.FLOAT16))),
        node("model", worker=replace(WORKER, fingerprint=replace(WORKER.fingerprint, revision="other"))),
        node("gone", worker=None),
        replace(node("leaving"), draining=True),
        node("reader"),
        node("spare"),
    ]
    found = find_replica_targets(LAYOUT, WORKER.fingerprint, listing, {NodeId("reader")})
    assert [info.address.node for info in found] == ["both", "spare"]


@pytest.mark.parametrize(("blocks", "taker"), [(3, "empty"), (5, "empty"), (6, None)])
def test_recently_used_cached_blocks_do_not_count_as_room_for_a_replica(blocks: int, taker: str | None) -> None:
    pools: list[tuple[NodeInfo, PoolCounts]] = [
        (node("cached"), PoolCounts(free=90, owned=0, leased=0, quarantined=0, cached=80)),
        (node("empty"), PoolCounts(free=20, owned=70, leased=0, quarantined=0)),
    ]
    info = choose_replica_target(pools, blocks)
    assert (info and info.address.node) == taker
    assert choose_replica_target([], blocks) is None
    warm = node("warm"), PoolCounts(free=90, owned=0, leased=0, quarantined=0, cached=85, idle=19)
    assert choose_replica_target([*pools, warm], blocks) is warm[0]
