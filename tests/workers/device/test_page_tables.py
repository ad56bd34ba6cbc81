"""Pinning stays within the device memory that the engine leaves for page tables."""

import logging
import re
from contextlib import closing
from types import SimpleNamespace

import numpy as np
import pytest

from kvferry.workers.device import pinning
from kvferry.workers.device.copier import Copier
from tests.fakes.device import EmulatedDevice

GIB = 1 << 30


@pytest.fixture
def pin(monkeypatch, caplog):
    """Return a function that pins a pool whose memory does not exist, and returns the number of pinned GiB."""
    monkeypatch.setattr(pinning, "prefault", lambda _: None)
    caplog.set_level(logging.INFO, "kvferry.workers.features")

    def pin_pool(num_gib, budget=None):
        device = EmulatedDevice()
        device.pin_chunk_bytes = GIB
        if budget is not None:
            device.page_tables = budget
        interface = {"data": (1 << 40, False), "shape": (num_gib * GIB,), "typestr": "|u1", "version": 3}
        with closing(Copier(device)) as copier:
            copier.pin(np.asarray(SimpleNamespace(__array_interface__=interface)))
            return len(device.pinned)

    return pin_pool


def read_budget(utilization, peak_gib):
    from kvferry.workers.vllm.compat.device_memory import read_page_table_budget

    snapshot = SimpleNamespace(total_memory=80 * GIB, free_memory=79 * GIB)
    runner = SimpleNamespace(extensible_kv_cache=SimpleNamespace(reserved_headroom_bytes=peak_gib * GIB))
    requested = min(snapshot.free_memory, utilization * snapshot.total_memory)
    return read_page_table_budget(SimpleNamespace(init_snapshot=snapshot, requested_memory=requested, model_runner=runner))


def test_host_memory_pinning_is_capped_so_that_gpu_page_tables_fit_in_spare_gpu_memory(pin, caplog):
    assert pin(128) == 128
    assert not caplog.text
    assert pin(8 * 32) == 128
    assert "pinning 256 GiB takes 512 MiB of device memory" in caplog.text


@pytest.mark.parametrize(("num_gib", "peak_gib"), [(256, 1), (1024, 6)])
def test_advised_gpu_memory_utilization_is_the_highest_that_lets_the_whole_pool_be_pinned(pin, caplog, num_gib, peak_gib):
    assert pin(num_gib, read_budget(1.0, peak_gib)) == 128
    advised = float(re.search(r"--gpu-memory-utilization to (0\.\d+)", caplog.text)[1])
    assert pin(num_gib, read_budget(advised, peak_gib)) == num_gib
    assert pin(num_gib, read_budget(advised + 0.01, peak_gib)) < num_gib
