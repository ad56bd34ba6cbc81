"""The room for prefetches in HiCache's host pool."""

from hypothesis import given
from hypothesis import strategies as st

from kvferry.workers.sglang.request.prefetch_room import PrefetchRoom

DEVICE_TOKENS = 1000


@st.composite
def rooms(draw):
    num_locked = draw(st.integers(0, DEVICE_TOKENS))
    num_evictable = draw(st.integers(0, DEVICE_TOKENS - num_locked))
    return PrefetchRoom(draw(st.integers(100, 4000)), DEVICE_TOKENS, num_locked, num_evictable, draw(st.booleans()))


@given(rooms(), st.integers(1, 2000))
def test_first_request_waits_only_for_pages_that_the_device_needs_too(room, num_tokens):
    if not room.fits(0, num_tokens):
        assert room.will_unlock
        assert room.num_locked + num_tokens > DEVICE_TOKENS


@given(rooms(), st.integers(1, 2000), st.integers(1, 2000))
def test_host_pool_holds_all_started_prefetches_beside_what_the_device_keeps(room, num_ahead, num_tokens):
    num_needed = num_ahead + num_tokens
    num_kept = room.num_locked + room.num_evictable - room.count_evictions(num_needed)
    if room.fits(num_ahead, num_tokens) and room.host_tokens >= DEVICE_TOKENS:
        assert num_kept + num_needed <= room.host_tokens


@given(rooms(), st.integers(1, 2000))
def test_device_evicts_no_more_than_the_admission_would(room, num_tokens):
    num_free = DEVICE_TOKENS - room.num_locked - room.num_evictable
    assert room.count_evictions(num_tokens) <= min(room.num_evictable, max(0, num_tokens - num_free))
