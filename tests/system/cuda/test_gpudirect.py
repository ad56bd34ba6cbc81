"""The CUDA calls of the direct RDMA path: exporting a cache of several allocations, and flushing a NIC's writes."""

import os
from concurrent.futures import Future

import numpy as np
import pytest
import torch

from kvferry.layout import DType, Layout
from kvferry.workers.device.adapters import open_device
from kvferry.workers.device.cache_map import map_cache
from kvferry.workers.device.cuda_driver import allocate_virtual
from kvferry.workers.handoff.direct import dmabufs
from tests.system.cuda.conftest import GPU, count, on_new_thread, set_attribute

LAYOUT = Layout(layers=3, tensors=2, heads=1, head_dim=50, dtype=DType.BFLOAT16, block_tokens=16, blocks=8)
LAYER_BYTES = LAYOUT.pool_bytes // LAYOUT.layers
UNORDERED = 0
OWNER = 100
ALL_DEVICES = 200
HOST_FLUSH = 1
STREAM_FLUSH = 2
POSIX_FD = 1
FABRIC = 8


def describe_gpu(ordering, flush_options):
    from cuda.bindings.driver import CUdevice_attribute

    set_attribute(CUdevice_attribute.CU_DEVICE_ATTRIBUTE_GPU_DIRECT_RDMA_WRITES_ORDERING, ordering)
    set_attribute(CUdevice_attribute.CU_DEVICE_ATTRIBUTE_GPU_DIRECT_RDMA_FLUSH_WRITES_OPTIONS, flush_options)


@pytest.mark.parametrize(("ordering", "num_flushes"), [(UNORDERED, 2), (OWNER, 0), (ALL_DEVICES, 0)])
def test_flush_is_called_only_where_the_gpu_does_not_order_writes(ordering, num_flushes):
    describe_gpu(ordering, HOST_FLUSH | STREAM_FLUSH)
    device = open_device(torch.empty(1, device=GPU))
    for _ in range(2):
        on_new_thread(device.flush_remote_writes)
    assert count("cuFlushGPUDirectRDMAWrites") == num_flushes


def test_gpu_memory_is_not_exported_for_rdma_if_nic_writes_can_be_neither_ordered_nor_flushed(tmp_path):
    describe_gpu(UNORDERED, STREAM_FLUSH)
    with pytest.raises(RuntimeError, match="neither orders"):
        dmabufs.Export(open_device(torch.empty(1, device=GPU)), None, tmp_path, 1)


class RecordingLoan:
    """Reads the pool from the dma-bufs as a sidecar's NIC would."""

    def __init__(self, directory, description, fds):
        description.check()
        places = [(fds[index], size, description.buffers[index][0] + start) for _, size, index, start in description.pieces]
        RecordingLoan.pieces = [os.pread(*place) for place in places]
        RecordingLoan.fds = list(fds)
        released = Future()
        self.recall = lambda: released.set_result(None)
        self.wait = released.result
        self.close = lambda: None


@pytest.mark.parametrize(("kind", "num_allocations"), [("whole", 2), ("per layer", 4), ("virtual", 4)])
def test_dma_buf_export_covers_every_allocation_of_the_kv_cache(monkeypatch, tmp_path, vllm_ops, kind, num_allocations):
    describe_gpu(OWNER, 0)
    monkeypatch.setattr(dmabufs, "Loan", RecordingLoan)
    if kind == "virtual":  # vLLM's extensible cache, with unmapped address space after each layer
        from vllm.utils.extensible_tensor import ExtensibleTensor

        memory = ExtensibleTensor(LAYOUT.layers * (4 << 20), GPU, LAYOUT.layers)
        memory.resize_per_segment_(LAYER_BYTES)
        layers = [memory.segment_view(layer) for layer in range(LAYOUT.layers)]
    elif kind == "whole":
        layers = list(torch.empty(LAYOUT.layers, LAYER_BYTES, dtype=torch.uint8, device=GPU))
    else:
        layers = [torch.empty(LAYER_BYTES, dtype=torch.uint8, device=GPU) for _ in range(LAYOUT.layers)]
    device = open_device(layers[0])
    cache = map_cache(device, [layer.view(LAYOUT.blocks, -1) for layer in layers], LAYOUT)
    rng = np.random.default_rng(0)
    expected = []
    for layer, spare in zip(layers, cache.allocations[-1].view(LAYOUT.layers, -1), strict=True):
        for piece in (layer, spare):
            piece.copy_(torch.from_numpy(content := rng.integers(0, 256, len(piece), np.uint8)))
            expected.append(content.tobytes())

    on_new_thread(dmabufs.Export, device, cache, tmp_path, 1).close().result(30)

    assert RecordingLoan.pieces == expected
    assert len(RecordingLoan.fds) == count("cuMemGetHandleForAddressRange") == num_allocations
    assert count("synchronous allocation") == (0 if kind == "virtual" else num_allocations)
    assert not any(os.path.lexists(f"/proc/self/fd/{fd}") for fd in RecordingLoan.fds)


@pytest.mark.parametrize("handle_types", [None, 0, POSIX_FD, FABRIC, POSIX_FD | FABRIC])
def test_self_test_buffer_uses_the_same_kind_of_gpu_allocation_as_the_kv_cache(handle_types):
    def read_handle_types(tensor):
        from cuda.bindings import driver

        status, handle = driver.cuMemRetainAllocationHandle(tensor.data_ptr())
        return None if status.value else int(handle) >> 8

    memory = torch.empty(LAYOUT.pool_bytes, dtype=torch.uint8, device=GPU)
    if handle_types is not None:
        memory = allocate_virtual(GPU, LAYOUT.pool_bytes, handle_types)
    cache = on_new_thread(map_cache, open_device(memory), list(memory.view(LAYOUT.layers, LAYOUT.blocks, -1)), LAYOUT)
    assert [read_handle_types(each) for each in cache.allocations] == [handle_types] * 2
    assert (cache.allocations[-1].device, cache.allocations[-1].nbytes) == (GPU, LAYOUT.block_bytes)
    num_unmapped = count("cuMemUnmap")
    del cache
    assert count("cuMemUnmap") - num_unmapped == (handle_types is not None)
