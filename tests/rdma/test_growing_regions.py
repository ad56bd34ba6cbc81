"""Writes from and into regions whose pieces are registered, and replaced, while a link uses them."""

import itertools
import threading
from contextlib import closing
from dataclasses import replace

import numpy as np
import pytest

from kvferry.config.rdma_settings import Protection, RdmaSettings
from kvferry.native.status import Status
from kvferry.transfer.regions import Regions
from kvferry.transfer.transport import Batch, Op, Scope
from kvferry.transfer.verbs import connection, pieces
from kvferry.transfer.verbs.libibverbs import objects
from tests.rdma.pinned import count_pinned_bytes
from tests.transfer.devices import PORTS
from tests.transfer.transports.far_end import wait_until
from tests.transfer.transports.transport_rig import RealEnds, offsets, statuses

PAGE = 4096
EXTENT = 8 * PAGE
NUM_PLANES = 4
STRIDE = 1 << 19
NBYTES = NUM_PLANES * STRIDE


class Growing:
    """A link whose source and target regions are sparse."""

    def __init__(self, directory, monkeypatch):
        self._regions = []
        self._windows = itertools.count(1)
        self._batches = itertools.count(1)
        register = Regions.register

        def register_sparse(regions, *arguments, **options):
            region = register(regions, *arguments, **options, is_sparse=True)
            if region == 0:
                self._regions.append(regions)
            return region

        monkeypatch.setattr(Regions, "register", register_sparse)
        self.ends = RealEnds(NBYTES, directory, "rdma")

    def grow(self, plane_bytes):
        for regions in self._regions:
            regions.extend(0, [(plane * STRIDE, plane_bytes) for plane in range(NUM_PLANES)])

    def maintain(self):
        for regions in self._regions:
            regions.adapters.maintain(0.0)

    def open_window(self, starts, nbytes):
        window = next(self._windows)
        self.ends.open_window(window, 1, offsets(*starts), offsets(*[nbytes] * len(starts)))
        return window

    def write(self, window, starts, sources=None):
        """Write an extent to each of ``starts``, and check the target's whole region. Return the status."""
        ends = self.ends
        sources = sources or starts[::-1]
        expected = ends.far.copy()
        lengths = offsets(*[EXTENT] * len(starts))
        batch = Batch(next(self._batches), Op.WRITE, offsets(*sources), offsets(*starts), lengths, Scope(window, 1))
        (status,) = statuses(ends.link, batch)
        if status is Status.OK:
            for source, start in zip(sources, starts, strict=True):
                expected[start : start + EXTENT] = ends.near[source : source + EXTENT]
        assert np.array_equal(ends.far, expected)
        return status


@pytest.fixture(params=["windows", "region keys", "windows without pyverbs"])
def growing(request, tmp_path, monkeypatch):
    monkeypatch.setattr(pieces, "MAX_PIECE_BYTES", 5 * EXTENT)
    monkeypatch.setattr(pieces, "OVERLAP_BYTES", EXTENT)
    if request.param == "region keys":
        ports = [replace(port, settings=RdmaSettings(protection=Protection.REGION)) for port in PORTS]
        monkeypatch.setattr("tests.transfer.transports.far_end.PORTS", ports)
    if request.param == "windows without pyverbs":
        monkeypatch.setattr(connection, "choose_binding", lambda: (objects, ""))
    created = Growing(tmp_path, monkeypatch)
    with closing(created.ends):
        yield created


def test_link_writes_across_the_edges_of_pieces_that_were_added_after_it_connected(growing):
    for plane_bytes in (EXTENT + PAGE, 7 * EXTENT, STRIDE):
        growing.grow(plane_bytes)
        planes = range(0, NBYTES, STRIDE)
        window = growing.open_window(planes, plane_bytes)
        within = range(PAGE, plane_bytes - EXTENT + 1, EXTENT)
        starts = [plane + offset for plane, offset in itertools.product(planes, within)]
        assert growing.write(window, starts) is Status.OK
        growing.ends.close_window(window)
    assert growing.write(growing.open_window([0], NBYTES), [STRIDE - PAGE, 3 * STRIDE - PAGE]) is Status.OK


def test_memory_that_has_not_been_added_is_neither_read_nor_written(growing):
    assert growing.write(growing.open_window([0], NBYTES), [0]) is Status.OUTSIDE_WINDOW
    growing.grow(EXTENT)
    window = growing.open_window([0], NBYTES)
    assert growing.write(window, [PAGE], [0]) is Status.OUTSIDE_WINDOW
    assert growing.write(window, [0], [PAGE]) is Status.OUTSIDE_WINDOW
    assert growing.write(window, [STRIDE], [0]) is Status.OK


def test_replaced_pieces_stay_registered_for_an_open_grant_and_no_longer(growing):
    growing.grow(EXTENT)
    window = growing.open_window([0], EXTENT)
    assert growing.write(window, [0]) is Status.OK
    before = count_pinned_bytes()
    growing.grow(2 * EXTENT)
    assert growing.write(window, [0], [EXTENT]) is Status.OK
    with_grant = count_pinned_bytes()
    assert with_grant > before
    growing.ends.close_window(window)
    wait_until(lambda: growing.maintain() or count_pinned_bytes() <= with_grant - NUM_PLANES * EXTENT)


@pytest.mark.extended
def test_writes_go_on_while_their_pieces_are_replaced(growing):
    growing.grow(EXTENT)
    grower = threading.Thread(target=lambda: [growing.grow(size) for size in range(EXTENT, 5 * EXTENT, 2 * PAGE)])
    grower.start()
    starts = list(range(0, NBYTES, STRIDE))
    try:
        for number in itertools.count():
            window = growing.open_window(starts, EXTENT)
            growing.ends.near[:] = number % 256
            assert growing.write(window, starts) is Status.OK
            growing.ends.close_window(window)
            if not grower.is_alive():
                break
    finally:
        grower.join()
