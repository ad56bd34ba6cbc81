"""Pinning in chunks, under the stand-in's rules for registrations, copies and graph capture."""

import mmap
import threading
from contextlib import closing

import numpy as np
import pytest
import torch

from kvferry.workers.device import accelerator, bounce
from kvferry.workers.device.adapters import open_device
from kvferry.workers.device.copier import Copier
from kvferry.workers.device.pages import PageCopy
from tests.system.cuda.conftest import GPU, count, limit_registrations, set_capturing

CHUNK_BYTES = 64 << 10
NUM_CHUNKS = 6
# Every block crosses the edge of a chunk, and one crosses two.
NUM_BLOCKS = 4
BLOCK_BYTES = 96_000


@pytest.fixture
def host():
    """Memory that starts and ends inside chunks."""
    memory = np.frombuffer(mmap.mmap(-1, (NUM_CHUNKS + 1) * CHUNK_BYTES), np.uint8)
    return memory[-memory.ctypes.data % CHUNK_BYTES + 4096 :][: NUM_BLOCKS * BLOCK_BYTES]


@pytest.fixture
def cache():
    return torch.empty(NUM_BLOCKS, BLOCK_BYTES, dtype=torch.uint8, device=GPU)


@pytest.fixture
def open_copier(cache, monkeypatch):
    monkeypatch.setattr(accelerator.CudaDevice, "pin_chunk_bytes", CHUNK_BYTES)
    return lambda: closing(Copier(open_device(cache)))


def check_round_trip(copier, cache, host, seed=0):
    rows = host.reshape(NUM_BLOCKS, -1)
    blocks = [1, 2, 3, 0]
    rows[:] = expected = np.random.default_rng(seed).integers(0, 256, rows.shape, np.uint8)
    copy = PageCopy([cache], blocks, [rows], range(NUM_BLOCKS))
    copier.upload(copy, copier.device.record_event()).result()
    assert np.array_equal(cache.cpu().numpy()[blocks], expected)
    host[:] = 0
    copier.download(copy, copier.device.record_event()).result()
    assert np.array_equal(rows, expected)


def test_host_memory_larger_than_the_drivers_registration_limit_is_pinned_in_chunks(in_vllm, open_copier, cache, host):
    limit_registrations(CHUNK_BYTES, NUM_CHUNKS)
    with open_copier() as copier:
        assert copier.pin(host)
        check_round_trip(copier, cache, host)
    assert count("cudaHostRegister") == count("cudaHostUnregister") == NUM_CHUNKS
    assert (count("pinned copy"), count("pageable copy")) == (2 * (2 + NUM_CHUNKS - 1), 0)  # Each edge splits one of two runs.


@pytest.mark.parametrize("has_vllm", [True, False])
def test_cuda_driver_refuses_a_copy_that_spans_separately_pinned_chunks(request, open_copier, cache, host, has_vllm):
    if has_vllm:
        request.getfixturevalue("in_vllm")
    copy = PageCopy([cache], range(NUM_BLOCKS), [host.reshape(NUM_BLOCKS, -1)], range(NUM_BLOCKS))
    with open_copier() as copier:
        assert copier.pin(host)
        assert copier.download(copy, copier.device.record_event()).exception() is None
        copier.device.pin_chunk_bytes = 1 << 60
        assert copier.download(copy, copier.device.record_event()).exception() is not None


@pytest.mark.parametrize("num_pinned", [0, 1, 4])
def test_gpu_copies_are_correct_after_pinning_host_memory_fails(in_vllm, open_copier, cache, host, num_pinned, caplog):
    limit_registrations(CHUNK_BYTES, num_pinned)
    with open_copier() as copier:
        assert not copier.pin(host)
        check_round_trip(copier, cache, host)
    assert count("cudaHostUnregister") == num_pinned
    assert count("pinned copy")
    assert not count("pageable copy")
    assert f"{host.nbytes - max(0, num_pinned * CHUNK_BYTES - 4096)} bytes cannot be pinned" in caplog.text


def test_gpu_copies_are_correct_while_host_memory_is_pinned_chunk_by_chunk(in_vllm, open_copier, cache, host, monkeypatch):
    arrived = threading.Semaphore(0)
    may_go_on = threading.Semaphore(0)
    monkeypatch.setattr("kvferry.workers.device.pinning.prefault", lambda _: (arrived.release(), may_go_on.acquire(timeout=60)))
    with open_copier() as copier:
        pinning = copier.start_pinning(host)
        for number in range(NUM_CHUNKS):
            assert arrived.acquire(timeout=60)
            assert count("cudaHostRegister") == number
            check_round_trip(copier, cache, host, number)
            may_go_on.release()
        assert pinning.wait()
        copier.start_unpinning(host)
        check_round_trip(copier, cache, host)
    assert not count("pageable copy")


@pytest.mark.parametrize("has_vllm", [True, False])
@pytest.mark.parametrize("buffer_bytes", [4 * BLOCK_BYTES, BLOCK_BYTES, 20_000])
def test_unpinned_memory_is_bounced_in_pieces(request, open_copier, cache, host, monkeypatch, has_vllm, buffer_bytes):
    if has_vllm:
        request.getfixturevalue("in_vllm")
    monkeypatch.setattr(bounce, "BUFFER_BYTES", buffer_bytes)
    with open_copier() as copier:
        check_round_trip(copier, cache, host)
    assert count("pageable copy") == 0
    assert count("blocking copy") == 1  # The test itself reads the cache.


def test_strided_rows_without_vllm_avoid_torchs_pageable_temporary(open_copier, host):
    rows = host.reshape(-1, 3000)[:, 1000:2000]  # the pages of one of three layers
    cache = torch.empty(rows.shape, dtype=torch.uint8, device=GPU)
    host[:] = expected = np.random.default_rng(0).integers(0, 256, host.shape, np.uint8)
    copy = PageCopy([cache], range(len(rows)), [rows], range(len(rows)))
    with open_copier() as copier:
        assert copier.pin(host)
        copier.upload(copy, copier.device.record_event()).result()
        rows[:] = 0
        copier.download(copy, copier.device.record_event()).result()
    assert np.array_equal(host, expected)
    assert not count("blocking copy")


def test_strided_rows_use_2d_copies_that_stay_within_pinned_chunks(in_vllm, open_copier, host):
    rows = host.reshape(-1, 3000)[:, 1000:2000]  # the pages of one of three ranks
    cache = torch.empty(rows.shape, dtype=torch.uint8, device=GPU)
    host[:] = expected = np.random.default_rng(0).integers(0, 256, host.shape, np.uint8)
    copy = PageCopy([cache], range(len(rows)), [rows], range(len(rows)))
    with open_copier() as copier:
        copier.device.can_gather = False  # These rows are already adjacent.
        assert copier.pin(host)
        copier.upload(copy, copier.device.record_event()).result()
        assert np.array_equal(cache.cpu().numpy(), rows)
        rows[:] = 0
        copier.download(copy, copier.device.record_event()).result()
    assert np.array_equal(host, expected)
    assert count("cuMemcpy2DAsync") == 2 * NUM_CHUNKS
    assert count("pinned copy") <= 4 * (NUM_CHUNKS - 1)  # the two parts of each row that crosses an edge


def test_pinning_does_not_invalidate_a_graph_capture(open_copier, host):
    set_capturing(True)
    with open_copier() as copier:
        assert copier.pin(host)
    assert (count("cudaHostUnregister"), count("invalidated capture")) == (NUM_CHUNKS, 0)
    assert int(torch.cuda.cudart().cudaHostRegister(host.ctypes.data, 4096, 0)) == 900
    assert count("invalidated capture") == 1
