"""``kvferry doctor --gpu``: runs the connector's device path on each GPU and checks its bytes, ordering and rate."""

from __future__ import annotations

import importlib
import os
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from kvferry.cli.checks.row import Row, State, shown_bytes
from kvferry.config.rdma_settings import DEFAULT_RDMA, RdmaSettings
from kvferry.errors import KvferryError
from kvferry.kvstore.arena import create_arena
from kvferry.transfer.verbs.connection import Adapter
from kvferry.transfer.verbs.device import discover
from kvferry.transfer.verbs.selection import select_ports
from kvferry.workers.device.base import Device, open_device
from kvferry.workers.device.copier import Copier
from kvferry.workers.device.pages import Bytes, PageCopy

if TYPE_CHECKING:
    import torch

__all__ = ["examine", "examine_device"]

_SHAPE = (32, 256, 32 << 10)  # layers, blocks, bytes per page
_NUM_ROUNDS = 5
_NUM_KERNELS = 199  # queued ahead of a copy, so that the copy overtakes them unless it waits
_MIN_BYTES_PER_SECOND = 5e9  # about a third of PCIe 3.0 x16
_HINT = "Do not use the connector on this device. Report the output of kvferry doctor --gpu --json."


def examine(rdma: RdmaSettings = DEFAULT_RDMA) -> list[Row]:
    """Check every visible accelerator. Finding none is a failure."""
    hint = "Run this in the engine's container, with access to its GPUs."
    try:
        import torch
    except ImportError as error:
        return [Row("GPU", State.MISSING, f"cannot import torch: {error}", hint, needed=True)]
    accelerator = torch.accelerator.current_accelerator(check_available=True)
    if accelerator is None:
        return [Row("GPU", State.MISSING, f"torch {torch.__version__} finds no accelerator", hint, needed=True)]
    with suppress(ImportError):
        importlib.import_module("vllm._custom_ops")  # Test the copy kernel that the connector will use.
    rows: list[Row] = []
    for index in range(torch.accelerator.device_count()):
        try:
            torch.accelerator.set_device_index(index)
            cache = torch.zeros(_SHAPE, dtype=torch.uint8, device=torch.device(accelerator.type, index))
            rows.extend(replace(row, what=f"GPU {index} {row.what}") for row in examine_device(open_device(cache), cache, rdma))
        except (RuntimeError, KvferryError) as error:
            hint = "The check needs 256 MiB of free device memory and its own CUDA context."
            rows.append(Row(f"GPU {index}", State.MISSING, str(error), hint, needed=True))
    return rows


def examine_device(device: Device, cache: torch.Tensor, rdma: RdmaSettings = DEFAULT_RDMA) -> Iterator[Row]:
    """Check copies between an arena and a random half of ``cache``, a zeroed uint8 tensor [layers, blocks, page_bytes]."""
    num_layers, num_slots, page_bytes = cache.shape[0], cache.shape[1] // 2, cache.shape[2]
    nbytes = num_layers * num_slots * page_bytes
    with closing(create_arena(nbytes, None)) as arena, closing(Copier(device)) as copier:
        if copier.pin(arena.array):
            yield Row("pinning", State.OK, f"pinned an arena of {shown_bytes(nbytes)}")
        else:
            yield Row("pinning", State.SLOW, "the arena cannot be pinned, so copies use pageable memory", "See docs/gpu.md.")
        host = arena.array[:nbytes].reshape(num_layers, num_slots, page_bytes)
        blocks = np.random.default_rng(0).permutation(cache.shape[1])[:num_slots]
        copy = PageCopy(list(cache), blocks, list(host), range(num_slots))
        for what, check, success in (
            ("bytes", _check_bytes, "scattered pages arrive intact in both directions, and no others change"),
            ("ordering", _check_ordering, "copies in both directions wait for earlier kernels"),
        ):
            failure = check(copier, copy, cache, host)
            yield Row(what, State.MISSING, failure, _HINT, needed=True) if failure else Row(what, State.OK, success, needed=True)
        yield _measure_rate(copier, copy, nbytes)
    yield _check_gpudirect(device, cache, rdma)


def _check_bytes(copier: Copier, copy: PageCopy, cache: torch.Tensor, host: Bytes) -> str | None:
    expected = np.zeros(tuple(cache.shape), np.uint8)
    host[:] = expected[:, copy.blocks] = np.random.default_rng(1).integers(0, 256, host.shape, np.uint8)
    copier.upload(copy, copier.device.record_event()).result()
    if not np.array_equal(cache.cpu().numpy(), expected):
        return "an upload wrote wrong bytes"
    host[:] = 0
    copier.download(copy, copier.device.record_event()).result()
    return None if np.array_equal(host, expected[:, copy.blocks]) else "a download returned wrong bytes"


def _check_ordering(copier: Copier, copy: PageCopy, cache: torch.Tensor, host: Bytes) -> str | None:
    cache.zero_()
    for _ in range(_NUM_KERNELS):
        cache.add_(1)
    copier.download(copy, copier.device.record_event()).result()
    if (host != _NUM_KERNELS).any():
        return "a download did not wait for the kernels that write its pages"
    for _ in range(_NUM_KERNELS):
        cache.add_(1)
    copier.upload(copy, copier.device.record_event()).result()
    return None if np.array_equal(cache.cpu().numpy()[:, copy.blocks], host) else "an earlier kernel overwrote an upload"


def _measure_rate(copier: Copier, copy: PageCopy, nbytes: int) -> Row:
    rates = []
    for start in (copier.download, copier.upload):
        began = time.perf_counter()
        for _ in range(_NUM_ROUNDS):
            start(copy, copier.device.record_event()).result()
        rates.append(_NUM_ROUNDS * nbytes / (time.perf_counter() - began))
    page = shown_bytes(copy.host[0].shape[1])
    why = f"{rates[0] / 1e9:.1f} GB/s to the host and {rates[1] / 1e9:.1f} GB/s to the device, in scattered pages of {page}"
    if min(rates) < _MIN_BYTES_PER_SECOND:
        return Row("rate", State.SLOW, why, "Check the PCIe link width and NUMA placement. A larger --block-size also helps.")
    return Row("rate", State.OK, why)


def _check_gpudirect(device: Device, cache: torch.Tensor, rdma: RdmaSettings) -> Row:
    hint = 'Only "gpudirect": true needs this.'
    try:
        fd, offset = device.export_dma_buf(cache.view(-1))
        try:
            ports = [port for port in select_ports(discover(), rdma) if port.active and not port.iwarp]
            for port in ports:
                with closing(Adapter(port)) as adapter:
                    adapter.register_dma_buf(fd, offset, cache.nbytes).close()
        finally:
            os.close(fd)
    except (RuntimeError, KvferryError) as error:
        return Row("GPUDirect", State.MISSING, str(error), hint)
    if not ports:
        return Row("GPUDirect", State.MISSING, "the GPU exports a dma-buf, but no RDMA port is active", hint)
    return Row("GPUDirect", State.OK, f"registered GPU memory with {', '.join(map(str, ports))}")
