"""Every block that was asked for and not found has one reason, whatever happened before."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from kvferry.keys import BlockKey
from kvferry.kvstore.pool.journal import Removed
from kvferry.kvstore.pool.misses import Misses
from kvferry.stored import LookupPart, MissReason

KEYS = tuple(BlockKey(bytes([number])) for number in range(8))


def test_lookup_explanation_groups_missed_blocks_by_their_latest_recorded_miss_reason() -> None:
    misses = Misses()
    misses.apply({KEYS[1]: Removed(KEYS[1]).why, KEYS[2]: Removed(KEYS[2]).why}, now=10.0)
    misses.note(KEYS[3:5], MissReason.PEER_UNREACHABLE, 12.0, "n7: it does not answer")
    misses.note(KEYS[7:], MissReason.LAYOUT, 12.0)
    misses.apply({KEYS[7]: None}, now=13.0)
    assert misses.explain(KEYS, [key == KEYS[0] for key in KEYS], now=15.0) == (
        LookupPart(0, 1),
        LookupPart(1, 2, MissReason.EVICTED, "the pool was full", 5.0),
        LookupPart(3, 2, MissReason.PEER_UNREACHABLE, "n7: it does not answer", 3.0),
        LookupPart(5, 3, MissReason.NEVER_STORED),
    )


def test_cached_block_after_a_missing_one_gets_the_miss_reason_of_the_missing_block() -> None:
    misses = Misses()
    misses.apply({KEYS[1]: Removed(KEYS[1]).why}, now=0.0)
    parts = misses.explain(KEYS[:4], (True, False, True, False), now=1.0)
    assert [(part.first, part.blocks, part.missed) for part in parts] == [
        (0, 1, None),
        (1, 2, MissReason.EVICTED),
        (3, 1, MissReason.NEVER_STORED),
    ]


def test_oldest_miss_reasons_are_forgotten_first() -> None:
    misses = Misses(most=2)
    misses.note(KEYS[:2], MissReason.EXPIRED, 0.0)
    misses.note(KEYS[:1], MissReason.EVICTED, 1.0)
    misses.note(KEYS[2:3], MissReason.EVICTED, 1.0)
    reasons = [misses.explain([key], [False], 1.0)[0].missed for key in KEYS[:3]]
    assert reasons == [MissReason.EVICTED, MissReason.NEVER_STORED, MissReason.EVICTED]


@given(
    st.lists(st.tuples(st.sampled_from(KEYS), st.sampled_from([None, *MissReason]))),
    st.lists(st.booleans(), min_size=len(KEYS), max_size=len(KEYS)),
)
def test_cache_miss_report_lists_each_block_once_with_its_latest_miss_reason(
    said: list[tuple[BlockKey, MissReason | None]], stored: list[bool]
) -> None:
    misses = Misses()
    for key, reason in said:
        if reason is None:
            misses.apply({key: None}, 0.0)
        else:
            misses.note([key], reason, 0.0)
    parts = misses.explain(KEYS, stored, 0.0)
    fates = [part.missed for part in parts for _ in range(part.blocks)]
    assert [part.first for part in parts] == [sum(part.blocks for part in parts[:place]) for place in range(len(parts))]
    assert len(fates) == len(KEYS)
    found = stored.index(False) if False in stored else len(KEYS)
    last = dict(said)
    for place, key in enumerate(KEYS):
        if place < found:
            assert fates[place] is None
        elif not stored[place]:
            assert fates[place] is (last.get(key) or MissReason.NEVER_STORED)
        else:
            assert fates[place] is fates[place - 1]
