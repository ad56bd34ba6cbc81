"""Presents the host pool of SGLang's HiCache as a paged cache of opaque bytes, whatever its ``--hicache-mem-layout``."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch

from kvferry.errors import LayoutMismatchError, Stage, Where
from kvferry.workers.device.pages import Bytes

__all__ = ["view_host_pool"]


def view_host_pool(pool: Any) -> list[Bytes]:
    """Return one array ``[1, pages, page_size, 1, bytes]`` for each of the contiguous spans that make up a page.

    Raises:
        LayoutMismatchError: The spans differ in size, are not evenly spaced, or are not all in ``pool.kv_buffer``.
    """
    size, num_pages, buffer = pool.page_size, pool.size // pool.page_size, pool.kv_buffer
    if isinstance(buffer, torch.Tensor) and buffer.is_contiguous() and num_pages > 1:
        memory = buffer.view(-1).view(torch.uint8).numpy()
        spans = [pool.get_page_buffer_meta(torch.arange(size) + page * size) for page in (0, 1, num_pages - 1)]
        first, second, last = (np.array(addresses) - buffer.data_ptr() for addresses, _ in spans)
        (nbytes, *other_sizes), strides = set(spans[0][1]), second - first
        is_regular = not other_sizes and nbytes % size == 0 and np.array_equal(first + (num_pages - 1) * strides, last)
        if is_regular and first.min() >= 0 and last.max() + nbytes <= len(memory):
            shape = (1, num_pages, size, 1, nbytes // size)
            return [
                np.ndarray(shape, np.uint8, memory, offset, (0, stride, nbytes // size, 0, 1))
                for offset, stride in zip(first.tolist(), strides.tolist(), strict=True)
            ]
    raise LayoutMismatchError(
        f"the kvferry HiCache backend does not support {type(pool).__name__} with the layout {pool.layout}",
        where=Where(stage=Stage.ATTACH),
        why="its pages are not equal spans of one buffer",
    )
