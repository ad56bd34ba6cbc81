"""The real NIXL and UCX on device memory. The stand-in has no CUDA IPC, so UCX copies through TCP on loopback."""

import ctypes
import sys
from concurrent.futures import Future
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from kvferry.errors import PeerUnavailableError
from kvferry.workers.device.adapters import open_device
from kvferry.workers.handoff.direct.nixl import NixlReader
from tests.system.cuda.conftest import GPU, count, on_new_thread

NBYTES = 1 << 20


@pytest.fixture(autouse=True)
def _set_up_ucx(monkeypatch):
    ctypes.CDLL(str(Path(sys.prefix, "standin", "libnvidia-ml.so.1")))  # UCX's CUDA module does not load without it.
    monkeypatch.setenv("UCX_TLS", "tcp,cuda_copy")
    monkeypatch.setenv("UCX_NET_DEVICES", "lo")
    monkeypatch.setenv("UCX_MEM_CUDA_HOOK_MODE", "none")  # UCX would patch the stand-in's code.
    monkeypatch.setenv("UCX_MEMTYPE_CACHE", "n")  # The hooks would fill it.


def open_reader(memory):
    return on_new_thread(NixlReader, open_device(memory), SimpleNamespace(allocations=[memory]))


@pytest.mark.parametrize("source_device", [GPU, "cpu"])
def test_nixl_reads_into_a_gpu_that_the_calling_threads_have_not_selected(source_device, monkeypatch):
    monkeypatch.setenv("UCX_PROTO_EMULATION_ENABLE", "y")
    sent = torch.randint(1, 256, (NBYTES,), dtype=torch.uint8)
    source = sent.to(source_device)
    target = torch.zeros_like(sent).to(GPU)
    lender = open_reader(source)
    reader = open_reader(target)
    registration = reader._agent.registration
    assert (registration.is_vram, registration.device_id) == (True, GPU.index)
    end = Future()
    halves = np.array([0, NBYTES // 2])
    ranges = source.data_ptr() + halves, target.data_ptr() + halves[::-1], np.full(2, NBYTES // 2)
    on_new_thread(reader.read, 1, lender.metadata, *ranges, end.set_result)
    assert end.result(30) is None
    assert torch.equal(target.cpu(), sent.roll(NBYTES // 2))
    assert (count("byte to the device"), count("byte from the device")) == (NBYTES, NBYTES * source.is_cuda)
    for each in (reader, lender):
        on_new_thread(each.close)


def test_nixl_refuses_to_read_between_gpus_through_host_memory():
    source, target = (torch.full((NBYTES,), value, dtype=torch.uint8).to(GPU) for value in (1, 0))
    lender = open_reader(source)
    reader = open_reader(target)
    end = Future()
    reader.read(1, lender.metadata, *np.array([[source.data_ptr()], [target.data_ptr()], [NBYTES]]), end.set_result)
    error = end.result(30)
    assert isinstance(error, PeerUnavailableError)
    assert "NVLink or GPUDirect RDMA" in error.hint
    assert not target.cpu().any()
    for each in (reader, lender):
        each.close()
