"""Other threads run while the kernel registers or releases memory, and no registration outlives its owner."""

import contextlib
import ctypes
import errno
import gc
import mmap
import sys
import threading

import numpy as np
import pytest

from kvferry.errors import KvferryError
from kvferry.transfer.verbs import registration
from kvferry.transfer.verbs.connection import Adapter
from tests.rdma.hosts import resources
from tests.rdma.pinned import count_pinned_bytes

NBYTES = 256 << 20
MAX_ATTEMPTS = 10


@pytest.fixture
def adapter(port):
    with contextlib.closing(Adapter(port)) as opened:
        yield opened


@pytest.fixture(scope="module")
def memory():
    return np.frombuffer(mmap.mmap(-1, NBYTES), np.uint8)


def lets_others_run(call):
    """Return whether another thread ran Python code during ``call``. Only ``call`` itself can give up the GIL.

    False may also mean that the kernel did not schedule that thread in time.
    """
    state = {"in_call": False, "ran": False}
    has_begun = threading.Event()

    def watch():
        has_begun.wait()
        state["ran"] = state["in_call"]

    interval = sys.getswitchinterval()
    watcher = threading.Thread(target=watch)
    gc.disable()  # The finalizers of earlier tests' sockets and regions release the GIL.
    sys.setswitchinterval(1000)
    watcher.start()
    try:
        state["in_call"] = True
        has_begun.set()  # From now on the watcher waits for the GIL.
        call()
    finally:
        state["in_call"] = False
        watcher.join()
        sys.setswitchinterval(interval)
        gc.enable()
    return state["ran"]


def test_gil_detection_helper_notices_a_call_that_holds_the_gil():
    sleep_with_gil = ctypes.PyDLL(None).usleep
    assert not lets_others_run(lambda: sleep_with_gil(50_000))


@pytest.mark.parametrize("closed", ["region", "adapter"])
def test_other_threads_run_during_a_registration(port, memory, closed):
    def register_and_close():
        with contextlib.closing(Adapter(port)) as adapter:
            regions = []
            before = count_pinned_bytes()
            in_registration = lets_others_run(
                lambda: regions.append(adapter.register(memory.ctypes.data, NBYTES, readable=False))
            )
            assert regions[0].length == count_pinned_bytes() - before == NBYTES
            in_close = lets_others_run((regions[0] if closed == "region" else adapter).close)
            assert count_pinned_bytes() == before
        return in_registration, in_close

    gc.collect()  # Earlier tests' regions must not be unpinned between two counts.
    assert any(all(register_and_close()) for _ in range(MAX_ATTEMPTS))


def test_dropped_or_refused_memory_registration_leaks_no_rdma_resources(adapter):
    memory = np.frombuffer(mmap.mmap(-1, mmap.PAGESIZE), np.uint8)
    before = resources()
    adapter.register(memory.ctypes.data, len(memory), readable=False)
    with pytest.raises(KvferryError) as raised:
        adapter.register(memory.ctypes.data, 1 << 46, readable=False)
    assert raised.value.__cause__.error_code in (errno.EFAULT, errno.ENOMEM, errno.EINVAL)
    assert resources() == before


def test_dma_buf_is_registered_at_its_offset_and_deregistered_on_close(adapter, monkeypatch):
    """Soft-RoCE has no dma-bufs, so host memory is registered at the requested IOVA in their place."""
    library = registration.load_library()
    memory = np.zeros(mmap.PAGESIZE, np.uint8)
    calls = []

    def register(pd, offset, nbytes, iova, fd, access):
        calls.append((offset, nbytes, iova, fd))
        return library.ibv_reg_mr_iova2(pd, memory.ctypes.data, nbytes, iova, access)

    monkeypatch.setattr(library, "ibv_reg_dmabuf_mr", register)
    before = resources()
    offset = (5 << 32) + memory.ctypes.data % mmap.PAGESIZE
    with contextlib.closing(adapter.register_dma_buf(7, offset, len(memory), writable=True)) as region:
        assert (calls, region.length) == ([(offset, len(memory), offset, 7)], len(memory))
    assert resources() == before
