"""Pinning of a store that grows, exceeds the budget, or is replaced. The arenas are real, and the device is emulated."""

import mmap
import os
import threading
from contextlib import closing
from types import SimpleNamespace

import numpy as np
import pytest

from kvferry.kvstore.arena import create_sparse_arena
from kvferry.workers.device import pinning
from kvferry.workers.device.copier import Copier
from kvferry.workers.device.pages import PageCopy
from kvferry.workers.device.pinning import StoreMemory
from tests.fakes.device import EmulatedDevice
from tests.workers.conftest import wait_until

PAGE = mmap.PAGESIZE
NUM_LAYERS = 3
NUM_BLOCKS = 16


class Store:
    """A sparse, layer-major pool, in which each layer of a block is one memory page."""

    def __init__(self, arena):
        self.arena = arena
        self.memory = arena.array
        self.pages = list(self.memory.reshape(NUM_LAYERS, NUM_BLOCKS, PAGE))
        self.description = StoreMemory(self.pages, self._is_backed)
        self.num_refusals = 0

    def grow(self, first, end):
        starts = range(0, self.arena.size, NUM_BLOCKS * PAGE)
        self.arena.reserve([range(start + first * PAGE, start + end * PAGE) for start in starts], (), lambda: False)

    def list_pinned_blocks(self, device):
        return [block for block in range(NUM_BLOCKS) if all(layer[block].ctypes.data in device.pinned for layer in self.pages)]

    def _is_backed(self, part):
        start = part.ctypes.data - self.memory.ctypes.data
        is_backed = self.arena.is_backed(start, start + part.nbytes)
        self.num_refusals += not is_backed
        return is_backed


@pytest.fixture
def store(monkeypatch):
    monkeypatch.setattr(pinning, "_POLL_SECONDS", 0.001)
    with closing(create_sparse_arena(NUM_LAYERS * NUM_BLOCKS * PAGE, None)) as arena:
        arena._map.madvise(mmap.MADV_NOHUGEPAGE)
        yield Store(arena)


@pytest.fixture
def device():
    device = EmulatedDevice((), 0, 0)
    device.pin_chunk_bytes = PAGE
    return device


def set_budget(device, num_blocks):
    device.page_tables = SimpleNamespace(max_pinned_bytes=num_blocks * NUM_LAYERS * PAGE, explain=str)


def test_pinning_follows_a_growing_store_and_allocates_none_of_its_memory(store, device):
    with closing(Copier(device)) as copier:
        pinned = copier.start_pinning(store.memory, store.description)
        for first, end in (0, 2), (2, 7):
            store.grow(first, end)
            wait_until(lambda end=end: len(device.pinned) == NUM_LAYERS * end)
            store.num_refusals = 0
            wait_until(lambda: store.num_refusals)
            assert store.list_pinned_blocks(device) == list(range(end))
            assert os.fstat(store.arena.fd).st_blocks * 512 == NUM_LAYERS * end * PAGE
        copier.start_unpinning(store.memory)  # The store has stopped early, which must not keep the thread waiting.
        assert not pinned.wait()
    assert not device.pinned


def test_budget_covers_all_layers_of_the_blocks_that_are_used_first(store, device):
    store.grow(0, NUM_BLOCKS)
    set_budget(device, 5)
    cache = list(np.ones((NUM_LAYERS, NUM_BLOCKS, PAGE), np.uint8))
    with closing(Copier(device)) as copier:
        assert not copier.start_pinning(store.memory, store.description).wait()
        assert store.list_pinned_blocks(device) == list(range(5))
        copier.download(PageCopy(cache, range(8), store.pages, range(8)), device.record_event()).result()
    assert +device.num_bytes == {"pinned": 5 * NUM_LAYERS * PAGE, "bounced": 3 * NUM_LAYERS * PAGE}


def test_neither_a_new_pool_nor_closing_waits_until_the_old_store_is_unpinned(store, device):
    store.grow(0, NUM_BLOCKS)
    set_budget(device, NUM_BLOCKS)
    staging = np.frombuffer(mmap.mmap(-1, 2 * PAGE), np.uint8)
    may_go_on = threading.Event()
    copier = Copier(device)
    old = copier.start_pinning(store.memory, store.description)
    assert old.wait()
    call = old._call
    permits = iter(range(2))

    def unpin_two_chunks(*arguments):
        if next(permits, None) is None:
            may_go_on.wait(60)
        call(*arguments)

    def pin_within_budget(chunk):
        assert len(device.pinned) < NUM_LAYERS * NUM_BLOCKS
        EmulatedDevice.pin(device, chunk)

    old._call = unpin_two_chunks
    device.pin = pin_within_budget
    copier.start_unpinning(store.memory)
    assert copier.pin(staging)
    copier.close()
    assert len(device.pinned) == NUM_LAYERS * NUM_BLOCKS - 2
    may_go_on.set()
    old.wait()
    assert not device.pinned
