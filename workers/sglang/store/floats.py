"""Searches the pages of HiCache's host pools for NaN and infinity, so that they do not enter the store.

This needs no logits, which pipeline stages and context-parallel ranks do not all see, and no time on the device.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch

from kvferry.workers.device.pages import Bytes
from kvferry.workers.sglang.store.host_pool import list_pages, view_host_pool

# The lowest bit pattern that is not finite. All higher ones without the sign bit are not finite either.
_MIN_NON_FINITE = {
    torch.float32: 0x7F80_0000,
    torch.bfloat16: 0x7F80,
    torch.float16: 0x7C00,
    torch.float8_e5m2: 0x7C,
    torch.float8_e4m3fn: 0x7F,
}
# SGLang keeps these values of --kv-cache-dtype as bytes. ROCm has other encodings under the same names.
_FP8_DTYPES = {} if torch.version.hip else {"fp8_e4m3": torch.float8_e4m3fn, "fp8_e5m2": torch.float8_e5m2}
# Subclasses are left out, because they add quantization scales or rearrange pages.
_ATTENTION_POOLS = ("MHATokenToKVPoolHost", "AsymmetricMHATokenToKVPoolHost", "MLATokenToKVPoolHost")


class FloatPages:
    """A host pool's pages as floating-point values. ``kv_cache_dtype`` is SGLang's setting.

    Attributes:
        is_readable: Whether the pool's format is known. Otherwise :meth:`count_finite` finds nothing wrong.
    """

    def __init__(self, pool: Any, kv_cache_dtype: str) -> None:
        views = _list_views(pool, kv_cache_dtype)
        self.is_readable = bool(views) and all(dtype in _MIN_NON_FINITE for _, dtype in views)
        self._pool = pool
        self._views = views if self.is_readable else []

    def count_finite(self, keys: Sequence[str], host_indices: Any) -> int:
        """Return how many of the pages for ``keys`` come before the first one with NaN or infinity."""
        for index, page in enumerate(list_pages(self._pool, host_indices, len(keys))):
            if not all(_is_finite(pages[page], dtype) for pages, dtype in self._views):
                return index
        return len(keys)


def _list_views(pool: Any, kv_cache_dtype: str) -> list[tuple[Bytes, torch.dtype]]:
    """Return a pool's memory as arrays of bytes whose first axis is the page, each with the dtype of its values."""
    kind = type(pool).__name__
    if kind in _ATTENTION_POOLS:
        dtype = _FP8_DTYPES.get(kv_cache_dtype, pool.dtype) if pool.dtype == torch.uint8 else pool.dtype
        return [(span, dtype) for span in view_host_pool(pool)]
    if kind == "MambaPoolHost" and pool.layout.startswith("page_first") and not pool.slot_state_buffers:
        states = (*pool.conv_buffer, pool.temporal_buffer)
        return [(each.view(torch.uint8).numpy(), each.dtype) for each in states if each.numel()]
    return []


def _is_finite(page: Bytes, dtype: torch.dtype) -> bool:
    # The maxima of the bit patterns find the positive and the negative values without a temporary array.
    limit = _MIN_NON_FINITE[dtype]
    sign_bit = 1 << (8 * dtype.itemsize - 1)
    max_positive = int(page.view(np.dtype(f"i{dtype.itemsize}")).max())
    max_negative = int(page.view(np.dtype(f"u{dtype.itemsize}")).max())
    return max_positive < limit and max_negative < sign_bit | limit
