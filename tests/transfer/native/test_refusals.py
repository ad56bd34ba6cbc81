"""Invalid transfers are rejected, over shared memory and TCP."""

from __future__ import annotations

import ctypes
import gc
import mmap
import weakref
from typing import Any

import numpy as np
import pytest

from kvferry.native import core
from kvferry.native.status import EventKind, Status, Verb
from tests.transfer.conftest import MakePair
from tests.transfer.memory import held_bytes
from tests.transfer.native.native_rig import EPOCH, PATIENCE, Pair, Side, fill, until, words

SIZE = 1 << 20
OUTSIDE = {Status.OUT_OF_RANGE, Status.OUTSIDE_WINDOW}


class TestSubmit:
    """Errors that the initiator detects locally, so that the batch is never queued."""

    @pytest.mark.parametrize(
        ("offset", "length"),
        [(SIZE - 9, 10), (SIZE, 1), (SIZE + 1, 1), (0, SIZE + 1), ((1 << 64) - 1, 2), ((1 << 64) - 5, 5), (5, (1 << 64) - 5)],
    )
    def test_batch_with_an_extent_outside_the_local_memory_region_is_refused(self, pair: Pair, offset: int, length: int) -> None:
        pair.target.open(1)
        assert pair.submit(Verb.WRITE, [0, offset], [0, 16], [8, length]) is Status.OUT_OF_RANGE
        self.still_works(pair)

    def test_adjacent_extents_whose_lengths_overflow_are_refused(self, pair: Pair) -> None:
        """The extents are adjacent, and their lengths add up to 10 modulo 2**64."""
        pair.target.open(1)
        assert pair.submit(Verb.WRITE, [100, 50], [100, 50], [(1 << 64) - 50, 60]) is Status.OUT_OF_RANGE
        self.still_works(pair)

    def test_unregistered_local_region_is_refused(self, pair: Pair) -> None:
        pair.target.open(1)
        assert pair.submit(Verb.WRITE, [0], [0], [8], local_region=1) is Status.NOT_REGISTERED
        self.still_works(pair)

    def test_batch_whose_destination_ranges_overlap_is_refused(self, pair: Pair) -> None:
        pair.target.open(1)
        apart = [0, 100, 200]
        close = [0, 9, 1000]
        assert pair.submit(Verb.WRITE, apart, close, [10, 10, 10]) is Status.OVERLAP
        assert pair.submit(Verb.WRITE, [0, 0], [0, 0], [10, 10]) is Status.OVERLAP
        assert pair.move(Verb.WRITE, [0, 0], [0, 0], [10, 0]) is Status.OK
        self.still_works(pair)

    def test_write_with_overlapping_source_extents_succeeds(self, pair: Pair) -> None:
        pair.target.open(1)
        fill(pair.initiator.memory, 1)
        assert pair.move(Verb.WRITE, [0, 3], [0, 100], [50, 50]) is Status.OK
        np.testing.assert_array_equal(pair.target.memory[100:150], pair.initiator.memory[3:53])

    def test_batch_that_reuses_the_id_of_a_batch_in_flight_is_refused(self, make_pair: MakePair) -> None:
        pair = make_pair(serve=False)
        assert pair.submit(Verb.WRITE, [0], [0], [8]) is Status.OK
        with pytest.raises(ValueError, match="already in flight"):
            pair.submit(Verb.WRITE, [0], [0], [8], batch=1)

    @pytest.mark.parametrize("wrong", [{"batch": 0}, {"tag": bytes(15)}, {"traffic": 3}])
    def test_submit_refuses_an_invalid_batch_id_tag_or_traffic_class_and_unequal_array_lengths(
        self, pair: Pair, wrong: dict[str, Any]
    ) -> None:
        with pytest.raises(ValueError, match=r"."):
            pair.submit(Verb.WRITE, [0], [0], [8], **wrong)
        with pytest.raises(ValueError, match=r"."):
            pair.submit(Verb.WRITE, [0, 1], [0], [8])
        with pytest.raises(ValueError, match="remote_steps must have the same size"):
            pair.submit(Verb.WRITE, [0], [0], [8], steps=(words(0, 8), words(0)))

    def test_strided_batch_is_checked_for_bounds_and_overlap_at_every_base_offset(self, pair: Pair) -> None:
        pair.target.open(1)
        assert pair.submit(Verb.WRITE, [8], [0], [8], steps=(words(0, SIZE - 15), words(0, 8))) is Status.OUT_OF_RANGE
        apart = words(0, 100)
        close = words(0, 9)
        steps = (apart, close)
        assert pair.submit(Verb.WRITE, [0], [0], [10], steps=steps) is Status.OVERLAP
        self.still_works(pair)

    def still_works(self, pair: Pair) -> None:
        fill(pair.initiator.memory, 1)
        assert pair.move(Verb.WRITE, [0], [77], [100]) is Status.OK
        np.testing.assert_array_equal(pair.target.memory[77:177], pair.initiator.memory[:100])


class TestTarget:
    """Errors that the target detects. The batch completes with the error and neither side's memory changes."""

    def refused(self, pair: Pair, among: set[Status], *batch: list[int], **options: Any) -> None:
        fill(pair.initiator.memory, 1)
        fill(pair.target.memory, 2)
        ours = pair.initiator.memory.copy()
        theirs = pair.target.memory.copy()
        before = pair.target.endpoint.refused
        taken = pair.last_batch
        status = pair.move(Verb.WRITE, *batch, **options)
        assert status in among
        np.testing.assert_array_equal(pair.initiator.memory, ours)
        np.testing.assert_array_equal(pair.target.memory, theirs)
        if pair.last_batch > taken:  # The initiator did not reject it locally.
            assert pair.target.endpoint.refused[status] > before[status]
            assert pair.results[pair.last_batch][1] == 0
        assert not any(event.kind == EventKind.ARRIVED for event in pair.target.look())
        pair.target.open(99)
        assert pair.move(Verb.WRITE, [0], [0], [SIZE], window=99) is Status.OK, "the link must stay usable"
        np.testing.assert_array_equal(pair.target.memory, ours)

    @pytest.mark.parametrize(("offset", "length"), [(SIZE - 9, 10), (SIZE, 1), (1 << 63, 8), ((1 << 64) - 9, 8)])
    def test_access_to_an_out_of_bounds_remote_byte_range_is_refused(self, pair: Pair, offset: int, length: int) -> None:
        pair.target.open(1)
        self.refused(pair, OUTSIDE, [0, 16], [0, offset], [8, length])

    def test_unregistered_remote_region_is_refused(self, pair: Pair) -> None:
        pair.target.open(1)
        self.refused(pair, {Status.NOT_REGISTERED}, [0], [0], [8], remote_region=5)

    def test_write_is_refused_if_its_permission_is_for_another_memory_region(self, pair: Pair) -> None:
        other = np.zeros(SIZE, dtype=np.uint8)
        region = pair.target.endpoint.register(other)
        pair.target.open(1)
        self.refused(pair, {Status.OUTSIDE_WINDOW}, [0], [0], [8], remote_region=region)
        assert not other.any()

    def test_write_that_names_an_unknown_write_window_is_refused(self, pair: Pair) -> None:
        pair.target.open(1)
        self.refused(pair, {Status.STALE_WINDOW}, [0], [0], [8], window=2)

    @pytest.mark.parametrize("epoch", [EPOCH - 1, EPOCH + 1, 0])
    def test_write_with_the_wrong_generation_number_for_its_destination_is_refused_as_stale(self, pair: Pair, epoch: int) -> None:
        pair.target.open(1)
        self.refused(pair, {Status.STALE_WINDOW}, [0], [0], [8], epoch=epoch)

    def test_write_to_a_closed_write_window_is_refused_as_stale(self, pair: Pair) -> None:
        pair.target.open(1)
        pair.target.close_window(1)
        self.refused(pair, {Status.STALE_WINDOW}, [0], [0], [8])

    def test_reopened_write_window_refuses_writes_that_carry_its_previous_epoch(self, pair: Pair) -> None:
        pair.target.open(1)
        pair.target.close_window(1)
        pair.target.open(1, epoch=EPOCH + 1)
        self.refused(pair, {Status.STALE_WINDOW}, [0], [0], [8])
        assert pair.move(Verb.WRITE, [0], [0], [8], epoch=EPOCH + 1) is Status.OK

    @pytest.mark.parametrize(
        "extents",
        [
            [(999, 10)],
            [(1991, 10)],
            [(999, 1)],
            [(2000, 1)],
            [(1000, 1001)],
            [(999, 1002)],
            [(2000, 1000)],
            [(1500, 2000)],
            [(1000, 1000), (3000, 1001)],
            [(1000, 10), (0, 1)],
        ],
        ids=str,
    )
    def test_write_that_exceeds_its_write_window_by_even_one_byte_is_refused_entirely(
        self, pair: Pair, extents: list[tuple[int, int]]
    ) -> None:
        """The part inside the window is not written either, because a slice is validated before any of it is copied."""
        pair.target.open(1, (1000, 1000), (3000, 1000))
        offsets, lengths = (list(column) for column in zip(*extents, strict=True))
        self.refused(pair, {Status.OUTSIDE_WINDOW}, [0] * len(offsets), offsets, lengths)

    def test_write_into_a_gap_between_writable_pages_is_refused(self, pair: Pair) -> None:
        """The window covers every other 4 KiB page, which the core stores as a bitmap instead of a sorted list."""
        pair.target.open(1, *((page * 4096, 4096) for page in range(0, 64, 2)))
        fill(pair.initiator.memory, 1)
        assert pair.move(Verb.WRITE, [0], [4096 * 2], [4096]) is Status.OK
        pair.target.wait(EventKind.ARRIVED)
        self.refused(pair, {Status.OUTSIDE_WINDOW}, [0], [4096 * 2], [4097])
        for offset in (4096 * 2 - 1, 4096, 4096 * 64):
            before = pair.target.memory.copy()
            assert pair.move(Verb.WRITE, [0], [offset], [2]) is Status.OUTSIDE_WINDOW
            np.testing.assert_array_equal(pair.target.memory, before)

    def test_one_write_may_span_several_writable_ranges_that_touch_or_overlap(self, pair: Pair) -> None:
        pair.target.open(1, (2000, 1000), (1000, 1000), (1500, 700))
        fill(pair.initiator.memory, 1)
        assert pair.move(Verb.WRITE, [0], [1000], [2000]) is Status.OK
        np.testing.assert_array_equal(pair.target.memory[1000:3000], pair.initiator.memory[:2000])

    def test_large_write_that_overruns_its_write_window_fails_and_changes_nothing_outside_it(self, make_pair: MakePair) -> None:
        """The batch fails, no arrival is reported, and nothing outside the window is written."""
        pair = make_pair(8 << 20)
        half = 4 << 20
        pair.target.open(1, (0, half))
        pair.initiator.memory[:] = 1
        assert pair.move(Verb.WRITE, [0], [0], [8 << 20]) is Status.OUTSIDE_WINDOW
        assert not pair.target.memory[half:].any()
        assert pair.move(Verb.WRITE, [0], [0], [half]) is Status.OK
        assert pair.target.wait(EventKind.ARRIVED).nbytes == half


class TestBounds:
    def test_link_with_a_full_send_queue_returns_busy_until_its_batches_complete(self, make_pair: MakePair) -> None:
        """A link queues up to 1024 batches. None completes, because the target is not serving yet."""
        pair = make_pair(serve=False)
        pair.target.open(1)
        fill(pair.initiator.memory, 1)
        for number in range(1024):
            assert pair.submit(Verb.WRITE, [number * 64], [number * 64], [64]) is Status.OK
        assert pair.submit(Verb.WRITE, [0], [0], [64]) is Status.BUSY
        assert pair.link.poll(0) == []
        pair.serve()
        assert pair.wait(*range(1, 1025)) == [Status.OK] * 1024
        np.testing.assert_array_equal(pair.initiator.memory[: 1 << 16], pair.target.memory[: 1 << 16])
        assert pair.move(Verb.WRITE, [0], [0], [64]) is Status.OK

    def test_link_returns_busy_for_a_batch_that_would_exceed_its_limit_of_extents_in_flight(self, make_pair: MakePair) -> None:
        pair = make_pair(2 << 20, serve=False)
        pair.target.open(1)
        places = np.arange(600_000, dtype=np.uint64) * np.uint64(2)
        ones = np.ones(len(places), dtype=np.uint64)
        assert pair.submit(Verb.WRITE, places, places, ones) is Status.OK
        assert pair.submit(Verb.WRITE, places, places, ones) is Status.BUSY
        assert pair.submit(Verb.WRITE, places[:1000], places[:1000], ones[:1000]) is Status.OK
        pair.serve()
        assert pair.wait(1, 2) == [Status.OK, Status.OK]
        assert pair.move(Verb.WRITE, places, places, ones) is Status.OK


class TestWindows:
    def test_opening_memory_to_peer_writes_fails_for_a_bad_range_a_duplicate_id_or_an_unknown_region(self, side: Side) -> None:
        endpoint = side.endpoint
        for extents in ([(SIZE, 1)], [(0, SIZE + 1)], [(0, 10), ((1 << 64) - 1, 2)]):
            with pytest.raises(ValueError, match=r"."):
                side.open(1, *extents)
        side.open(1)
        with pytest.raises(ValueError, match=r"."):
            side.open(1)
        with pytest.raises(ValueError, match=r"."):
            side.open(1, epoch=EPOCH + 1)
        with pytest.raises(ValueError, match=r"."):
            endpoint.open_window(2, EPOCH, 5, words(0), words(1))
        with pytest.raises(KeyError):
            endpoint.close_window(2)
        assert endpoint.close_window(1) is True
        with pytest.raises(KeyError):
            endpoint.close_window(1)
        side.open(1)

    def test_allowing_a_peer_to_write_widely_scattered_pages_uses_little_memory(self) -> None:
        """One page is partly filled, which shrinks the common granule to a single token's row."""
        size = 64 << 30
        count = 400
        sparse = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS, prot=mmap.PROT_READ)
        address = np.frombuffer(sparse, dtype=np.uint8).ctypes.data
        endpoint = core.Endpoint(0)
        region = endpoint.register(np.ctypeslib.as_array((ctypes.c_uint8 * size).from_address(address)))
        offsets = np.arange(count, dtype=np.uint64) * np.uint64(size // count >> 16 << 16)
        lengths = np.full(count, 1 << 16, dtype=np.uint64)
        lengths[-1] = 2048
        before = held_bytes()
        for window in range(1, 21):
            endpoint.open_window(window, EPOCH, region, offsets, lengths)
        assert held_bytes() - before < 4 << 20
        endpoint.close()

    def test_endpoint_can_have_thousands_of_write_windows_open_at_once(self, side: Side) -> None:
        for window in range(1, 2001):
            side.open(window, (window * 100, 100))
        for window in range(1, 2001):
            assert side.endpoint.close_window(window) is True


class TestDeregister:
    def test_deregistering_a_region_drops_the_endpoints_reference_to_its_buffer(self) -> None:
        endpoint = core.Endpoint(0)
        memory = np.zeros(SIZE, dtype=np.uint8)
        gone = weakref.ref(memory)
        region = endpoint.register(memory)
        del memory
        gc.collect()
        assert gone() is not None, "a registered region keeps its memory"
        assert endpoint.deregister(region, 0.0) is True
        gc.collect()
        assert gone() is None
        with pytest.raises(ValueError, match=r"."):
            endpoint.deregister(region, 0.0)
        assert endpoint.register(np.zeros(1, dtype=np.uint8)) != region, "region IDs must not be reused"
        endpoint.close()

    def test_deregistering_waits_for_a_batch_in_flight(self, make_pair: MakePair) -> None:
        """Deregistration waits for the pending batch and rejects new ones. The region is not written afterwards."""
        pair = make_pair(serve=False)
        pair.target.open(1)
        assert pair.submit(Verb.WRITE, [0], [0], [SIZE]) is Status.OK
        assert pair.initiator.endpoint.deregister(pair.initiator.region, 0.05) is False
        assert pair.submit(Verb.WRITE, [0], [0], [1]) is Status.NOT_REGISTERED
        pair.serve()
        assert pair.wait(1) == [Status.OK]
        assert pair.initiator.endpoint.deregister(pair.initiator.region, PATIENCE) is True

    def test_deregistering_succeeds_once_the_batch_in_flight_is_cancelled(self, make_pair: MakePair) -> None:
        pair = make_pair(serve=False)
        assert pair.submit(Verb.WRITE, [0], [0], [4096]) is Status.OK
        assert pair.initiator.endpoint.deregister(pair.initiator.region, 0.05) is False
        pair.link.cancel(1)
        assert pair.wait(1) == [Status.CANCELLED]
        assert pair.initiator.endpoint.deregister(pair.initiator.region, PATIENCE) is True

    def test_region_that_the_target_has_deregistered_is_refused(self, pair: Pair) -> None:
        pair.target.open(1)
        assert pair.move(Verb.WRITE, [0], [0], [SIZE]) is Status.OK
        assert pair.target.endpoint.deregister(pair.target.region, PATIENCE) is True
        theirs = pair.target.memory.copy()
        pair.initiator.memory[:] = 3
        assert pair.move(Verb.WRITE, [0], [0], [SIZE]) is Status.NOT_REGISTERED
        np.testing.assert_array_equal(pair.target.memory, theirs)
        assert (pair.initiator.memory == 3).all()

    def test_region_deregistered_during_a_write_is_not_written_afterwards(self, make_pair: MakePair) -> None:
        pair = make_pair(32 << 20)
        pair.target.open(1)
        pair.initiator.memory[:] = 1
        pages = words(*range(0, 32 << 20, 1 << 20))
        assert pair.submit(Verb.WRITE, pages, pages, words(*[1 << 20] * 32)) is Status.OK
        until(lambda: bool(pair.link.poll(0) or pair.target.memory[:: 1 << 20].any()), "a first page")
        until(lambda: pair.target.endpoint.deregister(pair.target.region, 1.0), "the region is given up")
        pair.target.memory[:] = 2
        pair.poll(0.2)
        pair.initiator.endpoint.register(np.zeros(8, dtype=np.uint8))
        pair.target.look(0.1)
        assert (pair.target.memory == 2).all()
