"""Queue pairs between two ends on one device: what they move, what they refuse, and what is left of them."""

from __future__ import annotations

import contextlib
import fcntl
import mmap
import os
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from kvferry.errors import ConfigError, KvferryError
from kvferry.transfer.verbs import connection
from kvferry.transfer.verbs.connection import Adapter, Queue
from kvferry.transfer.verbs.device import Gid, Port
from kvferry.transfer.verbs.faults import WorkStatus
from kvferry.transfer.verbs.gid import choose_gid
from kvferry.transfer.verbs.trial import refusal_of_dma_bufs, write_and_read
from tests.rdma.hosts import resources
from tests.rdma.posting import Window, move
from tests.support import linux

PAGE = mmap.PAGESIZE
UDMABUF = Path("/dev/udmabuf")
UDMABUF_CREATE = 0x40187542


@pytest.fixture
def adapter(port: Port) -> Iterator[Adapter]:
    made = Adapter(port)
    yield made
    made.close()


@pytest.fixture
def gid(port: Port) -> Gid:
    """From which the port reaches itself."""
    address = next(gid.address for gid in port.gids if not gid.address.is_link_local)
    return choose_gid(port, address)


@pytest.fixture
def pair(adapter: Adapter, gid: Gid) -> Iterator[tuple[Queue, Queue]]:
    with contextlib.closing(Queue(adapter, 16, 16)) as one, contextlib.closing(Queue(adapter, 16, 16)) as other:
        one.connect(other.address(gid), gid)
        other.connect(one.address(gid), gid)
        yield one, other


def test_rdma_write_and_read_succeed_in_loopback_on_one_port(adapter: Adapter, gid: Gid) -> None:
    write_and_read(adapter, gid)


def test_only_a_bound_memory_window_can_be_written_and_only_until_it_is_revoked(
    adapter: Adapter, pair: tuple[Queue, Queue]
) -> None:
    writer, owner = pair
    pages = np.arange(4 * PAGE, dtype=np.uint32).view(np.uint8).reshape(-1, PAGE)
    before = pages.copy()
    memory = adapter.register(pages.ctypes.data, pages.nbytes, readable=True)
    window = Window(owner, memory, pages[2].ctypes.data, PAGE)
    assert move(writer, "RDMA_WRITE", pages[0].ctypes.data, PAGE, memory, pages[2].ctypes.data, window.key) is WorkStatus.SUCCESS
    assert (pages[2] == before[0]).all()
    window.revoke()
    end = move(writer, "RDMA_WRITE", pages[1].ctypes.data, PAGE, memory, pages[2].ctypes.data, window.key)
    assert end is WorkStatus.REM_ACCESS_ERR
    assert (pages[2] == before[0]).all()
    assert (pages[[0, 1, 3]] == before[[0, 1, 3]]).all()


def test_write_outside_a_memory_window_fails_with_a_remote_access_error(
    port: Port, adapter: Adapter, pair: tuple[Queue, Queue], request: pytest.FixtureRequest
) -> None:
    if port.driver == "rxe":
        request.applymarker(pytest.mark.xfail(reason="soft RoCE lets a window's key reach all of its memory", strict=True))
    writer, owner = pair
    pages = np.zeros((3, PAGE), np.uint8)
    memory = adapter.register(pages.ctypes.data, pages.nbytes, readable=False)
    window = Window(owner, memory, pages[1].ctypes.data, PAGE)
    end = move(writer, "RDMA_WRITE", pages[0].ctypes.data, PAGE, memory, pages[2].ctypes.data, window.key)
    assert end is WorkStatus.REM_ACCESS_ERR


@pytest.mark.parametrize(
    ("verb", "readable", "end"),
    [
        ("RDMA_WRITE", True, WorkStatus.REM_ACCESS_ERR),
        ("RDMA_READ", True, WorkStatus.SUCCESS),
        ("RDMA_READ", False, WorkStatus.REM_ACCESS_ERR),
    ],
)
def test_rkey_of_a_whole_memory_region_never_allows_remote_writes(
    verb: str, readable: bool, end: WorkStatus, adapter: Adapter, pair: tuple[Queue, Queue]
) -> None:
    pages = np.zeros((2, PAGE), np.uint8)
    pages[1] = 7
    with contextlib.closing(adapter.register(pages.ctypes.data, pages.nbytes, readable=readable)) as memory:
        assert move(pair[0], verb, pages[0].ctypes.data, PAGE, memory, pages[1].ctypes.data, memory.rkey) is end
    assert pages[0].sum() == (7 * PAGE if end is WorkStatus.SUCCESS else 0)
    assert (pages[1] == 7).all()


def test_a_thousand_connections_leak_nothing(port: Port, gid: Gid) -> None:
    adapter = Adapter(port)
    opened = resources()
    for _ in range(500):  # pairs of them
        one = Queue(adapter, 16, 16)
        other = Queue(adapter, 16, 16)
        one.connect(other.address(gid), gid)
        other.connect(one.address(gid), gid)
        one.close()
        other.close()
    assert resources() == opened
    adapter.close()


def test_closing_an_rdma_adapter_frees_its_remaining_queue_pairs_regions_and_memory_windows(port: Port, gid: Gid) -> None:
    before = resources()
    adapter = Adapter(port)
    queue = Queue(adapter, 16, 16)
    queue.connect(queue.address(gid), gid)
    page = np.zeros(PAGE, np.uint8)
    memory = adapter.register(page.ctypes.data, PAGE, readable=True)
    Window(queue, memory, page.ctypes.data, PAGE)
    assert resources() != before
    adapter.close()
    assert resources() == before
    for closed_again in (queue, memory, adapter):
        closed_again.close()


def test_inline_size_is_reduced_to_what_the_device_allows(adapter: Adapter, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "INLINE_BYTES", 1 << 20)
    with contextlib.closing(Queue(adapter, 16, 16)) as queue:
        assert queue.capacity.inline < 1 << 20


def test_a_queue_depth_that_the_device_refuses_is_reduced(adapter: Adapter, gid: Gid, monkeypatch: pytest.MonkeyPatch) -> None:
    create = adapter.verbs.QP

    def create_up_to_3000(pd: Any, init: Any, start: Any) -> Any:
        if init.cap.max_send_wr > 3000:
            init.cap = adapter.verbs.QPCap(max_send_wr=adapter.limits.wr + 1)
        return create(pd, init, start)

    monkeypatch.setattr(adapter.verbs, "QP", create_up_to_3000)
    before = resources()
    write_and_read(adapter, gid)
    assert (adapter.max_sends, resources()) == (3000, before)


def test_registering_unmapped_memory_fails_and_leaks_nothing(adapter: Adapter) -> None:
    before = resources()
    with pytest.raises(KvferryError, match="not mapped"):
        adapter.register(PAGE, PAGE, readable=False)
    assert resources() == before


@pytest.fixture
def dma_buf() -> Iterator[int]:
    """Two pages of the kernel's memory."""
    if not UDMABUF.exists():
        pytest.skip("needs /dev/udmabuf")
    memory = linux.memfd_create("test", linux.MFD_CLOEXEC | linux.MFD_ALLOW_SEALING)
    os.ftruncate(memory, 2 * PAGE)
    fcntl.fcntl(memory, linux.F_ADD_SEALS, linux.F_SEAL_SHRINK)
    with UDMABUF.open("rb") as maker:
        made = fcntl.ioctl(maker, UDMABUF_CREATE, bytearray(struct.pack("<IIQQ", memory, 0, 0, 2 * PAGE)))
    yield made
    os.close(made)
    os.close(memory)


def test_dma_buf_probe_predicts_whether_registration_succeeds(port: Port, adapter: Adapter, dma_buf: int) -> None:
    before = resources()
    refusal = refusal_of_dma_bufs(adapter)
    if refusal is None:
        adapter.register_dma_buf(dma_buf, PAGE, PAGE).close()
    else:
        assert isinstance(refusal, ConfigError)
        with pytest.raises(ConfigError, match="does not support"):
            adapter.register_dma_buf(dma_buf, PAGE, PAGE)
    assert (refusal is not None) is (port.driver == "rxe")
    assert resources() == before
