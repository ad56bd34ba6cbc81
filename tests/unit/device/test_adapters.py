"""The parts of the device adapters and of ``doctor --gpu`` that run without an accelerator."""

import ctypes
import enum
import mmap
import sys
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from kvferry.cli.checks import gpu
from kvferry.cli.checks.row import State
from kvferry.workers.device import accelerator
from kvferry.workers.device.base import HostDevice
from kvferry.workers.device.dmabuf import export_cuda_memory
from kvferry.workers.device.pages import PageArray, PageCopy
from tests.fakes.device import EmulatedDevice

CPU = torch.device("cpu")
BLOCKS, SLOTS = [7, 2, 3, 4, 0, 1], [0, 1, 2, 3, 5, 4]


def swap_blocks_batch(sources, targets, sizes):
    assert all(each.dtype == torch.int64 and each.is_contiguous() for each in (sources, targets, sizes))
    for source, target, size in zip(sources.tolist(), targets.tolist(), sizes.tolist(), strict=True):
        ctypes.memmove(target, source, size)


@pytest.fixture(params=["host", "gather", "batch"])
def run_copy(request, monkeypatch):
    if request.param == "batch":
        monkeypatch.setattr(torch.ops._C_cache_ops, "swap_blocks_batch", None, raising=False)
        monkeypatch.setitem(sys.modules, "vllm._custom_ops", SimpleNamespace(swap_blocks_batch=swap_blocks_batch))
        monkeypatch.delattr(accelerator.TorchDevice, "enqueue")
    monkeypatch.setattr(accelerator, "_MAX_BUFFER_BYTES", 48)
    return HostDevice().start_copy if request.param == "host" else accelerator.CudaDevice(CPU).enqueue


@pytest.mark.parametrize("to_host", [True, False])
@pytest.mark.parametrize("arrays", [[(8, 16, 16), (200, 4, 4)], [(0, 24, 16), (16, 24, 4)]], ids=["layer-major", "block-major"])
def test_copy_changes_exactly_the_named_pages(run_copy, arrays, to_host):
    device, host = memory = np.random.default_rng(0).integers(0, 256, (2, 256), np.uint8)
    expected = memory.copy()
    for offset, stride, size in arrays:
        for block, slot in zip(BLOCKS, SLOTS, strict=True):
            pages = expected[0, offset + block * stride :][:size], expected[1, offset + slot * stride :][:size]
            pages[to_host][:] = pages[not to_host]
    views = [[PageArray(*array).view(side, 8) for array in arrays] for side in (torch.from_numpy(device), host)]
    copy = PageCopy(views[0], BLOCKS, views[1], SLOTS)
    copy.validate()
    run_copy(copy, to_host=to_host)
    assert np.array_equal(memory, expected)


def test_dma_buf_export_covers_whole_pages(monkeypatch):
    result, page = enum.IntEnum("CUresult", {"CUDA_SUCCESS": 0, "CUDA_ERROR_NOT_SUPPORTED": 801}), mmap.PAGESIZE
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
    assert [row.what for row in rows] == ["pinning", "bytes", "ordering", "rate", "GPUDirect"]
    assert [row.what for row in rows if row.prevents_serving] == failed


def test_doctor_passes_exactly_if_there_is_an_accelerator():
    rows = gpu.examine()
    assert all(row.state is State.OK for row in rows if row.needed) == torch.accelerator.is_available()
