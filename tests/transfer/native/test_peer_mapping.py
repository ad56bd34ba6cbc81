"""A process maps only what it reads of a same-host peer's memory, and never a hole. The kernel's own counts show it."""

import os
import re
from contextlib import ExitStack, closing
from pathlib import Path

import numpy as np
import pytest

from kvferry.native import core
from kvferry.native.status import EventKind, Status, Verb
from kvferry.transfer.protocol.wire import RegionInfo, RegionKind
from kvferry.transfer.regions import peer_memories
from tests.transfer.native.native_rig import Pair, Side, fill, sealed_memory, until

PAGE = 4096
CHUNK = 2 << 20
TERABYTE = 1 << 40


class Owner(Side):
    """A peer that shares a file of ``file_bytes``, in which only what the test writes is allocated."""

    def __init__(self, file_bytes):
        super().__init__(PAGE)
        self.file, self.store = sealed_memory(file_bytes)
        self.region = self.endpoint.register(self.store, is_sparse=True)

    @property
    def memories(self):
        return super().memories + peer_memories([RegionInfo(len(self.store), RegionKind.MEMFD, 0)], [self.file], 0)

    def list_peer_mappings(self):
        """Return the resident bytes of each read-only mapping of the file."""
        pattern = rf" r--s \w+ \S+ {os.fstat(self.file).st_ino} +/memfd:(?:.*\n)+?Rss: +(\d+) kB"
        return [int(size) << 10 for size in re.findall(pattern, Path("/proc/self/smaps").read_text())]

    def close(self):
        super().close()
        os.close(self.file)


@pytest.fixture
def share():
    with ExitStack() as stack:

        def create(file_bytes):
            pair = Pair("shm", Owner(file_bytes), Side(2 * CHUNK, copy_threads=1))
            pair.target.open(1)
            return stack.enter_context(closing(pair))

        yield create


def read(pair, offsets, nbytes):
    """Have the target copy ``nbytes`` from each of the owner's ``offsets``, and compare them with its file."""
    pair.target.memory[:] = 0xFF
    assert pair.move(Verb.WRITE, offsets, np.arange(len(offsets)) * nbytes, [nbytes] * len(offsets)) is Status.OK
    expected = b"".join(os.pread(pair.initiator.file, nbytes, offset) for offset in offsets)
    assert pair.target.memory[: len(expected)].tobytes() == expected


def test_handshake_and_first_read_map_no_page_of_a_full_store(share):
    pair = share(8 * CHUNK)
    fill(pair.initiator.store, 1)
    pair.connect()
    read(pair, range(0, 8 * CHUNK, CHUNK), PAGE)
    assert pair.initiator.list_peer_mappings() == [0]


def test_chunk_is_mapped_once_it_has_been_read_often_and_may_be_read_together_with_others(share):
    pair = share(8 * CHUNK + PAGE)
    fill(pair.initiator.store, 1)
    pair.connect()
    for _ in range(2):
        read(pair, range(3 * CHUNK, 3 * CHUNK + 100 * PAGE, PAGE), PAGE)
    read(pair, [0, 3 * CHUNK, 3 * CHUNK + 5, 4 * CHUNK - 5, 8 * CHUNK, 3 * CHUNK + PAGE], PAGE)
    (nbytes,) = pair.initiator.list_peer_mappings()
    assert CHUNK <= nbytes < 2 * CHUNK  # The kernel may map a few neighbouring pages too.


def test_reading_the_holes_of_a_sparse_terabyte_allocates_nothing(share):
    pair = share(TERABYTE)
    start = TERABYTE - 4 * CHUNK
    fill(pair.initiator.store[start : start + CHUNK + PAGE], 1)
    num_blocks = os.fstat(pair.initiator.file).st_blocks
    pair.connect()
    for offset in (0, start - PAGE, start, start + PAGE, start + CHUNK, TERABYTE - CHUNK):
        read(pair, [offset] * 2, CHUNK)
    assert os.fstat(pair.initiator.file).st_blocks == num_blocks


def test_chunk_that_a_growing_store_fills_later_is_mapped_then(share):
    pair = share(TERABYTE)
    pair.connect()
    read(pair, [0], CHUNK)
    assert pair.initiator.list_peer_mappings() == [0]
    fill(pair.initiator.store[:CHUNK], 1)
    read(pair, [0], CHUNK)
    assert pair.initiator.list_peer_mappings() == [CHUNK]


def test_mapped_memory_is_bounded_and_is_unmapped_with_the_link(share, request):
    default = core.set_max_mapped_bytes(20 * CHUNK)
    request.addfinalizer(lambda: core.set_max_mapped_bytes(default))
    pair = share(24 * CHUNK)
    pair.initiator.store[::PAGE] = np.arange(24 * CHUNK // PAGE) % 251
    pair.connect()
    for offset in range(0, 24 * CHUNK, CHUNK):
        read(pair, [offset], CHUNK)
    (nbytes,) = pair.initiator.list_peer_mappings()
    assert 20 * CHUNK <= nbytes < 21 * CHUNK
    pair.link.end()
    pair.target.wait(EventKind.LINK_ENDED)
    until(lambda: not pair.initiator.list_peer_mappings(), "the file is unmapped")
