"""The fallback's set of bytes of a window, and what it remembers of batches that land."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry.native.status import Status
from kvferry.transfer.native.fallback.arrivals import Arrivals
from kvferry.transfer.native.fallback.frames import Command, Kind, MalformedError
from kvferry.transfer.native.fallback.windows import ByteSet

EXTENTS = st.lists(st.tuples(st.integers(0, 60), st.integers(0, 20)), max_size=8)


def columns(extents: list[tuple[int, int]]) -> tuple[np.ndarray, np.ndarray]:
    table = np.array(extents, dtype=np.uint64).reshape(-1, 2)
    return table[:, 0].copy(), table[:, 1].copy()


@given(EXTENTS, EXTENTS)
def test_byte_range_containment_agrees_with_a_python_set_of_offsets(
    members: list[tuple[int, int]], asked: list[tuple[int, int]]
) -> None:
    """Against a set of numbers."""
    inside = {byte for start, length in members for byte in range(start, start + length)}
    wanted = {byte for start, length in asked for byte in range(start, start + length)}
    assert ByteSet(*columns(members)).holds(*columns(asked)) is (wanted <= inside)


def a_slice(op: int, number: int, slices: int, nbytes: int = 10) -> Command:
    return Command(Kind.WRITE, op, number, slices, window=1, epoch=1, nbytes=nbytes)


@given(st.lists(st.integers(0, 9), max_size=60))
def test_write_batch_is_reported_exactly_once_when_all_its_parts_have_arrived(order: list[int]) -> None:
    arrivals = Arrivals()
    landed = set()
    for number in order:
        command = a_slice(1, number, 10)
        assert (arrivals.begin(command) is Status.OK) is (number in landed)
        if number in landed:
            continue
        landed.add(number)
        assert arrivals.landed(command) == (100 if len(landed) == 10 else None)


def test_write_batch_is_not_reported_as_received_if_part_of_it_was_refused() -> None:
    arrivals = Arrivals()
    assert arrivals.begin(a_slice(1, 0, 2)) is None
    assert arrivals.begin(a_slice(1, 1, 2)) is None
    arrivals.refused(a_slice(1, 0, 2), Status.OUTSIDE_WINDOW)
    assert arrivals.landed(a_slice(1, 1, 2)) is None
    assert arrivals.begin(a_slice(1, 1, 2)) is Status.OUTSIDE_WINDOW


def test_memory_for_tracking_a_peers_incomplete_batches_is_bounded() -> None:
    arrivals = Arrivals()
    for op in range(1, 129):
        arrivals.begin(a_slice(op, 0, 1 << 22))
    with pytest.raises(MalformedError):
        arrivals.begin(a_slice(129, 0, 1 << 22))
    arrivals = Arrivals()
    for op in range(1, 20_000):
        assert arrivals.begin(a_slice(op, 0, 1000)) is None
    assert arrivals.begin(a_slice(19_999, 1, 1000)) is None
