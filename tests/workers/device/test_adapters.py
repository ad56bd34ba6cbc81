"""The parts of the device adapters and of ``doctor --gpu`` that run without an accelerator."""

import enum
import mmap
import sys
import weakref
from collections import Counter
from itertools import product
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest
import torch

from kvferry.cli.checks import gpu
from kvferry.cli.checks.row import CheckState
from kvferry.layout import FUSED, NHD, DType, Layout
from kvferry.workers.device import accelerator
from kvferry.workers.device.accelerator import export_cuda_memory
from kvferry.workers.device.adapters import open_device
from kvferry.workers.device.base import HostDevice
from kvferry.workers.device.pages import PageArray, PageCopy, choose_pool_layout, view_pages, view_slots
from tests.fakes.device import EmulatedDevice, swap_blocks_batch

CPU = torch.device("cpu")
BLOCKS = [7, 2, 3, 4, 0, 1]
SLOTS = [0, 1, 2, 3, 5, 4]


def open_cuda_device(monkeypatch, batch):
    """Return the CUDA adapter on CPU tensors. ``batch`` stands for vLLM's operator."""
    if batch:
        monkeypatch.setattr(torch.ops._C_cache_ops, "swap_blocks_batch", None, raising=False)
        monkeypatch.setitem(sys.modules, "vllm._custom_ops", SimpleNamespace(swap_blocks_batch=batch))
    return accelerator.CudaDevice(CPU)


@pytest.fixture(params=["host", "portable", "gather", "gather and batch", "batch", "batch after running out of memory"])
def run_copy(request, monkeypatch):
    monkeypatch.setattr(accelerator, "_MAX_BUFFER_BYTES", 48)
    monkeypatch.setattr(accelerator, "_MAX_GATHER_BYTES", 256)
    monkeypatch.setattr(accelerator.CudaDevice, "pin_chunk_bytes", 32)
    if request.param != "batch":
        monkeypatch.setattr(accelerator, "_MAX_SMALL_DESCRIPTORS", 0)
    if "memory" in request.param:
        monkeypatch.setattr(torch.Tensor, "new_empty", Mock(side_effect=torch.OutOfMemoryError))
    others = {"host": HostDevice().start_copy, "portable": accelerator.TorchDevice(CPU).enqueue}
    return others.get(request.param) or open_cuda_device(monkeypatch, "batch" in request.param and swap_blocks_batch).enqueue


# The offset, stride and size of three arrays' pages.
ARRAYS = {
    "layer-major": [(8, 16, 16), (400, 4, 4), (200, 16, 16)],
    "block-major": [(0, 36, 16), (16, 36, 4), (20, 36, 16)],
    "padded and unaligned": [(1, 43, 16), (17, 43, 4), (24, 43, 16)],
}


@pytest.mark.parametrize("to_host", [True, False])
@pytest.mark.parametrize(("on_device", "on_host"), list(product(ARRAYS, repeat=2)))
def test_copy_changes_exactly_the_requested_pages(run_copy, on_device, on_host, to_host):
    device, host = memory = np.random.default_rng(0).integers(0, 256, (2, 512), np.uint8)
    expected = memory.copy()
    for (offset, stride, size), (host_offset, host_stride, _) in zip(ARRAYS[on_device], ARRAYS[on_host], strict=True):
        for block, slot in zip(BLOCKS, SLOTS, strict=True):
            pages = expected[0, offset + block * stride :][:size], expected[1, host_offset + slot * host_stride :][:size]
            pages[to_host][:] = pages[not to_host]
    sides = (torch.from_numpy(device), on_device), (host, on_host)
    views = [[PageArray(*array).view(side, 8) for array in ARRAYS[name]] for side, name in sides]
    copy = PageCopy(views[0], BLOCKS, views[1], SLOTS)
    copy.validate()
    run_copy(copy, to_host=to_host)
    assert np.array_equal(memory, expected)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cache", "max_descriptors", "max_kernels"), [("block-major", 208, 0), ("layer-major", 9, 5), ("separate K and V", 9, 5)]
)
def test_copy_of_scattered_blocks_needs_few_copy_descriptors(monkeypatch, cache, max_descriptors, max_kernels):
    """128 MiB of Llama-70B at TP8 are 16,320 pages of 8 KiB, or twice as many on SGLang. Pinned chunks split four extents."""
    is_split = cache == "separate K and V"
    num_blocks = 256
    calls = Counter()
    layout = Layout(80, 2, 1, 128, DType.BFLOAT16, 16, num_blocks, NHD if is_split else FUSED)
    pool = choose_pool_layout(layout, (128 << 20) // layout.block_bytes)
    memory = np.random.default_rng(0).integers(1 << 63, size=pool.pool_bytes // 8).view(np.uint8)
    if is_split:
        pages = [torch.zeros(num_blocks, layout.page_bytes, dtype=torch.uint8) for _ in range(160)]
    else:
        layout = choose_pool_layout(layout, num_blocks) if cache == "block-major" else layout
        pages = view_pages(torch.zeros(layout.pool_bytes, dtype=torch.uint8), layout)

    def count(name, function, weigh=lambda *_: 1):
        return lambda *arguments, **options: (calls.update({name: weigh(*arguments)}), function(*arguments, **options))

    monkeypatch.setattr(torch.Tensor, "copy_", count("descriptors", torch.Tensor.copy_))
    monkeypatch.setattr(torch.Tensor, "index_copy_", count("kernels", torch.Tensor.index_copy_))
    monkeypatch.setattr(torch, "index_select", count("kernels", torch.index_select))
    device = open_cuda_device(monkeypatch, not is_split and count("descriptors", swap_blocks_batch, lambda *each: len(each[0])))
    blocks = np.random.default_rng(0).permutation(num_blocks)[: pool.blocks]
    host = view_slots(memory, pool, split_tensors=is_split)
    for to_host in (False, True):
        calls.clear()
        memory *= not to_host
        device.enqueue(PageCopy(pages, blocks, host, range(pool.blocks)), to_host=to_host)
        assert 0 < calls["descriptors"] <= max_descriptors
        assert calls["kernels"] <= max_kernels
        assert all(
            theirs.any() and np.array_equal(ours.numpy()[blocks], theirs) for ours, theirs in zip(pages, host, strict=True)
        )


def test_page_copy_caches_array_geometry_without_keeping_the_arrays_alive():
    device = [torch.zeros(4, 8, dtype=torch.uint8)]
    host = [np.zeros((4, 8), np.uint8)]
    geometry = PageCopy(device, [0], host, [0]).measure()
    assert PageCopy(device[:], [1], host[:], [2]).measure() is geometry
    references = [weakref.ref(device.pop()), weakref.ref(host.pop())]
    assert [each() for each in references] == [None, None]
    for num_slots in range(1, 50):  # New arrays reuse the IDs of old ones.
        assert (
            PageCopy([np.zeros((4, 8), np.uint8)], [], [np.zeros((num_slots, 8), np.uint8)], []).measure().num_slots == num_slots
        )


def test_dma_buf_export_covers_whole_pages(monkeypatch):
    result = enum.IntEnum("CUresult", {"CUDA_SUCCESS": 0, "CUDA_ERROR_NOT_SUPPORTED": 801})
    page = mmap.PAGESIZE
    driver = SimpleNamespace(
        CUresult=result,
        CUmemRangeHandleType=SimpleNamespace(CU_MEM_RANGE_HANDLE_TYPE_DMA_BUF_FD=1),
        cuMemGetHandleForAddressRange=lambda *call: (result(0), 42) if call == (page, 3 * page, 1, 0) else (result(801), None),
    )
    monkeypatch.setitem(sys.modules, "cuda.bindings.driver", driver)
    assert export_cuda_memory(page + 512, 2 * page) == (42, 512)
    with pytest.raises(RuntimeError, match="NOT_SUPPORTED"):
        export_cuda_memory(page, page)


class UnorderedDevice(EmulatedDevice):
    record_event = HostDevice.record_event


class LossyDevice(EmulatedDevice):
    def start_copy(self, copy, *, to_host):
        return super().start_copy(PageCopy(copy.device[1:], copy.blocks, copy.host[1:], copy.slots), to_host=to_host)


@pytest.mark.parametrize(
    ("kind", "failed"), [(EmulatedDevice, []), (UnorderedDevice, ["ordering"]), (LossyDevice, ["bytes", "ordering"])]
)
def test_doctor_finds_device_faults(kind, failed):
    cache = torch.zeros((2, 8, 1024), dtype=torch.uint8)
    rows = list(gpu.examine_device(kind([cache], 0, 0), cache))
    assert [row.what for row in rows] == ["pinning", "bytes", "ordering", "GPUDirect"]
    assert [row.what for row in rows if row.prevents_serving] == failed


@pytest.mark.parametrize("is_lossy", [False, True])
def test_doctor_checks_and_times_each_copy_method_at_real_page_sizes(monkeypatch, is_lossy):
    device = open_cuda_device(monkeypatch, swap_blocks_batch)
    emulated = EmulatedDevice((), 0, 0)
    for name in ("bind_thread", "record_event", "pin", "unpin", "export_dma_buf"):
        setattr(device, name, getattr(emulated, name))
    device.start_copy = lambda copy, to_host: emulated.compute.enqueue(lambda: device.enqueue(copy, to_host=to_host))
    if is_lossy:
        monkeypatch.setattr(torch.Tensor, "index_copy_", Mock())
    rows = [row for row in gpu.examine_device(device, torch.zeros((2, 80, 32 << 10), dtype=torch.uint8)) if "rate" in row.what]
    methods = "per-page", "gathered", "whole-block", "strided"
    names = [f"{method} rate, {size} KiB pages" for size in (8, 18) for method in methods]
    assert [row.what for row in rows] == names
    assert [row.what for row in rows if row.prevents_serving] == names[1::2] * is_lossy
    assert all("GB/s while kernels run" in row.why for row in rows if not row.prevents_serving)


def test_doctor_tells_a_slow_link_from_copies_that_queue_behind_kernels():
    fast = [40e9, 40e9]
    slow = [40e9, 1e9]
    assert gpu._judge_rates("rate", fast, fast, is_used=True).state is CheckState.OK
    assert "PCIe" in gpu._judge_rates("rate", slow, slow, is_used=True).hint
    assert "behind kernels" in gpu._judge_rates("rate", fast, slow, is_used=True).hint


def test_doctor_says_that_torch_is_too_old(monkeypatch):
    monkeypatch.delattr(torch, "accelerator")
    [row] = gpu.examine()
    assert row.prevents_serving
    assert "lacks torch.accelerator" in row.why


def test_kunlun_does_not_get_nvidias_adapter(monkeypatch):
    tensor = SimpleNamespace(device=torch.device("cuda", 0))
    assert type(open_device(tensor)) is accelerator.CudaDevice
    monkeypatch.setitem(sys.modules, "torch_xmlir", SimpleNamespace())
    assert type(open_device(tensor)) is accelerator.KunlunDevice


def test_doctor_gpu_checks_pass_if_and_only_if_the_host_has_an_accelerator():
    rows = gpu.examine()
    assert all(row.state is CheckState.OK for row in rows if row.needed) == torch.accelerator.is_available()


def test_large_host_copy_split_between_threads_is_correct():
    device = HostDevice()
    blocks = [6, 0, 3, 2, 5]
    slots = [1, 4, 0, 6, 2]
    device.max_upload_threads = 3
    host = np.random.default_rng(0).integers(0, 256, (7, 1_500_001), np.uint8)
    pages, expected = np.zeros((2, *host.shape), np.uint8)
    device.start_copy(PageCopy([pages], blocks, [host], slots), to_host=False)
    expected[blocks] = host[slots]
    assert np.array_equal(pages, expected)
