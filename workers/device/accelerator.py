"""Device adapters on torch's accelerator API. Untested on hardware.

kvferry creates its own streams, because one from torch could also be the engine's.
"""

from __future__ import annotations

import mmap
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import cache, cached_property, lru_cache
from math import gcd
from typing import Any, NamedTuple

import numpy as np
import torch

from kvferry.workers.device.base import Device, DeviceEvent
from kvferry.workers.device.cuda_calls import copy_rows, create_priority_stream, relax_capture_mode
from kvferry.workers.device.cuda_driver import allocate_virtual, call_driver, find_handle_types, load_driver
from kvferry.workers.device.pages import Bytes, DevicePages, Geometry, Indices, PageCopy, Rows, Spans, find_rows, view_host_memory
from kvferry.workers.device.pinning import split_at_chunks, split_extents
from kvferry.workers.device.small_copies import upload

# The maximum size of the temporary GPU buffer of a gather or scatter. It is limited because engines leave little memory free.
_MAX_BUFFER_BYTES = 16 << 20
# The smallest range that is worth a DMA copy of its own. On an H100, batched copies are reported to reach 5 to 7 GB/s below this
# size and 40 to 52 GB/s above it.
_MIN_DIRECT_BYTES = 28 << 10
_MAX_SMALL_DESCRIPTORS = 32  # Up to this many small DMA copies cost less than launching a gather kernel.

# Bounds the device memory of a gathered copy's temporary buffer and row indices. One block is always allowed, even if larger.
_MAX_GATHER_BYTES = 32 << 20
_WORD_TYPES = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
# Pinning a chunk of this size stalls the process's other CUDA calls for about 3 ms. Copies are split at chunk boundaries.
_PIN_CHUNK_BYTES = 32 << 20
_CopyExtents = Callable[[Indices, Indices, Indices], None]


class TorchDevice(Device):
    """Any accelerator that torch supports. torch has no portable way to pin existing memory, so subclasses add that."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        # Each copy direction has its own stream. The key is True for device-to-host copies.
        self._streams: dict[bool, torch.Stream] = {}

    def bind_thread(self) -> None:
        torch.accelerator.set_device_index(self._device)

    def record_event(self) -> DeviceEvent:
        return torch.accelerator.current_stream(self._device).record_event()

    def start_copy(self, copy: PageCopy, *, to_host: bool) -> DeviceEvent:
        # Set this thread's device permanently. Leaving a `with stream` block would switch back to device 0 and create a CUDA
        # context there.
        self.bind_thread()
        if to_host not in self._streams:
            self._streams[to_host] = self._open_stream(to_host=to_host)
        stream = self._streams[to_host]
        previous = self._get_stream()
        self._set_stream(stream)
        try:
            with torch.inference_mode():
                self.enqueue(copy, to_host=to_host)
            return self.record_event()
        except Exception:
            stream.synchronize()
            raise
        finally:
            self._set_stream(previous)

    def enqueue(self, copy: PageCopy, *, to_host: bool) -> None:
        """Queue a copy on the current stream, with one gather or scatter per layer and run of consecutive slots."""
        blocks = upload(np.array(copy.blocks, np.int64), self._device)
        runs = np.transpose(PageCopy((), range(len(blocks)), (), copy.slots).find_runs()).tolist()
        for pages, host in zip(copy.device, map(torch.from_numpy, copy.host), strict=True):
            max_rows = max(1, _MAX_BUFFER_BYTES // host.shape[1])
            for first, slot, count in runs:
                indices = blocks[first : first + count]
                chunks = host[slot : slot + count]
                for index, rows in zip(torch.split(indices, max_rows), torch.split(chunks, max_rows), strict=True):
                    gathered = pages.index_select(0, index) if to_host else pages.new_empty(rows.shape)
                    _copy_with_torch(rows, gathered, to_host, self.pin_chunk_bytes)
                    if not to_host:
                        pages.index_copy_(0, index, gathered)

    def allocate_pinned(self, nbytes: int) -> Bytes | None:
        return (
            None if self._device.type == "cpu" else torch.empty(nbytes, dtype=torch.uint8, device="cpu", pin_memory=True).numpy()
        )

    def pin(self, memory: Bytes) -> None:
        raise RuntimeError(f"kvferry has no adapter that pins memory for {self._device.type} devices")

    def unpin(self, memory: Bytes) -> None:
        pass

    def _open_stream(self, *, to_host: bool) -> Any:
        return torch.Stream(self._device)

    def _get_stream(self) -> Any:
        return torch.accelerator.current_stream(self._device)

    def _set_stream(self, stream: Any) -> None:
        torch.accelerator.set_stream(stream)


class _TorchCudaDevice(TorchDevice):
    """A device of any vendor that torch presents as CUDA. This uses only the streams and events of ``torch.cuda``."""

    def __init__(self, device: torch.device) -> None:
        super().__init__(device)
        self._cuda: Any = torch.cuda  # Typed as Any, because torch.cuda lacks some type annotations.

    def bind_thread(self) -> None:
        # Unlike torch.accelerator.set_device_index(), this call makes the CUDA context current even for device 0.
        self._cuda.set_device(self._device)

    def record_event(self) -> DeviceEvent:
        # Avoid torch.Event: waiting for one spins on a core, and freeing one opens a context on the freeing thread's device.
        event = self._cuda.Event(blocking=True)
        event.record(self._cuda.current_stream(self._device))
        recorded: DeviceEvent = event
        return recorded

    def _open_stream(self, *, to_host: bool) -> Any:
        return self._cuda.Stream(self._device)

    def _get_stream(self) -> Any:
        return self._cuda.current_stream(self._device)

    def _set_stream(self, stream: Any) -> None:
        self._cuda.set_stream(stream)


class KunlunDevice(_TorchCudaDevice):
    """The device adapter for Kunlun's XPUs, which have neither NVIDIA's driver nor, with torch 2.5, ``torch.accelerator``."""

    def pin(self, memory: Bytes) -> None:
        raise RuntimeError("kvferry has no adapter that pins memory for Kunlun devices")


class CudaDevice(_TorchCudaDevice):
    """The device adapter for CUDA, and for ROCm, which torch presents as CUDA.

    In a process that has loaded vLLM's kernels, whole blocks and large pages are copied by one ``swap_blocks_batch`` call.
    Otherwise a kernel gathers the pages into a contiguous device buffer, which is copied with ``cuMemcpy2D`` where the host side
    is strided.

    Attributes:
        has_batch_copy: Whether vLLM's kernels are loaded.
        can_gather: Whether to use the gather kernel for small pages. If it is false, ``swap_blocks_batch`` also copies small
            pages one by one.
    """

    pin_chunk_bytes = _PIN_CHUNK_BYTES

    def __init__(self, device: torch.device) -> None:
        super().__init__(device)
        has_kernel = hasattr(torch.ops._C_cache_ops, "swap_blocks_batch")
        self._copy_batch: Any = getattr(sys.modules.get("vllm._custom_ops"), "swap_blocks_batch", None) if has_kernel else None
        self.has_batch_copy = self._copy_batch is not None
        self.can_gather = True
        self._can_copy_rows = device.type == "cuda" and not torch.version.hip
        # For each copy direction, this keeps the arguments of the running asynchronous copy from being garbage-collected.
        self._descriptors: dict[bool, list[Any]] = {
            True: [],
            False: [],
        }

    def enqueue(self, copy: PageCopy, *, to_host: bool) -> None:
        if not self.has_batch_copy:
            copy_gathered(copy, self._device, None, to_host=to_host, chunk_bytes=self.pin_chunk_bytes)
            return
        descriptors = self._descriptors[to_host]
        descriptors.clear()

        def copy_extents(device: Indices, host: Indices, nbytes: Indices) -> None:
            device, host, nbytes = split_extents(device, host, nbytes, self.pin_chunk_bytes)
            if self._can_copy_rows and nbytes.mean() < _MIN_DIRECT_BYTES:
                found, is_left = find_rows(device, host, nbytes, copy.measure().spans.host_strides, self.pin_chunk_bytes)
                device = device[is_left]
                host = host[is_left]
                nbytes = nbytes[is_left]
                for rows in found:
                    self._copy_rows(rows, to_host=to_host)
            if len(nbytes):
                descriptors.append([*map(torch.from_numpy, (device, host, nbytes) if to_host else (host, device, nbytes))])
                self._copy_batch(*descriptors[-1])

        if self.can_gather and _should_gather(copy):
            # If the gather buffer does not fit in device memory, fall back to plain DMA below. Copying some pages twice is
            # harmless.
            with suppress(torch.OutOfMemoryError):
                copy_gathered(copy, self._device, copy_extents, to_host=to_host)
                return
        copy_extents(*copy.build_extents())

    def pin(self, memory: Bytes) -> None:
        self._call_runtime("cudaHostRegister", memory.ctypes.data, memory.nbytes, 0)

    def unpin(self, memory: Bytes) -> None:
        self._call_runtime("cudaHostUnregister", memory.ctypes.data)

    def allocate(self, like: DevicePages, nbytes: int) -> DevicePages:
        # Peers must be able to read the new memory in the same way as the KV cache array `like`. CUDA fixes the ways of sharing
        # memory (its handle types) at allocation, so copy them from `like`. For example, NVLink between GB200 trays needs a
        # fabric handle.
        self.bind_thread()
        handle_types = find_handle_types(like)
        return super().allocate(like, nbytes) if handle_types is None else allocate_virtual(like.device, nbytes, handle_types)

    def export_dma_buf(self, memory: DevicePages) -> tuple[int, int]:
        self.bind_thread()
        driver = load_driver()
        # Set SYNC_MEMOPS, so that a synchronous cudaMemcpy to this memory returns only once a NIC can see its bytes. Memory from
        # CUDA's virtual memory API rejects the attribute as unsupported. That error is ignored, because a hand-off waits for a
        # CUDA event after the writes before it lets the NIC read.
        (status,) = driver.cuPointerSetAttribute(
            1, driver.CUpointer_attribute.CU_POINTER_ATTRIBUTE_SYNC_MEMOPS, memory.data_ptr()
        )
        if status not in (driver.CUresult.CUDA_SUCCESS, driver.CUresult.CUDA_ERROR_NOT_SUPPORTED):
            raise RuntimeError(f"cuPointerSetAttribute failed with {status.name}")
        return export_cuda_memory(memory.data_ptr(), memory.nbytes)

    def flush_remote_writes(self) -> None:
        self.bind_thread()
        if self._needs_flush:
            driver = load_driver()
            target = driver.CUflushGPUDirectRDMAWritesTarget.CU_FLUSH_GPU_DIRECT_RDMA_WRITES_TARGET_CURRENT_CTX
            scope = driver.CUflushGPUDirectRDMAWritesScope.CU_FLUSH_GPU_DIRECT_RDMA_WRITES_TO_OWNER
            call_driver("cuFlushGPUDirectRDMAWrites", target, scope)

    @cached_property
    def _needs_flush(self) -> bool:
        """Whether kernels may miss a NIC's completed writes. Raises RuntimeError if so and the host cannot flush them."""
        driver = load_driver()
        (device,) = call_driver("cuCtxGetDevice")
        names = driver.CUdevice_attribute
        (ordering,) = call_driver("cuDeviceGetAttribute", names.CU_DEVICE_ATTRIBUTE_GPU_DIRECT_RDMA_WRITES_ORDERING, device)
        if ordering >= driver.CUGPUDirectRDMAWritesOrdering.CU_GPU_DIRECT_RDMA_WRITES_ORDERING_OWNER.value:
            return False
        (options,) = call_driver("cuDeviceGetAttribute", names.CU_DEVICE_ATTRIBUTE_GPU_DIRECT_RDMA_FLUSH_WRITES_OPTIONS, device)
        if not options & driver.CUflushGPUDirectRDMAWritesOptions.CU_FLUSH_GPU_DIRECT_RDMA_WRITES_OPTION_HOST.value:
            raise RuntimeError("this GPU neither orders GPUDirect RDMA writes nor supports cuFlushGPUDirectRDMAWrites")
        return True

    def _open_stream(self, *, to_host: bool) -> Any:
        return self._cuda.ExternalStream(_open_copy_stream(self._device, to_host), self._device)

    def _copy_rows(self, rows: Rows, *, to_host: bool) -> None:
        copy_rows(rows, self._cuda.current_stream(self._device).cuda_stream, to_host=to_host)

    def _call_runtime(self, name: str, *arguments: int) -> None:
        """Call the CUDA runtime on a temporary thread: a failure sets the thread's last error and would fail its next kernel."""

        def call() -> int:
            self.bind_thread()
            relax_capture_mode()
            return int(getattr(self._cuda.cudart(), name)(*arguments))

        with ThreadPoolExecutor(1) as thread:
            code = thread.submit(call).result()
        if code:
            raise RuntimeError(f"{name} failed with CUDA error {code}")


ADAPTERS: dict[str, type[TorchDevice]] = {"cuda": CudaDevice, "kunlun": KunlunDevice}
"""The adapter for each ``torch.device.type``, and for Kunlun, whose type is "cuda". Other types use :class:`TorchDevice`."""


@cache
def _open_copy_stream(_device: torch.device, _to_host: bool) -> int:
    """Return the handle of this process's stream for one direction of the copies on the current device.

    torch hands out 32 streams per priority in turn, so one of those could also be the engine's, and SGLang counts on being the
    only user of those with a high priority. The stream is never destroyed, because torch's allocators keep referring to it.
    """
    return create_priority_stream()


def export_cuda_memory(address: int, nbytes: int) -> tuple[int, int]:
    """Export a range of device memory, rounded to the host's page size, as a dma-buf. The device's context must be current.

    Returns:
        The descriptor, which the caller must close, and the offset of ``address`` in the dma-buf.

    Raises:
        RuntimeError: cuda-bindings or the driver is missing, or the driver refuses.
    """
    # Rounding the range to host pages cannot leave the GPU allocation, because torch allocates whole 2 MiB pages.
    offset = address % mmap.PAGESIZE
    size = -(-(offset + nbytes) // mmap.PAGESIZE) * mmap.PAGESIZE
    kind = load_driver().CUmemRangeHandleType.CU_MEM_RANGE_HANDLE_TYPE_DMA_BUF_FD
    (fd,) = call_driver("cuMemGetHandleForAddressRange", address - offset, size, kind, 0)
    return int(fd), offset


class _Bands(NamedTuple):
    """The indices with which a gather kernel collects a KV block from the device cache, for a copy to host memory.

    In host memory, a block consists of one or more contiguous parts of equal size, called *bands*. The kernel views the whole
    device cache as one 2-D tensor. ``rows[0]`` lists the tensor rows of each band of block 0, and ``rows[1]`` has their strides
    from one block to the next.
    """

    rows: Indices
    host: Indices
    host_strides: Indices


def _should_gather(copy: PageCopy) -> bool:
    """Return whether a gather kernel beats plain DMA, because the copy has many ranges that are small or reordered."""
    spans = copy.measure().spans
    if len(spans.sizes) * len(copy.blocks) <= _MAX_SMALL_DESCRIPTORS:
        return False
    return bool(spans.sizes.mean() < _MIN_DIRECT_BYTES) or _is_reordered(copy.measure())


@lru_cache(256)
def _is_reordered(geometry: Geometry) -> bool:
    """Return whether a block's byte ranges are adjacent on both the device and the host, but in different orders.

    Plain DMA cannot merge such ranges, and needs a descriptor for each.
    """
    device, _, host, _, sizes = geometry.spans
    return bool(np.isin(device + sizes, device).any() and np.isin(host + sizes, host).any())


def copy_gathered(
    copy: PageCopy, device: torch.device, copy_extents: _CopyExtents | None, *, to_host: bool, chunk_bytes: int = 0
) -> None:
    """Queue a copy through a contiguous device buffer on the current stream, because each DMA descriptor has a fixed cost.

    One kernel gathers or scatters the pages of all layers, whether or not they share an allocation. It indexes a tensor that
    spans the addresses from the first page to the last, and touches only the rows that it is given. ``copy_extents`` is the
    device's batched copy, if it has one. Without it, torch does the copies. They are then split at host addresses that are
    multiples of ``chunk_bytes``, because each such chunk is pinned separately.
    """
    start, num_rows, row_bytes, all_bands = _plan_gather(copy.measure())
    word = _WORD_TYPES[gcd(start, row_bytes, 8)]
    # Wrap the cache's address range in a storage that does not own its memory. torch has no public constructor for that.
    storage = torch._C._construct_storage_from_data_pointer(start, device, num_rows * row_bytes)
    memory = torch.empty(0, dtype=word, device=device).set_(storage).view(num_rows, -1)
    blocks = upload(np.array(copy.blocks, np.int64), device)[:, None]
    slots = np.asarray(copy.slots, np.int64)
    for bands in all_bands:
        first_rows, steps = upload(bands.rows, device)
        max_blocks = min(len(slots), max(1, _MAX_GATHER_BYTES // (first_rows.numel() * (row_bytes + 8))))
        buffer = memory.new_empty(max_blocks * first_rows.numel(), memory.shape[1])
        for first in range(0, len(slots), max_blocks):
            chosen = slice(first, first + max_blocks)
            index = torch.addcmul(first_rows, steps, blocks[chosen]).view(-1)
            rows = buffer[: len(index)]
            if to_host:
                torch.index_select(memory, 0, index, out=rows)
            gathered = rows.view(torch.uint8).view(len(bands.host), len(slots[chosen]), -1)
            _copy_buffer(gathered, bands, slots[chosen], copy_extents, to_host, chunk_bytes)
            if not to_host:
                memory.index_copy_(0, index, rows)


def _copy_buffer(
    buffer: torch.Tensor, bands: _Bands, slots: Indices, copy_extents: _CopyExtents | None, to_host: bool, chunk_bytes: int
) -> None:
    """Queue the copies between the device's gather ``buffer`` and the host staging ``slots``.

    ``buffer`` is ``[bands, blocks, bytes]``, where a band is a part of a block that is contiguous in host memory.
    """
    num_bands, num_blocks, nbytes = buffer.shape
    if copy_extents is not None:
        addresses = buffer.data_ptr() + np.arange(num_bands) * buffer.stride(0)
        sizes = np.full(num_bands, nbytes)
        copy_extents(*Spans(addresses, sizes, bands.host, bands.host_strides, sizes).build_extents(np.arange(num_blocks), slots))
        return
    runs = np.transpose(PageCopy((), np.arange(num_blocks), (), slots).find_runs()).tolist()
    for band, address, stride in zip(buffer, bands.host.tolist(), bands.host_strides.tolist(), strict=True):
        for first, slot, count in runs:
            host = torch.from_numpy(view_host_memory(address + slot * stride, (count, nbytes), (stride, 1)))
            _copy_with_torch(host, band[first : first + count], to_host, chunk_bytes)


def _copy_with_torch(host: torch.Tensor, device: torch.Tensor, to_host: bool, chunk_bytes: int) -> None:
    """Queue a copy between rows of pinned host memory and a contiguous device tensor, split at the edges of pinned chunks."""
    if host.is_contiguous():
        for part in split_at_chunks(host.data_ptr(), host.nbytes, chunk_bytes):
            pair = host.view(-1)[part], device.view(-1)[part]
            target, source = pair if to_host else pair[::-1]
            target.copy_(source, non_blocking=True)
        return
    # torch would pass strided rows through a temporary tensor in pageable memory, so use a pinned one.
    packed = torch.empty(host.shape, dtype=host.dtype, device="cpu", pin_memory=not device.is_cpu)
    if to_host:
        host.copy_(packed.copy_(device))
    else:
        device.copy_(packed.copy_(host), non_blocking=True)


# This LRU cache is large, because a client that sends KV layer by layer needs a separate entry for each layer.
@lru_cache(256)
def _plan_gather(geometry: Geometry) -> tuple[int, int, int, list[_Bands]]:
    """Plan how one gather kernel can read all layers' pages, by viewing the whole GPU cache as a single 2-D byte tensor.

    Returns that tensor's address, number of rows and bytes per row, and the indices of the rows that make up a block.
    """
    device, strides, host, host_strides, sizes = geometry.spans
    start = int(device.min())
    row_bytes = int(np.gcd.reduce(np.concatenate([device - start, strides, sizes])))
    counts = sizes // row_bytes
    first_rows = np.repeat((device - start) // row_bytes - counts.cumsum() + counts, counts) + np.arange(counts.sum())
    rows = np.stack([first_rows, np.repeat(strides // row_bytes, counts)])
    firsts = np.flatnonzero(np.append(True, (host[1:] != host[:-1] + sizes[:-1]) | (np.diff(host_strides) != 0)))
    widths = np.add.reduceat(counts, firsts)
    bands = []
    for width in set(widths.tolist()):
        alike = rows.compress(np.repeat(widths == width, widths), axis=1).reshape(2, -1, 1, width)
        bands.append(_Bands(alike, host[firsts[widths == width]], host_strides[firsts[widths == width]]))
    return start, int((rows[0] + rows[1] * (geometry.num_blocks - 1)).max()) + 1, row_bytes, bands
