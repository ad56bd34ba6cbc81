"""Lets vLLM's ``OffloadingConnector`` run on a CPU, through its plug-in point for offloading specs.

The stock spec refuses every platform but CUDA and XPU. This one keeps its scheduler, index and eviction, and replaces only the
worker that copies pages. It supports one block per chunk, which is the connector's default.
"""

from __future__ import annotations

import os
from concurrent.futures import Future, ThreadPoolExecutor, wait
from itertools import accumulate, pairwise
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from vllm.platforms import current_platform
from vllm.v1.kv_offload.base import OffloadingWorker, TransferResult
from vllm.v1.kv_offload.cpu.spec import CPUOffloadingSpec

_MAX_THREADS = 4  # As many as kvferry copies with.
_Pages = NDArray[np.int8]
_Copy = tuple[_Pages, _Pages]


class HostOffloadingSpec(CPUOffloadingSpec):  # type: ignore[misc]
    """vLLM's ``CPUOffloadingSpec``, which is unchanged on a GPU."""

    def get_worker(self, kv_caches: Any) -> Any:
        return _HostWorker(kv_caches, self.num_chunks) if current_platform.is_cpu() else super().get_worker(kv_caches)


class _HostWorker(OffloadingWorker):  # type: ignore[misc]
    """Copies on threads that release the GIL. Stores run in the background, and loads end within the step that starts them."""

    def __init__(self, kv_caches: Any, num_chunks: int) -> None:
        self._groups = kv_caches.group_data_refs
        self._cache = [each.tensor.view(torch.int8).view(-1, each.page_size_bytes).numpy() for each in kv_caches.tensors]
        # Filling the store maps its pages now, as pinning does on a GPU.
        self._store = [np.full((num_chunks, pages.shape[1]), 0, np.int8) for pages in self._cache]
        self._num_threads = min(_MAX_THREADS, len(os.sched_getaffinity(0)))
        self._threads = ThreadPoolExecutor(self._num_threads)
        self._jobs: dict[int, list[Future[None]]] = {}

    def submit_store(self, job_id: int, src_spec: Any, dst_spec: Any) -> bool:
        copies = [(stored, cached) for cached, stored in self._pair_pages(src_spec, dst_spec)]
        self._jobs[job_id] = [self._threads.submit(_copy, copies)]
        return True

    def submit_load(self, job_id: int, src_spec: Any, dst_spec: Any, expedited: bool = False) -> bool:
        copies = self._pair_pages(dst_spec, src_spec)
        step = self._num_threads
        self._jobs[job_id] = [self._threads.submit(_copy, copies[first::step]) for first in range(step)]
        self.wait({job_id})
        return True

    def get_finished(self) -> list[Any]:
        finished = [job_id for job_id, parts in self._jobs.items() if all(part.done() for part in parts)]
        return [TransferResult(job_id, not any(part.exception() for part in self._jobs.pop(job_id))) for job_id in finished]

    def wait(self, job_ids: set[int]) -> None:
        wait([part for job_id in job_ids for part in self._jobs.get(job_id, ())])

    def make_compute_wait(self, job_ids: set[int]) -> None:
        """Block until the copies have ended, because a CPU has no stream that could wait for them. vLLM 0.36 requires this."""
        self.wait(job_ids)

    def shutdown(self) -> None:
        self._threads.shutdown()

    def _find_blocks(self, cached: Any) -> tuple[list[int], list[int]]:
        """Return the block IDs of a transfer, and their number in each group. vLLM 0.35 passes the pages' addresses instead."""
        if hasattr(cached, "block_ids"):
            return cached.block_ids, cached.group_sizes
        block_ids = []
        start = 0
        for layers, count in zip(self._groups, cached.group_block_counts, strict=True):
            pages = self._cache[layers[0].tensor_idx]
            block_ids += ((cached.ptrs[start : start + count] - pages.ctypes.data) // pages.strides[0]).tolist()
            start += count * len(layers)
        return block_ids, cached.group_block_counts

    def _pair_pages(self, cached: Any, stored: Any) -> list[_Copy]:
        """Return each page of the blocks in ``cached`` with its page in the store."""
        block_ids, group_sizes = self._find_blocks(cached)
        blocks = list(zip(block_ids, stored.block_ids, strict=True))
        bounds = pairwise(accumulate(group_sizes, initial=0))
        return [
            (self._cache[layer.tensor_idx][block], self._store[layer.tensor_idx][chunk])
            for layers, (start, end) in zip(self._groups, bounds, strict=True)
            for layer in layers
            for block, chunk in blocks[start:end]
        ]


def _copy(copies: list[_Copy]) -> None:
    for destination, source in copies:
        np.copyto(destination, source)
