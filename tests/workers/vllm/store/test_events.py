"""Who listens to vLLM's KV events knows what the stores of all ranks have, over any course of events."""

from __future__ import annotations

from unittest.mock import patch

from hypothesis import given
from hypothesis import strategies as st

from kvferry.keys import BlockKey, Namespace
from kvferry.workers.vllm.messages import block_events as events
from kvferry.workers.vllm.messages.block_events import (
    Change,
    EventAggregator,
    EvictedBlock,
    RankBlockTracker,
    StoredBlock,
    list_stored_blocks,
)

TENANT = Namespace("a")
NAMES = tuple(bytes([65 + place]) for place in range(4))
BLOCKS = list_stored_blocks(NAMES, tuple(range(12)), 3, TENANT)


def key(rank: int, place: int) -> BlockKey:
    """Each rank has its own: its part of a block has other bytes."""
    return BlockKey(bytes([rank, place]) * 8)


def listen(heard: set[bytes], changes: tuple[Change, ...]) -> None:
    for change in changes:
        if isinstance(change, StoredBlock):
            assert change in BLOCKS
            assert change.name not in heard, "told once"
            heard.add(change.name)
        else:
            heard.remove(change.name)


def test_kv_event_of_each_stored_block_names_the_previous_block_as_its_parent() -> None:
    assert BLOCKS[0] == StoredBlock(b"A", None, (0, 1, 2), TENANT)
    assert BLOCKS[3] == StoredBlock(b"D", b"C", (9, 10, 11), TENANT)
    assert list_stored_blocks((), (1, 2, 3), 3, TENANT) == (), "nobody wants to know"


@patch.object(events, "MAX_RETRACTED", 1)
@given(st.data())
def test_events_report_only_blocks_that_all_ranks_have(data: st.DataObject) -> None:
    """The word of an eviction comes late, sometimes after the block has been stored again for a request."""
    ranks = data.draw(st.integers(1, 3))
    known = [RankBlockTracker() for _ in range(ranks)]
    told = EventAggregator(ranks)
    stores: list[set[int]] = [set() for _ in range(ranks)]
    heard: set[bytes] = set()
    for _ in range(data.draw(st.integers(0, 30))):
        rank = data.draw(st.integers(0, ranks - 1))
        places = data.draw(st.lists(st.integers(0, 3), unique=True))
        event = data.draw(st.sampled_from(("stored", "evicted", "both", "lost", "step")))
        keys = [key(rank, place) for place in places]
        blocks = [BLOCKS[place] for place in places]
        if event == "stored":
            known[rank].stored(keys, blocks)
            stores[rank].update(places)
        elif event == "evicted":
            known[rank].evicted(keys, ())
            stores[rank].difference_update(places)
        elif event == "both":
            known[rank].stored(keys, blocks)
            known[rank].evicted(keys, keys)
            stores[rank].update(places)
        elif event == "lost":
            known[rank].lost()
            stores[rank].clear()
        else:
            told.follow(known[rank].take())
            listen(heard, told.take())
    for each in known:
        while changes := each.take():
            told.follow(changes)
    listen(heard, told.take())
    assert heard == {NAMES[place] for place in set.intersection(*stores)}


def test_engine_that_stops_using_its_store_reports_its_blocks_as_evicted() -> None:
    known = RankBlockTracker()
    told = EventAggregator(1)
    known.stored([key(0, 0), key(0, 1)], BLOCKS)
    told.follow(known.take())
    assert told.take() == BLOCKS[:2]
    told.end()
    known.stored([key(0, 2)], BLOCKS[2:])
    known.evicted([key(0, 0)], ())
    told.follow(known.take())
    assert told.take() == (EvictedBlock(b"A"), EvictedBlock(b"B"))


def test_kv_events_keep_the_block_size_when_speculative_lookahead_leaves_the_last_block_unhashed():
    assert list_stored_blocks(NAMES[:3], tuple(range(12)), 3, TENANT) == BLOCKS[:3]
