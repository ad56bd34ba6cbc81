"""Stores and disk tiers that size themselves, on modelled hosts."""

import os
from functools import partial
from types import SimpleNamespace

import pytest

from kvferry import Client
from kvferry.kvstore.auto_sizes import size_disk, size_store
from tests.kvstore.modelled_hosts import make_host
from tests.workers.conftest import SPEC, Sidecar, random_kv, wait_until

MIB = 1 << 20
GIB = 1 << 30


@pytest.fixture(autouse=True)
def _no_assigned_gpus(monkeypatch):
    for name in ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES", "SLURM_GPUS_ON_NODE"):
        monkeypatch.delenv(name, raising=False)


def mount(monkeypatch, total_bytes, free_bytes):
    sizes = SimpleNamespace(f_bsize=4096, f_frsize=4096, f_blocks=total_bytes // 4096, f_bavail=free_bytes // 4096)
    sizes.f_bfree = sizes.f_bavail
    monkeypatch.setattr(os, "statvfs", lambda _: sizes)


@pytest.mark.parametrize(
    ("host", "num_ranks", "gibibytes", "why"),
    [
        ({}, 8, 64, "1/16 of the host's memory"),
        ({}, 1, 64, "1/16 of the host's memory"),
        ({"available": 1024 - 7 * 64}, 1, 64, "1/16 of the host's memory"),  # the last of eight sidecars
        ({"num_gpus": 2}, 1, 256, "1/4 of the host's memory"),
        ({"num_gpus": 0}, 1, 64, "1/16 of the host's memory"),
        ({"available": 64, "shared": 512}, 8, 64, "1/16 of the host's memory"),  # an engine still maps the previous store
        ({"huge": 512, "free_huge": 512}, 8, 64, "1/16 of the host's memory"),
        ({"huge": 256, "free_huge": 256}, 8, 48, "1/16 of the host's memory"),  # too few huge pages are of no use
        ({"limit": 64, "num_visible": 2}, 1, 16, "1/4 of the cgroup's memory limit"),
        ({"limit": 64}, 1, 4, "1/16 of the cgroup's memory limit"),
    ],
)
def test_rank_gets_the_share_of_its_gpu(tmp_path, host, num_ranks, gibibytes, why):
    size = size_store(num_ranks, root=make_host(tmp_path, **host))
    assert size.nbytes == gibibytes * GIB
    assert why in size.why


@pytest.mark.parametrize(
    ("environment", "num_visible", "mebibytes"),
    [
        ({}, 1, 64),
        ({"CUDA_VISIBLE_DEVICES": "3"}, 8, 64),
        ({"ROCR_VISIBLE_DEVICES": "3"}, 0, 64),
        ({"CUDA_VISIBLE_DEVICES": "GPU-a,GPU-b,GPU-c,GPU-d"}, 8, 32),
        ({"CUDA_VISIBLE_DEVICES": "3", "SLURM_GPUS_ON_NODE": "4"}, 8, 32),  # one of the job's four engines
        ({"CUDA_VISIBLE_DEVICES": "3"}, 4, 32),  # one of the container's four engines
        ({"CUDA_VISIBLE_DEVICES": ""}, 8, 16),
    ],
)
def test_batch_job_gets_as_much_as_a_container_with_its_gpus(tmp_path, monkeypatch, environment, num_visible, mebibytes):
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    root = make_host(tmp_path, limit=256, num_visible=num_visible, unit=MIB)
    assert size_store(1, root=root).nbytes == mebibytes * MIB


def test_containers_on_hugetlbfs_get_equal_parts_in_any_order(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_bsize=2 * MIB, f_blocks=0))
    free = 512
    for _ in range(8):
        size = size_store(1, tmp_path, make_host(tmp_path, num_visible=1, huge=512, free_huge=free))
        assert size.nbytes == 32 * GIB
        free -= 32


def test_store_fits_into_a_small_dev_shm(tmp_path, monkeypatch):
    mount(monkeypatch, 64 * MIB, 64 * MIB)
    assert size_store(1, tmp_path, make_host(tmp_path, num_visible=1)).nbytes == 32 * MIB


@pytest.mark.parametrize(("free", "gibibytes"), [(1600, 100), (40, 10)])
def test_disk_tier_gets_its_share_of_the_drive(tmp_path, monkeypatch, free, gibibytes):
    mount(monkeypatch, 1600 * GIB, free * GIB)
    assert size_disk([tmp_path / "new", tmp_path / "new/rank1"], make_host(tmp_path)).nbytes == gibibytes * GIB


def test_sidecar_sizes_both_tiers_and_keeps_its_disk_when_the_drive_has_filled(tmp_path, monkeypatch):
    root = make_host(tmp_path / "host", total=64, unit=MIB)
    for size in (size_store, size_disk):
        monkeypatch.setattr(f"kvferry.kvstore.daemon.attachment.opener.{size.__name__}", partial(size, root=root))
    sizes = []
    for free_bytes in (128 * MIB, 0):
        mount(monkeypatch, 128 * MIB, free_bytes)
        sidecar = Sidecar(tmp_path / "s", {"store_bytes": "auto", "disk_dir": tmp_path / "disk"})
        try:
            with Client(SPEC, sidecar.path) as client:
                if free_bytes:
                    client.put([1] * 8, random_kv(8))
                wait_until(lambda: client.lookup([1] * 8) == 8)
                assert sidecar.status("store0").pool.total == 4 * MIB // SPEC.layout.block_bytes
        finally:
            sidecar.stop()
        sizes.append((tmp_path / "disk/blocks").stat().st_size)
    assert 7 * MIB < sizes[0] == sizes[1] <= 8 * MIB
