"""What holds for every transport: batches in, completions out, and no byte anywhere else."""

from __future__ import annotations

import itertools
import struct
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path as FilePath

import numpy as np
import numpy.typing as npt
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvferry.errors import KvferryError, Stage, Where
from kvferry.native.status import Status
from kvferry.transfer.protocol.wire import Fail, encode
from kvferry.transfer.transport import Batch, Op, Scope, TrafficClass, error_of
from kvferry.types import Epoch, GrantId, Path
from tests.transfer.devices import RDMA
from tests.transfer.ferry_rig import nothing_left
from tests.transfer.transports.transport_rig import Ends, FakeEnds, RealEnds, completions, finished, offsets, statuses, wait_until

KINDS = ["shm", "process", "tcp", "fake", *(path.value for path in RDMA)]
SIZE = 1 << 16
WINDOW = Scope(GrantId(5), Epoch(3))
EVERYTHING = (offsets(0), offsets(SIZE))

numbers = itertools.count(1)


def ends_of(kind: str, nbytes: int, directory: FilePath) -> Ends:
    return FakeEnds(nbytes) if kind == "fake" else RealEnds(nbytes, directory, kind)


@pytest.fixture(params=KINDS)
def kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def ends(kind: str, tmp_path: FilePath) -> Iterator[Ends]:
    made = ends_of(kind, SIZE, tmp_path)
    made.open_window(*WINDOW, *EVERYTHING)
    yield made
    made.close()


def write(near: list[int], far: list[int], lengths: list[int], scope: Scope = WINDOW, tag: bytes = bytes(16)) -> Batch:
    return Batch(next(numbers), Op.WRITE, offsets(*near), offsets(*far), offsets(*lengths), scope=scope, tag=tag)


def moved(
    source: npt.NDArray[np.uint8], target: npt.NDArray[np.uint8], rows: list[tuple[int, int, int]]
) -> npt.NDArray[np.uint8]:
    """What ``target`` is to be after ``length`` bytes went from each ``start`` to each ``place``, a byte at a time."""
    out = target.copy()
    for start, place, length in rows:
        for byte in range(length):
            out[place + byte] = source[start + byte]
    return out


@st.composite
def scattered(draw: st.DrawFn) -> tuple[int, list[tuple[int, int, int]]]:
    """Size of both regions, and rows of (offset at one end, offset at the other, length) that are disjoint at the other."""
    lengths = draw(st.lists(st.sampled_from([0, 1, 2, 3, 7, 63, 64, 65, 255, 1000, 4096]), min_size=0, max_size=40))
    gaps = draw(st.lists(st.integers(0, 70), min_size=len(lengths), max_size=len(lengths)))
    size = sum(lengths) + sum(gaps) + 4096
    places = []
    at = 0
    for length, gap in zip(lengths, gaps, strict=True):
        places.append(at + gap)
        at += gap + length
    starts = [draw(st.integers(0, size - length)) for length in lengths]
    return size, draw(st.permutations(list(zip(starts, places, lengths, strict=True))))


@pytest.mark.parametrize("kind", KINDS)
@given(example=scattered())
@settings(max_examples=25)
def test_reads_and_writes_copy_exactly_the_requested_bytes(kind: str, example: tuple[int, list[tuple[int, int, int]]]) -> None:
    size, rows = example
    with tempfile.TemporaryDirectory() as directory:
        ends = ends_of(kind, size, FilePath(directory))
        try:
            ends.open_window(*WINDOW, offsets(0), offsets(size))
            starts, places, lengths = ([row[column] for row in rows] for column in range(3))
            source = ends.near
            target = ends.far
            untouched = source.copy()
            expected = moved(source, target, rows)
            batch = write(starts, places, lengths)
            done = finished(ends.link, batch)[0]
            assert (done.status, done.bytes) == (Status.OK, sum(lengths))
            assert np.array_equal(target, expected)
            assert np.array_equal(source, untouched)
        finally:
            ends.close()


def test_batch_with_several_base_offsets_copies_its_byte_ranges_at_each_offset(ends: Ends) -> None:
    rows = [(100, 2000, 30), (150, 2100, 7), (300, 0, 30), (350, 100, 7)]
    source = ends.near
    target = ends.far
    expected = moved(source, target, rows)
    batch = write([0, 50], [0, 100], [30, 7])
    here = offsets(100, 300)
    there = offsets(2000, 0)
    done = finished(ends.link, batch._replace(local_steps=here, remote_steps=there))[0]
    assert (done.status, done.bytes) == (Status.OK, 74)
    assert np.array_equal(target, expected)


def test_receiver_reports_the_metadata_attached_to_each_write_batch_exactly_once(ends: Ends) -> None:
    tags = [struct.pack("<4I", layer, 1, 0, 2**32 - 1) for layer in range(50)]
    batches = [write([64 * i], [64 * i], [64], tag=tag) for i, tag in enumerate(tags)]
    assert statuses(ends.link, *batches) == [Status.OK] * 50
    assert sorted(ends.tags(50)) == sorted(tags)


@pytest.mark.parametrize("traffic", list(TrafficClass))
def test_transport_delivers_a_write_in_every_traffic_class(ends: Ends, traffic: TrafficClass) -> None:
    assert statuses(ends.link, write([0], [100], [10])._replace(traffic=traffic)) == [Status.OK]
    assert np.array_equal(ends.far[100:110], ends.near[:10])


BAD: dict[str, tuple[Callable[[], Batch], *tuple[Status, ...]]] = {
    "window unknown": (lambda: write([0], [0], [8], Scope(GrantId(6), Epoch(3))), Status.STALE_WINDOW),
    "window of another epoch": (lambda: write([0], [0], [8], Scope(GrantId(5), Epoch(2))), Status.STALE_WINDOW),
    "remote region for a window": (lambda: write([0], [0], [8])._replace(remote_region=1), Status.OUTSIDE_WINDOW),
    "beyond the remote region": (lambda: write([0], [SIZE - 4], [8]), Status.OUTSIDE_WINDOW, Status.OUT_OF_RANGE),
    "local region": (lambda: write([0], [0], [8])._replace(local_region=9), Status.NOT_REGISTERED),
    "beyond the local region": (lambda: write([SIZE - 4], [0], [8]), Status.OUT_OF_RANGE),
    "overlap": (lambda: write([0, 100], [0, 7], [8, 8]), Status.OVERLAP),
    "past deadline": (lambda: write([0], [0], [8])._replace(deadline=-1.0), Status.DEADLINE),
}


@pytest.mark.parametrize("case", list(BAD))
def test_refused_batch_changes_nothing_and_keeps_the_link_open(ends: Ends, case: str) -> None:
    make, *allowed = BAD[case]
    before = [memory.copy() for memory in (ends.near, ends.far, ends.closed)]
    assert statuses(ends.link, make())[0] in allowed
    for memory, was in zip((ends.near, ends.far, ends.closed), before, strict=True):
        assert np.array_equal(memory, was)
    assert statuses(ends.link, write([0], [0], [SIZE])) == [Status.OK]


def test_write_window_made_of_many_extents_at_uneven_offsets_accepts_a_write_to_all_of_them(ends: Ends) -> None:
    """More of them than an RDMA device is asked to have keys for, at uneven distances."""
    starts = [number * 100 + number % 7 for number in range(600)]
    lengths = [1 + number % 50 for number in range(600)]
    ends.open_window(9, 1, offsets(*starts), offsets(*lengths))
    expected = moved(ends.near, ends.far, list(zip(starts, starts, lengths, strict=True)))
    batch = write(starts, starts, lengths, Scope(GrantId(9), Epoch(1)))
    assert statuses(ends.link, batch) == [Status.OK]
    assert np.array_equal(ends.far, expected)


def test_write_is_refused_outside_the_byte_ranges_of_an_open_write_window(ends: Ends) -> None:
    ends.open_window(9, 1, offsets(100, 300), offsets(100, 50))
    scope = Scope(GrantId(9), Epoch(1))
    assert statuses(ends.link, write([0, 200], [100, 300], [100, 50], scope)) == [Status.OK]
    was = ends.far.copy()
    for place, length in ((99, 2), (199, 2), (200, 1), (299, 1), (349, 2), (100, 101), (0, 1)):
        assert statuses(ends.link, write([7], [place], [length], scope)) == [Status.OUTSIDE_WINDOW], place
    assert np.array_equal(ends.far, was)
    ends.close_window(9)
    assert statuses(ends.link, write([0], [100], [1], scope)) == [Status.STALE_WINDOW]


def test_cancelled_batch_yields_exactly_one_completion(ends: Ends) -> None:
    batches = [write([0], [0], [SIZE]) for _ in range(20)]
    assert ends.link.submit(*batches) == 20
    for batch in batches:
        ends.link.cancel(batch.id)
    seen = completions(ends.link, 20)
    assert {completion.batch for completion in seen} == {batch.id for batch in batches}
    assert {completion.status for completion in seen} <= {Status.OK, Status.CANCELLED}
    ends.link.cancel(batches[0].id)  # over: nothing happens
    assert statuses(ends.link, write([0], [0], [SIZE])) == [Status.OK]


def test_control_message_arrives_after_completed_batches(ends: Ends) -> None:
    assert statuses(ends.link, write([0], [0], [8])) == [Status.OK]
    data = encode(Fail(*WINDOW, error_of(Status.CANCELLED, Where())))
    assert ends.link.note(data)
    assert ends.given_up() == [WINDOW]
    assert len(ends.tags(1)) == 1


def test_full_queue_refuses_batches_and_loses_none(ends: Ends) -> None:
    batches = [write([i % SIZE], [i % SIZE], [1]) for i in range(5000)]
    accepted = ends.link.submit(*batches)
    assert 0 < accepted <= 5000
    first = completions(ends.link, accepted)
    assert {completion.batch for completion in first} == {batch.id for batch in batches[:accepted]}
    assert {completion.status for completion in first} == {Status.OK}
    assert statuses(ends.link, *batches[accepted:]) == [Status.OK] * (5000 - accepted)
    assert np.array_equal(ends.far[:5000], ends.near[:5000])


def test_closing_a_link_completes_every_batch(ends: Ends) -> None:
    before = ends.far.copy()
    sent = ends.near.copy()
    batches = [write([0], [0], [SIZE]) for _ in range(10)]
    assert ends.link.submit(*batches) == 10
    ends.link.end()
    assert ends.link.ended
    ends.near[:] = 0  # nothing of ours is read any more
    assert ends.link.submit(write([0], [0], [SIZE])) == 1
    seen = completions(ends.link, 11)
    assert {completion.status for completion in seen} <= {Status.OK, Status.PEER_LOST}
    assert len({completion.batch for completion in seen}) == 11
    # What a peer on this machine copies after that may land, but counts for nothing.
    values = zip(ends.far.tolist(), before.tolist(), sent.tolist(), strict=True)
    assert all(byte in (0, was, would) for byte, was, would in values)
    ends.link.end()
    ends.near[:] = sent
    assert statuses(ends.connect(), write([0], [0], [SIZE])) == [Status.OK]
    assert np.array_equal(ends.far, sent)


def test_a_peer_that_is_lost_ends_the_link(ends: Ends) -> None:
    assert statuses(ends.link, write([0], [0], [8])) == [Status.OK]
    ends.lose_peer()
    assert statuses(ends.link, write([0], [0], [8]), write([0], [0], [8])) == [Status.PEER_LOST] * 2
    assert ends.link.ended
    with pytest.raises(KvferryError) as caught:
        ends.connect()
    assert caught.value.where.stage is Stage.CONNECT


def test_region_is_deregistered_only_when_no_batch_uses_it(ends: Ends) -> None:
    assert ends.link.submit(*(write([0], [0], [1000]) for _ in range(100))) == 100
    if ends.transport.deregister(0, 0.0):
        ends.near[:] = 0xFF
    assert {c.status for c in completions(ends.link, 100)} <= {Status.OK, Status.NOT_REGISTERED}
    assert not (ends.far[:1000] == 0xFF).all()
    assert ends.transport.deregister(0, 10.0)
    assert statuses(ends.link, write([0], [0], [8])) == [Status.NOT_REGISTERED]


@pytest.mark.parametrize("status", [status for status in Status if status is not Status.OK])
def test_each_transport_failure_status_maps_to_a_typed_error_with_a_cause_and_a_hint(status: Status) -> None:
    where = Where(stage=Stage.HANDOFF, peer="d@1", path=Path.SHM)
    error = error_of(status, where)
    assert type(error) is not KvferryError
    assert error.where == where
    assert all((error.what, error.why, error.hint))
    assert error.what not in {error_of(other, where).what for other in Status if other not in (Status.OK, status)}


@pytest.mark.skipif(not FilePath("/proc/net/if_inet6").exists(), reason="this machine has no IPv6")
def test_tcp_works_over_ipv6(tmp_path: FilePath) -> None:
    made = RealEnds(SIZE, tmp_path, "tcp", listen="[::1]")
    made.open_window(*WINDOW, *EVERYTHING)
    assert statuses(made.link, write([0], [0], [SIZE])) == [Status.OK]
    made.close()


@pytest.mark.parametrize("kind", [path.value for path in (Path.SHM, *RDMA, Path.TCP)])
def test_closed_links_leak_nothing(kind: str, tmp_path: FilePath) -> None:
    made = RealEnds(SIZE, tmp_path, kind)
    made.open_window(*WINDOW, *EVERYTHING)

    def cycle() -> None:
        link = made.connect()
        assert statuses(link, write([0], [0], [SIZE])) == [Status.OK]
        link.end()

    cycle()
    with nothing_left():
        for _ in range(8):  # One leak is enough to fail.
            cycle()
        wait_until(lambda: made.peer.links() <= 1)
    made.close()
