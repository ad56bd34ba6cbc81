"""Windows and batches that repeat one layer's extents behave as if every extent were listed."""

import itertools
import math
from random import Random

import numpy as np
import pytest

from kvferry.native import core
from kvferry.native.status import EventKind, Status, Verb
from tests.transfer.native.native_rig import EPOCH, NO_TAG, words


@pytest.mark.parametrize("unit", [3, 256], ids=["runs", "bitmap"])
def test_peer_allowed_to_write_strided_pages_cannot_write_outside_them(make_pair, unit):
    pair = make_pair(1 << 16)
    for window, pages in enumerate([(0, 3), (1, 2), (2, 3, 5), (0, 1, 2, 3)], 1):
        extents = words(*pages) * unit, words(*[unit] * len(pages))
        core.open_strided_window(pair.target.endpoint, window, EPOCH, 0, *extents, 4 * unit, 3)
        inside = {(4 * copy + page) * unit + byte for copy in range(3) for page in pages for byte in range(unit)}
        for start, length in itertools.product(range(0, 17 * unit, unit), (unit, unit + 1, 9 * unit)):
            assert pair.submit(Verb.WRITE, [0], [start], [length], window=window) is Status.OK
            expected = Status.OK if inside.issuperset(range(start, start + length)) else Status.OUTSIDE_WINDOW
            assert pair.wait(pair.last_batch) == [expected]
    for stride, num_copies in ((1 << 15, 3), (1 << 63, 3), (unit - 1, 2), (unit, 0)):
        with pytest.raises(ValueError, match="beyond its region"):
            core.open_strided_window(pair.target.endpoint, 9, EPOCH, 0, words(0), words(unit), stride, num_copies)


def test_strided_write_is_rejected_if_and_only_if_its_destination_ranges_overlap(make_pair):
    pair = make_pair(1 << 16)
    random = Random(0)
    for batch in range(1, 200):
        offsets, steps = (words(*random.choices(range(limit), k=2)) for limit in (8, 16))
        status = pair.link.submit(batch, 1, 0, 1, EPOCH, NO_TAG, 0, 0, offsets, offsets, words(2, 2), math.inf, steps, steps)
        written = {int(step + offset) + byte for step in steps for offset in offsets for byte in range(2)}
        assert status is (Status.OK if len(written) == 8 else Status.OVERLAP)


def test_small_write_does_not_overtake_an_earlier_large_write_of_the_same_transfer(make_pair):
    pair = make_pair(32 << 20, streams=1, serve=False, copy_threads=1)
    pair.target.open(1)
    for tag, start, length in ((b"a" * 16, 0, 30 << 20), (b"b" * 16, 30 << 20, 2 << 20)):
        assert pair.submit(Verb.WRITE, [start], [start], [length], tag=tag) is Status.OK
    pair.serve()
    assert pair.wait(1, 2) == [Status.OK, Status.OK]
    assert pair.target.wait(EventKind.ARRIVED).tag == b"a" * 16


@pytest.mark.skipif(not hasattr(core, "plan_key_ranges"), reason="the core has no RDMA support")
@pytest.mark.parametrize(("num_blocks", "num_granted"), [(8, 8), (1000, 2), (1000, 20), (180_000, 300), (400_000, 50)])
def test_rdma_memory_windows_cover_the_same_bytes_whether_pages_are_given_by_stride_or_as_a_list_in_the_native_core(
    num_blocks, num_granted
):
    offsets = words(*Random(0).sample(range(num_blocks), num_granted)) * 8192
    stride = num_blocks * 8192
    pages = np.add.outer(words(*range(80)) * stride, offsets).ravel()
    strided = np.array(core.plan_key_ranges(offsets, np.full_like(offsets, 8192), 2048, stride, 80))
    listed = np.array(core.plan_key_ranges(pages, np.full_like(pages, 8192), 2048))
    assert (len(strided), strided[:, 1].sum()) == (len(listed), listed[:, 1].sum())
    starts, lengths = strided[np.searchsorted(strided[:, 0], pages, side="right") - 1].T
    assert ((starts <= pages) & (pages + 8192 <= starts + lengths)).all()
