"""What is posted for an RDMA device: taken by a C function in its place, and compared byte by byte with what was asked for."""

from __future__ import annotations

import ctypes
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry.transfer.native import verbs

post_writes: Any = verbs.post_writes

MEMORY = 1 << 40
LOCAL_KEY = 7
MOST_PAGES = 1024

Extent = tuple[int, int, int]
"""Local offset, remote offset, bytes."""
Range = tuple[int, int, int, int]
"""Offset, bytes, address, key."""
Byte = tuple[int, int, int, int]
"""Of one byte: local address and key, remote address and key."""


class Element(ctypes.Structure):
    """ibv_sge"""

    _fields_ = (("address", ctypes.c_uint64), ("length", ctypes.c_uint32), ("key", ctypes.c_uint32))


class Request(ctypes.Structure):
    """The beginning of an ibv_send_wr, as far as it is a write."""


Request._fields_ = (
    ("id", ctypes.c_uint64),
    ("next", ctypes.POINTER(Request)),
    ("elements", ctypes.POINTER(Element)),
    ("count", ctypes.c_int),
    ("opcode", ctypes.c_int),
    ("flags", ctypes.c_uint),
    ("immediate", ctypes.c_uint32),
    ("remote_address", ctypes.c_uint64),
    ("remote_key", ctypes.c_uint32),
)
POST_SEND = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.POINTER(Request), ctypes.c_void_p)
WRITE = 0


@dataclass
class Posted:
    """What came: requests of each chain, and extents of each request."""

    chains: list[int] = field(default_factory=list)
    elements: list[int] = field(default_factory=list)
    moved: list[Byte] = field(default_factory=list)

    def take(self, _pair: int, chain: ctypes._Pointer[Request], _bad: int) -> int:
        self.chains.append(0)
        while chain:  # type: ignore[truthy-bool]  # a null pointer is false
            request = chain.contents
            assert request.opcode == WRITE
            remote = request.remote_address
            for element in request.elements[: request.count]:
                for byte in range(element.length):
                    self.moved.append((element.address + byte, element.key, remote, request.remote_key))
                    remote += 1
            self.chains[-1] += 1
            self.elements.append(request.count)
            chain = request.next
        return 0


def post(extents: list[Extent], ranges: list[Range], elements: int, local: int | list[Range] = LOCAL_KEY) -> Posted | None:
    """None where it is refused."""
    posted = Posted()
    columns = (np.array(column, np.uint64) for column in zip(*extents, strict=True))
    taker = POST_SEND(posted.take)
    taken = post_writes(MEMORY, local, ranges, elements, *columns, ctypes.cast(taker, ctypes.c_void_p).value)
    return posted if taken else None


def asked(extents: list[Extent], ranges: list[Range]) -> Iterator[Byte]:
    for local, remote, length in extents:
        for byte in range(length):
            at = remote + byte
            ((offset, _, address, key),) = (r for r in ranges if r[0] <= at < r[0] + r[1])
            yield MEMORY + local + byte, LOCAL_KEY, address + at - offset, key


@st.composite
def writes(draw: st.DrawFn) -> tuple[list[Extent], list[Range]]:
    """Within ranges that may touch; some extents continue the one before."""
    spans = draw(st.lists(st.tuples(st.integers(0, 3), st.integers(1, 40)), min_size=1, max_size=6))
    ends = accumulate(gap + length for gap, length in spans)
    ranges = [
        (end - length, length, number << 32, 100 + number)
        for number, (end, (_, length)) in enumerate(zip(ends, spans, strict=True))
    ]
    extents: list[Extent] = []
    for offset, size, _, _ in draw(st.lists(st.sampled_from(ranges), min_size=1, max_size=30)):
        last = extents[-1][1] + extents[-1][2] if extents else 0
        follows = offset <= last < offset + size and draw(st.booleans())
        first = last if follows else draw(st.integers(offset, offset + size - 1))
        extents.append((draw(st.integers(0, 1 << 30)), first, draw(st.integers(1, offset + size - first))))
    return extents, ranges


@given(writes=writes(), elements=st.integers(1, 4))
def test_every_byte_is_written_to_its_destination(writes: tuple[list[Extent], list[Range]], elements: int) -> None:
    posted = post(*writes, elements)
    assert posted is not None
    assert posted.moved == list(asked(*writes))
    assert max(posted.elements) <= elements


@given(writes=writes())
def test_each_source_byte_is_posted_with_the_local_key_of_its_memory_region(writes: tuple[list[Extent], list[Range]]) -> None:
    extents, pieces = writes
    posted = post([(source, target, length) for target, source, length in extents], [(0, 1 << 31, MEMORY, LOCAL_KEY)], 4, pieces)
    assert posted is not None
    assert posted.moved == [(MEMORY + source, key, *target) for *target, source, key in asked(extents, pieces)]


def test_contiguous_pages_share_work_requests() -> None:
    pages = [(8 * (99 - page), 8 * page, 8) for page in range(100)]
    posted = post(pages, [(0, 800, 0, 1)], 16)
    assert posted is not None
    assert posted.elements == [16] * 6 + [4]


def test_pages_per_work_request_chain_are_bounded() -> None:
    pages = [(2 * page, 2 * page, 1) for page in range(2 * MOST_PAGES + 1)]
    posted = post(pages, [(0, 1 << 20, 0, 1)], 16)
    assert posted is not None
    assert posted.chains == [MOST_PAGES, MOST_PAGES, 1]


@pytest.mark.parametrize("extent", [(0, 9, 2), (0, 15, 6), (0, 30, 1), (0, 0, 1), (0, 1 << 63, 1), (0, 12, (1 << 64) - 1)])
def test_extent_that_no_single_memory_key_covers_is_refused(extent: Extent) -> None:
    assert post([(0, 10, 5), extent], [(10, 10, 0, 1), (20, 10, 1 << 32, 2)], 16) is None
    target, source, length = extent
    assert post([(10, 0, 5), (source, target, length)], [(0, 99, 0, 1)], 16, [(10, 10, 0, 1), (20, 10, 1 << 32, 2)]) is None
