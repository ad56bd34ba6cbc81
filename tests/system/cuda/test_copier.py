"""``workers/device`` on real CUDA libraries."""

import ctypes
import os
import sys
from contextlib import closing
from types import ModuleType

import numpy as np
import pytest
import torch

from kvferry.workers.device.adapters import find_pci_address, open_device
from kvferry.workers.device.copier import Copier
from kvferry.workers.device.pages import PageCopy
from tests.system.cuda.conftest import GPU, count, on_new_thread
from tests.vllm.gpu.copy_checks import check_many_descriptors, check_refused_pinning

NUM_LAYERS = 3
NUM_BLOCKS = 8
PAGE_BYTES = 4096
# three runs
BLOCKS = [7, 2, 3, 4, 0]
SLOTS = [0, 1, 2, 3, 5]


def draw(seed, num_rows):
    return np.random.default_rng(seed).integers(0, 256, (NUM_LAYERS, num_rows, PAGE_BYTES), np.uint8)


def read(layers):
    return np.array([[page.cpu().numpy() for page in layer] for layer in layers])


@pytest.fixture(params=["layer-major", "block-major", "extensible"])
def layers(request, vllm_ops):
    """Each layer's pages on the GPU, filled with ``draw(0, NUM_BLOCKS)``."""
    if request.param == "extensible":  # One storage per layer, with unmapped address space after each.
        from vllm.utils.extensible_tensor import ExtensibleTensor

        memory = ExtensibleTensor(NUM_LAYERS * (4 << 20), GPU, NUM_LAYERS)
        memory.resize_per_segment_(NUM_BLOCKS * PAGE_BYTES)
        layers = [memory.segment_view(layer).view(NUM_BLOCKS, PAGE_BYTES) for layer in range(NUM_LAYERS)]
    elif request.param == "layer-major":
        layers = list(torch.empty(NUM_LAYERS, NUM_BLOCKS, PAGE_BYTES, dtype=torch.uint8, device=GPU))
    else:
        layers = list(torch.empty(NUM_BLOCKS, NUM_LAYERS, PAGE_BYTES, dtype=torch.uint8, device=GPU).transpose(0, 1))
    for layer, content in zip(layers, torch.from_numpy(draw(0, NUM_BLOCKS)), strict=True):
        for page, values in zip(layer, content, strict=True):
            page.copy_(values)
    yield layers  # noqa: PT022 - the extensible memory must outlive its views


@pytest.mark.parametrize("to_host", [True, False])
def test_vllms_copy_operator_copies_exactly_the_requested_pages(in_vllm, layers, to_host):
    host = draw(1, 6)
    expected_host = draw(1, 6)
    expected_cache = draw(0, NUM_BLOCKS)
    if to_host:
        expected_host[:, SLOTS] = expected_cache[:, BLOCKS]
    else:
        expected_cache[:, BLOCKS] = expected_host[:, SLOTS]
    with closing(Copier(open_device(layers[0]))) as copier:
        assert copier.pin(host.reshape(-1))
        start = copier.download if to_host else copier.upload
        # Connectors record the event on the engine thread and submit the copy from their event loop.
        on_new_thread(start, PageCopy(layers, BLOCKS, list(host), SLOTS), copier.device.record_event()).result()
        assert np.array_equal(host, expected_host)
    assert np.array_equal(read(layers), expected_cache)
    num_copies = NUM_LAYERS * (3 if layers[0].is_contiguous() else len(BLOCKS))
    assert (count("cuMemcpyBatchAsync"), count("pinned copy"), count("pageable copy")) == (1, num_copies, 0)
    assert count("cudaHostUnregister") == 1
    assert count("kernel") == count("spinning event") == count("cudaStreamSynchronize") - count("cudaMemcpyAsync") == 0


@pytest.mark.parametrize("to_host", [True, False])
@pytest.mark.parametrize("is_complete", [True, False])
def test_copy_without_vllm_accepts_any_torch_event(layers, to_host, is_complete):
    host = draw(1, 6)
    event = torch.accelerator.current_stream().record_event()
    if is_complete:
        event.synchronize()
    with closing(on_new_thread(lambda: Copier(open_device(layers[0])))) as copier:
        start = copier.download if to_host else copier.upload
        on_new_thread(start, PageCopy(layers, BLOCKS, list(host), SLOTS), event).result()
    expected = draw(0, NUM_BLOCKS)[:, BLOCKS] if to_host else draw(1, 6)[:, SLOTS]
    assert np.array_equal(host[:, SLOTS], expected)
    assert np.array_equal(read(layers)[:, BLOCKS], expected)
    assert count("kernel") == 2  # the index, and the gather or scatter of all layers
    assert not count("cuMemcpyBatchAsync")


@pytest.mark.parametrize("to_host", [True, False])
@pytest.mark.parametrize("has_vllm", [True, False])
def test_small_pages_of_separate_allocations_move_in_one_copy(request, to_host, has_vllm):
    if has_vllm:
        request.getfixturevalue("in_vllm")
    layers = [torch.empty(NUM_BLOCKS, PAGE_BYTES, dtype=torch.uint8, device=GPU) for _ in range(40)]
    host = np.zeros((len(BLOCKS), len(layers), PAGE_BYTES), np.uint8)
    with closing(Copier(open_device(layers[0]))) as copier:
        assert copier.pin(host.reshape(-1))
        copy = PageCopy(layers, BLOCKS, list(host.transpose(1, 0, 2)), range(len(BLOCKS)))
        on_new_thread(copier.download if to_host else copier.upload, copy, copier.device.record_event()).result()
    assert (count("kernel"), count("pinned copy"), count("pageable copy")) == (2, has_vllm, 0)
    assert count("cudaMemcpyAsync") == 2 + (not has_vllm)  # Two of them upload the block IDs and the pages' positions.
    assert count("blocking copy") == count("cudaStreamSynchronize") == 0


def test_copies_have_streams_of_their_own_with_the_greatest_priority():
    pooled = {torch.cuda.Stream(priority=priority).cuda_stream for priority in [0, -1, -2, -3] * 32}
    cache = torch.empty(1, PAGE_BYTES, dtype=torch.uint8, device=GPU)
    copy = PageCopy([cache], [0], [np.zeros(cache.shape, np.uint8)], [0])

    def find_stream(to_host):
        device = open_device(cache)
        device.start_copy(copy, to_host=to_host).synchronize()
        assert torch.cuda.current_stream() == torch.cuda.default_stream(), "the thread has lost its stream"
        return device._streams[to_host]

    streams = {on_new_thread(find_stream, to_host) for to_host in (True, False, True, False)}
    assert pooled.isdisjoint(stream.cuda_stream for stream in streams)
    assert [stream.priority for stream in streams] == [-5, -5]
    for stream in streams:
        flags = ctypes.c_uint()
        ctypes.CDLL(None).cudaStreamGetFlags(ctypes.c_void_p(stream.cuda_stream), ctypes.byref(flags))
        assert flags.value == 1, "the stream would wait for the default stream"


def test_kunlun_copies_without_nvidias_driver_or_torchs_accelerator_api(in_vllm, layers, monkeypatch):
    host = draw(1, 6)
    with monkeypatch.context() as kunlun:
        kunlun.setitem(sys.modules, "torch_xmlir", ModuleType("torch_xmlir"))
        kunlun.setattr("kvferry.workers.device.cuda_calls._find_function", None)
        kunlun.delattr(torch, "accelerator")
        with closing(Copier(open_device(layers[0]))) as copier:
            assert not copier.pin(host.reshape(-1))
            copier.download(PageCopy(layers, BLOCKS, list(host), SLOTS), copier.device.record_event()).result()
            copier.upload(PageCopy(layers, BLOCKS[::-1], list(host), SLOTS), copier.device.record_event()).result()
    assert np.array_equal(read(layers)[:, BLOCKS[::-1]], draw(0, NUM_BLOCKS)[:, BLOCKS])
    assert count("cuMemcpyBatchAsync") == count("cudaHostRegister") == 0


def test_failure_to_pin_is_a_warning(caplog):
    device = open_device(torch.empty(1, device=GPU))
    memory = np.zeros(4096, np.uint8)
    with closing(Copier(device)) as first, closing(Copier(device)) as second:
        assert first.pin(memory)
        assert not second.pin(memory)
    assert "cudaHostRegister failed with CUDA error 712" in caplog.text


def test_dma_buf_holds_the_tensor_at_the_returned_offset():
    content = draw(0, 1).ravel()
    memory = torch.from_numpy(content).to(GPU)[100:-100]
    fd, offset = on_new_thread(open_device(memory).export_dma_buf, memory)
    with os.fdopen(fd, "rb") as exported:
        exported.seek(offset)
        assert exported.read(memory.nbytes) == content[100:-100].tobytes()


def test_pci_address_is_that_of_the_tensors_gpu():
    assert on_new_thread(find_pci_address, torch.empty(1, device=GPU)) == "0000:11:00.0"


def test_batch_with_a_descriptor_for_each_block(in_vllm):
    check_many_descriptors(GPU, 5_000)
    assert count("cuMemcpyBatchAsync") == 2


def test_copies_work_after_the_driver_has_refused_to_pin(in_vllm):
    check_refused_pinning(GPU)
