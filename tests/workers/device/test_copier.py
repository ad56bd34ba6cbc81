"""The copier's ordering, on the emulated device."""

import asyncio
import threading
from concurrent.futures import wait
from contextlib import closing

import numpy as np
import pytest

from kvferry.errors import InternalError
from kvferry.workers.device.base import HostDevice
from kvferry.workers.device.copier import Copier, finish_copy
from kvferry.workers.device.pages import PageCopy
from tests.fakes.device import POISON, EmulatedDevice


@pytest.fixture
def cache():
    return np.zeros((8, 16), np.uint8)


@pytest.fixture
def host():
    return np.full((4, 16), 9, np.uint8)


@pytest.fixture
def device(cache):
    return EmulatedDevice([cache], 0, 0)


@pytest.fixture
def copier(device):
    with closing(Copier(device)) as copier:
        yield copier


@pytest.mark.parametrize("to_host", [True, False])
def test_emulated_gpu_corrupts_a_copy_that_does_not_wait_for_the_kernel_writing_the_same_block(device, cache, host, to_host):
    with device.compute.paused():
        cache[5] = 1
        event = device.record_event()
        device.start_copy(PageCopy([cache], [5], [host], [2]), to_host=to_host).synchronize()
    event.synchronize()
    assert ((host[2] if to_host else cache[5]) == POISON).all()


@pytest.mark.parametrize(
    ("method", "stream", "value"),
    [("download", "compute", 1), ("download", "downloads", 1), ("upload", "compute", 9), ("upload", "uploads", 9)],
)
def test_copy_waits_for_earlier_kernels_and_for_its_own_event(copier, device, cache, host, method, stream, value):
    with getattr(device, stream).paused():
        cache[5] = 1
        future = getattr(copier, method)(PageCopy([cache], [5], [host], [2]), device.record_event())
        assert not wait([future], 0.05).done
    future.result()
    assert {*cache[5], *host[2]} == {value}


def test_ready_copy_overtakes_one_that_waits_for_a_kernel(copier, device, cache, host):
    earlier = device.record_event()
    earlier.synchronize()
    with device.compute.paused():
        waiting = copier.download(PageCopy([cache], [0], [host], [0]), device.record_event())
        copier.download(PageCopy([cache], [1], [host], [1]), earlier).result(30)
        assert waiting.cancel()
    copier.close()
    assert host[:, 0].tolist() == [9, 0, 9, 9]


async def test_cancelled_task_ends_only_after_its_running_copy(copier, device, cache, host):
    with device.uploads.paused():
        task = asyncio.create_task(finish_copy(copier.upload(PageCopy([cache], [0], [host], [0]), device.record_event())))
        await asyncio.sleep(0)
        while not device.uploads.num_queued:  # noqa: ASYNC110
            await asyncio.sleep(0.001)
        for _ in range(2):
            task.cancel()
            assert (await asyncio.wait([task], timeout=0.02))[1]
    with pytest.raises(asyncio.CancelledError):
        await task


@pytest.mark.parametrize(("blocks", "slots"), [([8], [0]), ([-1], [0]), ([0], [4]), ([0, 1], [0])])
def test_invalid_copy_never_reaches_the_device(copier, device, cache, host, blocks, slots):
    with pytest.raises(InternalError, match=r"out of range|one slot per block"):
        copier.upload(PageCopy([cache], blocks, [host], slots), device.record_event()).result()
    assert not device.uploads.num_queued


def test_small_upload_to_host_memory_ends_on_the_callers_thread(cache, host):
    with closing(Copier(HostDevice())) as copier:
        assert copier.pin(host)
        assert copier.queue_upload(PageCopy([cache], [5], [host], [2]), copier.device.record_event()) is None
        assert cache[:, 0].tolist() == [0, 0, 0, 0, 0, 9, 0, 0]


def test_queued_upload_does_not_block_its_caller_but_holds_up_later_uploads_and_unpinning(copier, device, cache, host):
    assert copier.pin(host)
    after = device.record_event()
    after.synchronize()
    with device.uploads.paused():
        first = copier.queue_upload(PageCopy([cache], [0], [host], [0]), after)
        assert device.uploads.num_queued == 1
        assert not first.cancel()
        second = copier.queue_upload(PageCopy([cache], [1], [host], [1]), after)
        copier.start_unpinning(host)
        assert not wait([first, second], 0.05).done
        assert device.uploads.num_queued == 1
        assert device.pinned
    assert [first.result(30), second.result(30)] == [None, None]
    assert cache[:3, 0].tolist() == [9, 9, 0]


@pytest.mark.parametrize("obstacle", ["kernel", "size", "unpinned", "failure"])
def test_upload_that_could_keep_its_caller_is_left_to_the_background(copier, device, cache, host, obstacle, monkeypatch):
    assert obstacle == "unpinned" or copier.pin(host)
    monkeypatch.setattr("kvferry.workers.device.copier._MAX_QUEUED_BYTES", 15 if obstacle == "size" else 16)
    device.failure = "illegal memory access" if obstacle == "failure" else None
    threads = []
    start_copy = device.start_copy
    device.start_copy = lambda *args, **options: threads.append(threading.current_thread()) or start_copy(*args, **options)
    after = device.record_event()
    after.synchronize()
    with device.compute.paused():
        after = device.record_event() if obstacle == "kernel" else after
        future = copier.queue_upload(PageCopy([cache], [5], [host], [2]), after)
    if obstacle == "failure":
        assert "illegal memory access" in str(future.exception(30))
    else:
        future.result(30)
        assert threading.current_thread() not in threads
        assert cache[5, 0] == 9


def test_close_unpins_memory(copier, device, host):
    assert copier.pin(host)
    assert device.pinned
    copier.close()
    assert not device.pinned


def test_failed_kernel_fails_the_copies_behind_it(copier, device, cache, host):
    def crash():
        raise RuntimeError("illegal memory access")

    with pytest.raises(InternalError, match="illegal memory access"):
        copier.download(PageCopy([cache], [0], [host], [0]), device.compute.enqueue(crash)).result()


def test_pinning_and_unpinning_never_block_the_caller(copier, device, host, monkeypatch):
    may_go_on = threading.Event()
    calls = []
    for name in ("pin", "unpin"):
        monkeypatch.setattr(device, name, lambda _, name=name: (may_go_on.wait(60), calls.append(name)))
    copier.start_pinning(host)
    copier.start_unpinning(host)
    pinning = copier.start_pinning(host)
    assert not calls
    may_go_on.set()
    assert pinning.wait()
    assert calls in (["pin"], ["pin", "unpin", "pin"])  # The first may have been stopped before it began.
    copier.close()
