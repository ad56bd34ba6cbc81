"""What peers are told of our memory, and what is made of what they tell."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path as FilePath

import numpy as np
import pytest

from kvferry.errors import InternalError, ProtocolError
from kvferry.transfer.protocol.wire import MAX_REGIONS, RegionInfo, RegionKind
from kvferry.transfer.regions import Regions, peer_memories
from kvferry.types import Path
from tests.support import linux
from tests.transfer.transports.target_rig import SharedArena


@pytest.fixture
def regions() -> Iterator[Regions]:
    made = Regions()
    yield made
    made.close()


@pytest.fixture
def arena() -> Iterator[SharedArena]:
    made = SharedArena(8192, seed=1)
    yield made
    made.close()


@pytest.fixture
def file(tmp_path: FilePath) -> Iterator[int]:
    fd = os.open(tmp_path / "arena", os.O_RDWR | os.O_CREAT)
    os.ftruncate(fd, 8192)
    yield fd
    os.close(fd)


def test_peers_get_the_size_kind_and_access_of_memfd_file_and_private_memory_regions(
    regions: Regions, arena: SharedArena, file: int
) -> None:
    private = np.zeros(100, dtype=np.uint8)
    mapped = np.memmap(f"/proc/self/fd/{file}", dtype=np.uint8, mode="r+", shape=(8192,))
    made = [regions.register(arena.bytes, arena.fd), regions.register(private), regions.register(mapped, file)]
    assert made == [0, 1, 2]
    near = regions.told(Path.SHM)
    assert [(info.size, info.kind) for info in near] == [
        (8192, RegionKind.MEMFD),
        (100, RegionKind.PROCESS),
        (8192, RegionKind.FILE),
    ]
    assert near[1].address == private.ctypes.data
    assert all(info.address == 0 for info in regions.told(Path.TCP))
    assert regions.descriptors() == [arena.fd, file]
    told = peer_memories(near, [arena.fd, file], 77)
    assert told == [
        (0, arena.fd, 0, 0, 8192),
        (2, -1, 77, private.ctypes.data, 100),
        (1, file, 0, 0, 8192),
    ]


def test_sparse_region_is_registered_without_touching_a_page(regions: Regions) -> None:
    with closing(SharedArena(1 << 28)) as store:
        region = regions.register(store.bytes, store.fd, is_sparse=True)
        regions.extend(region, [(0, 4096)])
        assert os.fstat(store.fd).st_blocks == 0


def test_deregistered_region_keeps_its_index_and_is_advertised_with_size_zero(regions: Regions, arena: SharedArena) -> None:
    regions.register(arena.bytes, arena.fd)
    other = np.zeros(10, dtype=np.uint8)
    regions.register(other)
    assert regions.deregister(0, 5.0)
    assert regions.deregister(0, 5.0)
    near = regions.told(Path.SHM)
    assert [info.size for info in near] == [0, 10]
    assert regions.descriptors() == []
    assert peer_memories(near, [], 5)[0] == (2, -1, 0, 0, 0)


def test_registering_more_than_the_maximum_number_of_regions_is_refused(regions: Regions) -> None:
    memory = np.zeros(1, dtype=np.uint8)
    for _ in range(MAX_REGIONS):
        regions.register(memory)
    with pytest.raises(InternalError, match=str(MAX_REGIONS)):
        regions.register(memory)


def test_peer_memory_regions_that_do_not_match_their_file_descriptors_are_refused(arena: SharedArena, file: int) -> None:
    def told(size: int, kind: RegionKind = RegionKind.MEMFD) -> list[RegionInfo]:
        return [RegionInfo(size, kind, 0)]

    with pytest.raises(ProtocolError, match="descriptors"):
        peer_memories(told(8192), [], 1)
    with pytest.raises(ProtocolError, match="descriptors"):
        peer_memories(told(8192, RegionKind.PROCESS), [arena.fd], 1)
    with pytest.raises(ProtocolError, match="8192 bytes"):
        peer_memories(told(8193), [arena.fd], 1)
    reading, writing = os.pipe()
    with pytest.raises(ProtocolError, match="not a regular file"):
        peer_memories(told(1), [reading], 1)
    os.close(reading)
    os.close(writing)
    # A file that can be cut is not mapped, whatever it was called; one that cannot may be.
    assert peer_memories(told(8192), [file], 1)[0][0] == RegionKind.FILE
    assert peer_memories(told(8192, RegionKind.FILE), [arena.fd], 1)[0][0] == RegionKind.MEMFD
    grows = linux.memfd_create("grows", linux.MFD_ALLOW_SEALING)
    os.ftruncate(grows, 8192)
    fcntl.fcntl(grows, linux.F_ADD_SEALS, linux.F_SEAL_GROW)
    assert peer_memories(told(8192), [grows], 1)[0][0] == RegionKind.FILE
    os.close(grows)
