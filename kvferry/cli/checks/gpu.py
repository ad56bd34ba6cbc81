"""``kvferry doctor --gpu``: runs the connector's device path on each GPU and checks its bytes, ordering and rate."""

from __future__ import annotations

import importlib
import os
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from itertools import product
from typing import TYPE_CHECKING, Any

import numpy as np

from kvferry.cli.checks.row import CheckState, Row, shown_bytes
from kvferry.config.rdma_settings import DEFAULT_RDMA, RdmaSettings
from kvferry.errors import KvferryError
from kvferry.kvstore.arena import create_arena
from kvferry.transfer.verbs.connection import Adapter
from kvferry.transfer.verbs.device import discover
from kvferry.transfer.verbs.selection import select_ports
from kvferry.workers.device.adapters import open_device
from kvferry.workers.device.base import Device, DeviceEvent
from kvferry.workers.device.copier import Copier
from kvferry.workers.device.pages import Bytes, PageCopy

if TYPE_CHECKING:
    import torch

_SHAPE = (32, 256, 32 << 10)  # layers, blocks, bytes per page
_REAL_BLOCKS = ((80, 8 << 10), (61, 18 << 10))  # layers and bytes per page of Llama-70B at TP8, and of DeepSeek-V3
_NUM_ROUNDS = 5
_NUM_KERNELS = 199  # queued ahead of a copy, so that the copy overtakes them unless it waits
_NUM_LOAD_KERNELS = 8  # queued at a time to keep the GPU busy while a copy is timed
_MIN_BYTES_PER_SECOND = 5e9  # about a third of PCIe 3.0 x16
_HINT = "Do not use the connector on this device. Report the output of kvferry doctor --gpu --json."


def examine(rdma: RdmaSettings = DEFAULT_RDMA) -> list[Row]:
    """Check every visible accelerator. Finding none is a failure."""
    hint = "Run this in the engine's container, with access to its GPUs."
    try:
        import torch
    except ImportError as error:
        return [Row("GPU", CheckState.MISSING, f"cannot import torch: {error}", hint, needed=True)]
    if not hasattr(torch, "accelerator"):
        why = f"torch {torch.__version__} lacks torch.accelerator"
        return [Row("GPU", CheckState.MISSING, why, "Run this check with a newer torch.", needed=True)]
    accelerator = torch.accelerator.current_accelerator(check_available=True)
    if accelerator is None:
        return [Row("GPU", CheckState.MISSING, f"torch {torch.__version__} finds no accelerator", hint, needed=True)]
    with suppress(ImportError):
        importlib.import_module("vllm._custom_ops")  # Test the copy kernel that the connector will use.
    rows: list[Row] = []
    for index in range(torch.accelerator.device_count()):
        try:
            torch.accelerator.set_device_index(index)
            cache = torch.zeros(_SHAPE, dtype=torch.uint8, device=torch.device(accelerator.type, index))
            rows.extend(replace(row, what=f"GPU {index} {row.what}") for row in examine_device(open_device(cache), cache, rdma))
        except (RuntimeError, KvferryError) as error:
            hint = "The check needs 288 MiB of free device memory and its own CUDA context."
            rows.append(Row(f"GPU {index}", CheckState.MISSING, str(error), hint, needed=True))
    return rows


def examine_device(device: Device, cache: torch.Tensor, rdma: RdmaSettings = DEFAULT_RDMA) -> Iterator[Row]:
    """Check copies between an arena and a random half of ``cache``, a zeroed uint8 tensor [layers, blocks, page_bytes]."""
    num_layers = cache.shape[0]
    num_slots = cache.shape[1] // 2
    page_bytes = cache.shape[2]
    nbytes = num_layers * num_slots * page_bytes
    with closing(create_arena(nbytes, None)) as arena, closing(Copier(device)) as copier:
        if copier.pin(arena.array):
            yield Row("pinning", CheckState.OK, f"pinned an arena of {shown_bytes(nbytes)}")
        else:
            yield Row(
                "pinning",
                CheckState.SLOW,
                "the arena cannot be pinned, so the CPU copies all KV once more",
                "See docs/deploy/gpu.md.",
            )
        host = arena.array[:nbytes].reshape(num_layers, num_slots, page_bytes)
        copy = _scatter(cache, host)
        for what, check, success in (
            ("bytes", _check_bytes, "scattered pages arrive intact in both directions, and no others change"),
            ("ordering", _check_ordering, "copies in both directions wait for earlier kernels"),
        ):
            failure = check(copier, copy, cache, host)
            yield (
                Row(what, CheckState.MISSING, failure, _HINT, needed=True)
                if failure
                else Row(what, CheckState.OK, success, needed=True)
            )
        yield from _measure_rates(copier, cache.view(-1), arena.array)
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


def _measure_rates(copier: Copier, memory: torch.Tensor, arena: Bytes) -> Iterator[Row]:
    """Check and time each way of copying scattered blocks of real models between the flat ``memory`` and a pool."""
    device: Any = copier.device
    has_batch_copy = getattr(device, "has_batch_copy", False)
    methods = ("per-page", "gathered", "whole-block", "strided") if has_batch_copy else ("gathered", "whole-block")
    for (num_layers, page_bytes), method in product(_REAL_BLOCKS, methods):
        if not (num_slots := len(memory) // (2 * num_layers * page_bytes)):
            continue
        cache = memory.zero_()[: 2 * num_slots * num_layers * page_bytes].view(num_layers, -1, page_bytes)
        if method == "whole-block":
            cache = cache.view(-1, num_layers, page_bytes).transpose(0, 1)
        pool = arena[: cache.nbytes // 2]
        if method == "strided":  # One of two ranks' pages in a layer-major store, which take two-dimensional copies.
            host = pool.reshape(num_layers, num_slots, page_bytes)[:, ::2]
        else:
            host = pool.reshape(num_slots, num_layers, page_bytes).transpose(1, 0, 2)
        if has_batch_copy:
            device.can_gather = method != "per-page"
        what = f"{method} rate, {page_bytes >> 10} KiB pages"
        copy = _scatter(cache, host)
        if failure := _check_bytes(copier, copy, cache, host):
            yield Row(what, CheckState.MISSING, failure, _HINT, needed=True)
            continue
        starts = partial(copier.download, copy), partial(copier.upload, copy)
        idle = [host.nbytes / _time_copy(start, device, None) for start in starts]
        busy = [host.nbytes / _time_copy(start, device, memory) for start in starts]
        yield _judge_rates(what, idle, busy, is_used=method != "per-page")


def _judge_rates(what: str, idle: Sequence[float], busy: Sequence[float], *, is_used: bool) -> Row:
    """Return the row for a method's bytes per second to the host and to the device, on an idle and on a busy GPU."""
    why = f"{idle[0] / 1e9:.1f} GB/s to the host and {idle[1] / 1e9:.1f} GB/s to the device"
    why += f"; {busy[0] / 1e9:.1f} and {busy[1] / 1e9:.1f} GB/s while kernels run"
    if not is_used:
        return Row(what, CheckState.OK, f"{why}; for comparison only")
    if min(idle) < _MIN_BYTES_PER_SECOND:
        return Row(what, CheckState.SLOW, why, "Check the PCIe link width and NUMA placement.")
    if min(busy) < _MIN_BYTES_PER_SECOND:
        hint = "Copies queue behind kernels. Check that CUDA_LAUNCH_BLOCKING and CUDA_DEVICE_MAX_CONNECTIONS are not 1."
        return Row(what, CheckState.SLOW, why, hint)
    return Row(what, CheckState.OK, why)


def _time_copy(start: Callable[[DeviceEvent], Future[None]], device: Device, load: torch.Tensor | None) -> float:
    """Return the mean seconds of a copy. With ``load``, kernels on the current stream keep rewriting that tensor meanwhile."""
    ready = device.record_event()
    ready.synchronize()

    def repeat() -> float:
        began = time.perf_counter()
        for _ in range(_NUM_ROUNDS):
            start(ready).result()
        return (time.perf_counter() - began) / _NUM_ROUNDS

    with ThreadPoolExecutor(1) as thread:
        timing = thread.submit(repeat)
        previous = ready
        while load is not None and not timing.done():
            for _ in range(_NUM_LOAD_KERNELS):
                load.add_(1)
            # Wait only for the batch of kernels before this one, so that the stream never runs empty.
            queued = device.record_event()
            previous.synchronize()
            previous = queued
        return timing.result()


def _scatter(cache: torch.Tensor, host: Bytes) -> PageCopy:
    """Pair all slots of ``host`` with random blocks of ``cache``."""
    blocks = np.random.default_rng(0).permutation(cache.shape[1])[: host.shape[1]]
    return PageCopy(list(cache), blocks, list(host), range(len(blocks)))


def _check_gpudirect(device: Device, cache: torch.Tensor, rdma: RdmaSettings) -> Row:
    hint = 'Only the device path rdma and "gpudirect": true need this.'
    registered = []
    refusals = []
    try:
        ports = [port for port in select_ports(discover(), rdma) if port.active and not port.iwarp]
        fd, offset = device.export_dma_buf(cache.view(-1))
    except (RuntimeError, KvferryError) as error:
        return Row("GPUDirect", CheckState.MISSING, str(error), hint)
    try:
        for port in ports:
            try:
                with closing(Adapter(port)) as adapter:
                    adapter.register_dma_buf(fd, offset, cache.nbytes).close()
                registered.append(str(port))
            except KvferryError as error:
                refusals.append(f"{error.what}: {error.why}")
    finally:
        os.close(fd)
    if not registered:
        return Row(
            "GPUDirect", CheckState.MISSING, "; ".join(refusals) or "the GPU exports a dma-buf, but no RDMA port is active", hint
        )
    why = "; ".join([f"registered GPU memory with {', '.join(registered)}", *refusals])
    return Row("GPUDirect", CheckState.OK, why, "Direct transfers skip the ports that refuse." if refusals else "")
