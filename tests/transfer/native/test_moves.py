"""Transfers modify exactly their destination, over shared memory and TCP."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from kvferry.native.status import EndpointEvent, EventKind, Status, TrafficNumber, Verb
from tests.transfer.conftest import MakePair
from tests.transfer.native.native_rig import EPOCH, Pair, Words, fill, words

TAG = bytes(range(16))


@pytest.fixture
def filled(pair: Pair) -> Pair:
    """Fill both sides with random bytes and open window 1 over the whole target."""
    fill(pair.initiator.memory, 1)
    fill(pair.target.memory, 2)
    pair.target.open(1)
    return pair


def expected(pair: Pair, local: Words, remote: Words, lengths: Words) -> tuple[np.ndarray, np.ndarray]:
    """Compute both sides' expected memory after a batch with a naive reference copy."""
    ours = pair.initiator.memory.copy()
    theirs = pair.target.memory.copy()
    for a, b, n in zip(local.tolist(), remote.tolist(), lengths.tolist(), strict=True):
        theirs[b : b + n] = pair.initiator.memory[a : a + n]
    return ours, theirs


def check(pair: Pair, local: Words, remote: Words, lengths: Words) -> None:
    ours, theirs = expected(pair, local, remote, lengths)
    assert pair.move(Verb.WRITE, local, remote, lengths, tag=TAG) is Status.OK
    assert pair.results[pair.last_batch][1] == lengths.sum()
    if lengths.any():
        arrived = pair.target.wait(EventKind.ARRIVED)
        assert arrived[1:7] == (pair.served, 1, EPOCH, TAG, lengths.sum(), 0)
    assert not any(event.kind == EventKind.ARRIVED for event in pair.target.look())
    np.testing.assert_array_equal(pair.initiator.memory, ours)
    np.testing.assert_array_equal(pair.target.memory, theirs)


class TestMoves:
    def test_single_extent_can_transfer_an_entire_registered_memory_region(self, filled: Pair) -> None:
        check(filled, words(0), words(0), words(1 << 20))

    def test_scattered_pages_are_transferred(self, filled: Pair) -> None:
        rng = np.random.default_rng(3)
        local, remote = (rng.permutation(256)[:200].astype(np.uint64) * np.uint64(4096) for _ in range(2))
        check(filled, local, remote, np.full(200, 4096, dtype=np.uint64))

    def test_single_byte_is_transferred(self, filled: Pair) -> None:
        check(filled, words((1 << 20) - 1), words(77), words(1))

    def test_unaligned_extents_of_many_lengths_are_transferred(self, filled: Pair) -> None:
        lengths = words(1, 3, 7, 63, 64, 65, 1023, 4097, 65537, 100001)
        places = np.cumsum(lengths + words(*[13] * 10)) - lengths
        check(filled, places + words(5), places, lengths)

    def test_zero_length_extents_move_nothing(self, filled: Pair) -> None:
        check(filled, words(0, 9, 1 << 20, 20), words(5, 5, 1 << 20, 0), words(0, 4, 0, 0))

    def test_an_empty_batch_completes_at_once(self, filled: Pair) -> None:
        assert filled.submit(Verb.WRITE, [], [], []) is Status.OK
        assert filled.wait(filled.last_batch) == [Status.OK]
        assert filled.submit(Verb.WRITE, [3], [4], [0]) is Status.OK
        assert filled.wait(filled.last_batch) == [Status.OK]
        assert filled.results[filled.last_batch][1] == 0

    def test_adjacent_byte_ranges_are_transferred_correctly_to_destinations_in_reverse_order(self, filled: Pair) -> None:
        check(filled, words(0, 10, 20), words(20, 10, 0), words(10, 10, 10))

    def test_strided_transfer_copies_the_same_pattern_of_byte_ranges_at_each_base_offset(self, filled: Pair) -> None:
        near = [100, 5000, 70_000]
        far = [40_000, 0, 90_000]
        rows = [(n + 10, f + 900, 300) for n, f in zip(near, far, strict=True)] + [
            (n + 1000, f + 7, 50) for n, f in zip(near, far, strict=True)
        ]
        ours, theirs = expected(filled, *(words(*column) for column in zip(*rows, strict=True)))
        steps = (words(*near), words(*far))
        assert filled.move(Verb.WRITE, words(10, 0, 1000), words(900, 0, 7), words(300, 0, 50), steps=steps) is Status.OK
        assert filled.results[filled.last_batch][1] == 3 * 350
        np.testing.assert_array_equal(filled.initiator.memory, ours)
        np.testing.assert_array_equal(filled.target.memory, theirs)

    def test_batch_accepts_offsets_and_lengths_as_signed_int64_arrays(self, filled: Pair) -> None:
        numbers = [np.array([n], dtype=np.int64) for n in (1, 2, 3)]
        status = filled.link.submit(1, int(Verb.WRITE), 0, 1, EPOCH, TAG, 0, 0, *numbers, float("inf"))
        assert status == Status.OK
        filled.last_batch = 1
        assert filled.wait(1) == [Status.OK]

    @given(data=st.data())
    @settings(max_examples=25, suppress_health_check=[HealthCheck.function_scoped_fixture])
    def test_random_extents_are_transferred(self, filled: Pair, data: st.DataObject) -> None:
        """Destinations are disjoint and shuffled; sources are arbitrary."""
        size = 1 << 20
        count = data.draw(st.integers(1, 60))
        rng = np.random.default_rng(data.draw(st.integers(0, 1 << 32)))
        cuts = np.sort(rng.choice(size, 2 * count, replace=False))
        order = rng.permutation(count)
        to = cuts[::2][order].astype(np.uint64)
        lengths = (cuts[1::2] - cuts[::2])[order].astype(np.uint64)
        of = (rng.random(count) * (size - lengths)).astype(np.uint64)
        check(filled, of, to, lengths)


def test_single_extent_of_several_megabytes_is_transferred_intact(make_pair: MakePair) -> None:
    pair = make_pair(5 << 20)
    fill(pair.initiator.memory, 1)
    fill(pair.target.memory, 2)
    pair.target.open(1)
    check(pair, words(3), words(11), words((5 << 20) - 12))


def test_idle_link_accepts_more_than_a_million_extents_in_one_batch(make_pair: MakePair) -> None:
    """An idle link accepts a batch that exceeds the usual limit on in-flight extents."""
    count = (1 << 20) + 1
    pair = make_pair(count * 16)
    fill(pair.initiator.memory, 1)
    fill(pair.target.memory, 2)
    pair.target.open(1)
    places = np.arange(count, dtype=np.uint64) * np.uint64(16)
    lengths = np.full(count, 8, dtype=np.uint64)
    assert pair.move(Verb.WRITE, places + np.uint64(1), places, lengths) is Status.OK
    ours, theirs = (side.memory.reshape(-1, 16) for side in (pair.initiator, pair.target))
    np.testing.assert_array_equal(ours[:, 1:9], theirs[:, :8])
    assert pair.results[pair.last_batch][1] == 8 * count


def test_write_that_two_threads_share_is_intact_wherever_its_extents_are_cut(make_pair: MakePair, run_seed: int) -> None:
    pair = make_pair(2 << 20, copy_threads=2)
    pair.target.open(1)
    rng = np.random.default_rng(run_seed)
    for count in (1, 2, 40, 1000):
        fill(pair.initiator.memory, count)
        nbytes = rng.integers((1 << 20) + 1, (2 << 20) - count)
        ends = np.append(np.sort(rng.choice(nbytes - 1, count - 1, replace=False)) + 1, nbytes)
        lengths = np.diff(ends, prepend=0)
        remote = ends - lengths + np.arange(count)
        local = rng.integers(0, (2 << 20) - lengths)
        check(pair, *(each.astype(np.uint64) for each in (local, remote, lengths)))


def test_two_links_of_one_endpoint_are_independent(make_pair: MakePair) -> None:
    pair = make_pair()
    first = pair.link
    served = pair.served
    pair.connect()
    second = pair.link
    second_served = pair.served
    assert served != second_served
    fill(pair.initiator.memory, 1)
    pair.target.open(1, (0, 1000))
    pair.target.open(2, (1000, 1000))
    for number, link, at in ((1, first, 0), (2, second, 1000)):
        pair.link = link
        assert pair.submit(Verb.WRITE, [at], [at], [1000], window=number) is Status.OK
    for number, link in ((1, first), (2, second)):
        pair.link = link
        assert pair.wait(number) == [Status.OK]
    assert pair.target.wait(EventKind.ARRIVED, window=1).link == served
    assert pair.target.wait(EventKind.ARRIVED, window=2).link == second_served
    np.testing.assert_array_equal(pair.initiator.memory[:2000], pair.target.memory[:2000])
    first.end()
    pair.target.wait(EventKind.LINK_ENDED, link=served)
    pair.link = second
    assert pair.move(Verb.WRITE, [0], [1000], [10], window=2) is Status.OK


def test_both_directions_transfer_at_once(make_pair: MakePair) -> None:
    """The target of one link is the initiator of another."""
    there = make_pair()
    back = Pair(there.path, there.target, there.initiator)
    back.connect()
    back.close_fds()
    fill(there.initiator.memory, 1)
    fill(there.target.memory, 2)
    ours = there.initiator.memory.copy()
    theirs = there.target.memory.copy()
    there.target.open(1, (1 << 19, 1 << 19))
    there.initiator.open(1, (1 << 19, 1 << 19))
    half = words(1 << 19)
    assert there.submit(Verb.WRITE, words(0), half, half) is Status.OK
    assert back.submit(Verb.WRITE, words(0), half, half) is Status.OK
    assert there.wait(1) == back.wait(1) == [Status.OK]
    np.testing.assert_array_equal(there.target.memory[1 << 19 :], ours[: 1 << 19])
    np.testing.assert_array_equal(there.initiator.memory[1 << 19 :], theirs[: 1 << 19])


def test_control_messages_arrive_in_order_and_after_completed_batches(filled: Pair) -> None:
    for number in range(40):
        assert filled.move(Verb.WRITE, [number], [number], [1], tag=bytes([number] * 16)) is Status.OK
        assert filled.link.note(b"after %d" % number) == Status.OK
    assert filled.link.note(b"") == Status.OK
    assert filled.link.note(bytes(64 << 10)) == Status.OK
    assert filled.link.note(bytes((64 << 10) + 1)) == Status.OUT_OF_RANGE
    for number in range(40):
        filled.target.wait(EventKind.NOTE, data=b"after %d" % number, link=filled.served)
    filled.target.wait(EventKind.NOTE, data=b"")
    filled.target.wait(EventKind.NOTE, data=bytes(64 << 10))


def test_control_message_never_overtakes_an_earlier_write(filled: Pair) -> None:
    order: list[EndpointEvent] = []
    for number in range(40):
        assert filled.move(Verb.WRITE, [number], [number], [1]) is Status.OK
        assert filled.link.note(b"%d" % number) == Status.OK
    while len(order) < 80:
        filled.target.look(1.0)
        order += [event for event in filled.target.seen if event.kind in (EventKind.ARRIVED, EventKind.NOTE)]
        filled.target.seen.clear()
    notes = [int(event.data) for event in order if event.kind == EventKind.NOTE]
    arrived = 0
    assert notes == list(range(40))
    for event in order:
        arrived += event.kind == EventKind.ARRIVED
        assert event.kind == EventKind.ARRIVED or arrived > int(event.data), "a note overtook the batch before it"


def test_control_messages_keep_their_order_beside_a_large_batch(make_pair: MakePair) -> None:
    pair = make_pair(32 << 20, streams=3)
    pair.target.open(1)
    pages = words(*range(0, 32 << 20, 1 << 20))
    assert pair.submit(Verb.WRITE, pages, pages, words(*[1 << 20] * 32)) is Status.OK
    for number in range(200):
        while (status := pair.link.note(b"%d" % number)) == Status.BUSY:
            pair.poll(0.01)
        assert status == Status.OK
    notes: list[int] = []
    while len(notes) < 200:
        pair.poll(0.01)
        notes += [int(event.data) for event in pair.target.look(0.1) if event.kind == EventKind.NOTE]
        pair.target.seen.clear()
    assert notes == list(range(200))


def test_64_concurrent_batches_all_complete(make_pair: MakePair) -> None:
    pair = make_pair(16 << 20)
    fill(pair.initiator.memory, 1)
    pair.target.open(1)
    pages = np.arange(64, dtype=np.uint64) * np.uint64(4096)
    for number in range(64):
        places = pages + np.uint64(number << 18)
        assert pair.submit(Verb.WRITE, places, places, np.full(64, 4096, dtype=np.uint64)) is Status.OK
    assert pair.wait(*range(1, 65)) == [Status.OK] * 64
    np.testing.assert_array_equal(pair.initiator.memory, pair.target.memory)
    assert len({pair.target.wait(EventKind.ARRIVED).nbytes for _ in range(64)}) == 1


def test_a_small_batch_does_not_wait_for_a_large_one(make_pair: MakePair) -> None:
    pair = make_pair(128 << 20, streams=1, serve=False, copy_threads=1)
    pair.target.open(1)
    pair.initiator.memory[:] = 5
    large = words(*range(0, 127 << 20, 1 << 20))
    assert pair.submit(Verb.WRITE, large, large, words(*[1 << 20] * 127)) is Status.OK
    small = words(127 << 20)
    assert pair.submit(Verb.WRITE, small, small, words(4096)) is Status.OK
    pair.serve()
    assert pair.wait(1, 2) == [Status.OK, Status.OK]
    assert list(pair.results) == [2, 1], "the small one came after 127 MiB that were submitted before it"


def test_an_urgent_batch_goes_before_what_was_submitted_in_the_background(make_pair: MakePair) -> None:
    pair = make_pair(128 << 20, streams=1, serve=False, copy_threads=1)
    pair.target.open(1)
    places = words(*range(0, 128 << 20, 1 << 20))
    for half, traffic in ((places[:64], TrafficNumber.BACKGROUND), (places[64:112], TrafficNumber.HANDOFF)):
        assert pair.submit(Verb.WRITE, half, half, np.full(len(half), 1 << 20, np.uint64), traffic=traffic) is Status.OK
    pair.serve()
    assert pair.wait(1, 2) == [Status.OK, Status.OK]
    assert list(pair.results) == [2, 1], "48 urgent slices came before the 64 that were there before them"


@pytest.mark.slow
@pytest.mark.parametrize("traffic", [TrafficNumber.STORE, TrafficNumber.BACKGROUND])
def test_no_class_of_traffic_is_starved(make_pair: MakePair, traffic: TrafficNumber) -> None:
    """One slice of a class completes while the other classes are continuously backlogged."""
    pair = make_pair(201 << 20, streams=1, serve=False, copy_threads=1)
    pair.target.open(1)
    places = words(*range(0, 201 << 20, 1 << 20))
    others = [other for other in TrafficNumber if other is not traffic]
    for part, its in ((places[:100], others[0]), (places[100:200], others[1]), (places[200:], traffic)):
        assert pair.submit(Verb.WRITE, part, part, np.full(len(part), 1 << 20, np.uint64), traffic=its) is Status.OK
    pair.serve()
    assert pair.wait(1, 2, 3) == [Status.OK] * 3
    assert next(iter(pair.results)) == 3


@pytest.mark.parametrize("traffic", [0, 1, 2])
def test_batch_of_any_traffic_class_completes_beside_a_large_batch(make_pair: MakePair, traffic: int) -> None:
    pair = make_pair(32 << 20)
    pair.target.open(1)
    pair.initiator.memory[:] = 9
    large = words(*range(0, 31 << 20, 1 << 20))
    assert pair.submit(Verb.WRITE, large, large, words(*[1 << 20] * 31), traffic=0) is Status.OK
    assert pair.submit(Verb.WRITE, words(31 << 20), words(31 << 20), words(77), traffic=traffic) is Status.OK
    assert pair.wait(1, 2) == [Status.OK, Status.OK]
    assert pair.target.memory[(31 << 20) + 76] == 9
