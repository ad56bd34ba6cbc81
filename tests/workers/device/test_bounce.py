"""Copies of host memory that is not pinned, on the emulated device, which counts the bytes of each kind of memory."""

import threading
from contextlib import closing

import numpy as np
import pytest

from kvferry.errors import InternalError
from kvferry.workers.device import bounce
from kvferry.workers.device.copier import Copier
from kvferry.workers.device.pages import PageArray, PageCopy
from tests.fakes.device import EmulatedDevice

NUM_BLOCKS = 12
CHUNK_BYTES = 256


def view_pool(memory, widths, is_block_major):
    starts = np.cumsum([0, *widths[:-1]]).tolist()
    if is_block_major:
        arrays = [PageArray(start, sum(widths), width) for start, width in zip(starts, widths, strict=True)]
    else:
        arrays = [PageArray(start * NUM_BLOCKS, width, width) for start, width in zip(starts, widths, strict=True)]
    return [array.view(memory, NUM_BLOCKS) for array in arrays]


def test_any_copy_of_partly_pinned_memory_moves_the_right_bytes_and_none_through_pageable_memory(run_seed, monkeypatch):
    random = np.random.default_rng(run_seed)
    kinds = set()
    for _ in range(80):
        monkeypatch.setattr(bounce, "BUFFER_BYTES", int(random.choice([24, 100, 400, 4000])))
        widths = random.integers(1, 60, random.integers(1, 5)).tolist()
        cache, host = memory = random.integers(0, 256, (2, NUM_BLOCKS * sum(widths)), np.uint8)
        expected = memory.copy()
        orders = random.integers(2, size=2)
        num_blocks = random.integers(1, NUM_BLOCKS + 1)
        blocks = random.permutation(NUM_BLOCKS)[:num_blocks]
        slots = random.permutation(NUM_BLOCKS)[:num_blocks]
        to_host = bool(random.integers(2))
        for pages, rows in zip(view_pool(expected[0], widths, orders[0]), view_pool(expected[1], widths, orders[1]), strict=True):
            if to_host:
                rows[slots] = pages[blocks]
            else:
                pages[blocks] = rows[slots]

        device = EmulatedDevice([cache], 0, 0)
        device.pin_chunk_bytes = CHUNK_BYTES

        def pin_some(chunk, device=device):
            if random.random() < 0.2:
                raise RuntimeError("refused")
            EmulatedDevice.pin(device, chunk)

        device.pin = pin_some
        with closing(Copier(device)) as copier:
            copier.pin(host[random.choice([0, 0, 7]) : len(host) - random.choice([0, 0, 7])])
            copy = PageCopy(view_pool(cache, widths, orders[0]), blocks, view_pool(host, widths, orders[1]), slots)
            (copier.download if to_host else copier.upload)(copy, device.record_event()).result()
            num_direct = sum(is_pinned(device, [pages[slot] for pages in copy.host]) for slot in slots)
        assert np.array_equal(memory, expected)
        assert device.num_bytes["pageable"] == 0
        assert device.num_bytes["pinned"] == num_direct * sum(widths)
        assert device.num_bytes["bounced"] == (num_blocks - num_direct) * sum(widths)
        kinds.add(frozenset(+device.num_bytes))
    assert len(kinds) == 3, "some copies must be direct, some bounced, and some both"


def is_pinned(device, pages):
    pinned = {address for start, chunk in device.pinned.items() for address in range(start, start + chunk.nbytes)}
    return all(pinned.issuperset(range(page.ctypes.data, page.ctypes.data + page.nbytes)) for page in pages)


@pytest.mark.parametrize("to_host", [True, False])
def test_host_copies_overlap_the_dma_of_the_other_buffer(to_host):
    in_dma = set()
    overlaps = []

    class Dma:
        def __init__(self, buffer):
            assert not in_dma
            self._buffer = buffer
            in_dma.add(buffer)

        def synchronize(self):
            in_dma.remove(self._buffer)

    def copy_host(buffer):
        assert buffer not in in_dma
        overlaps.append(bool(in_dma))

    bounce.copy_pieces([bounce.Piece(Dma, copy_host)] * 5, ["first", "second"], to_host=to_host)
    assert overlaps == ([True] * 4 + [False] if to_host else [False] + [True] * 4)
    assert not in_dma


def test_failed_copy_ends_only_after_its_running_dma(monkeypatch):
    monkeypatch.setattr(bounce, "BUFFER_BYTES", 16)
    cache, host = np.zeros((2, 4, 16), np.uint8)
    device = EmulatedDevice((), 0, 0)
    has_failed = threading.Event()

    def fail_second(*_):
        if device.uploads.num_queued:
            has_failed.set()
            raise RuntimeError("out of threads")

    monkeypatch.setattr(bounce.PageBouncer, "_copy_host", fail_second)
    with closing(Copier(device)) as copier:
        with device.uploads.paused():
            future = copier.upload(PageCopy([cache], range(4), [host], range(4)), device.record_event())
            assert has_failed.wait(60)
            with pytest.raises(TimeoutError):
                future.result(0.02)
        with pytest.raises(InternalError, match="out of threads"):
            future.result()


def test_copies_fall_back_to_pageable_memory_only_while_no_buffer_can_be_allocated(monkeypatch, caplog):
    cache = np.zeros((4, 16), np.uint8)
    copy = PageCopy([cache], [1], [np.ones((4, 16), np.uint8)], [2])
    device = EmulatedDevice((), 0, 0)

    def refuse(_):
        raise RuntimeError("no pinned memory is left")

    with closing(Copier(device)) as copier:
        with monkeypatch.context() as patch:
            patch.setattr(device, "allocate_pinned", refuse)
            copier.upload(copy, device.record_event()).result()
        assert cache[1].all()
        copier.upload(copy, device.record_event()).result()
    assert +device.num_bytes == {"pageable": 16, "bounced": 16}
    assert "no pinned memory is left" in caplog.text
