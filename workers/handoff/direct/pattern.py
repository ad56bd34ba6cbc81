"""The test pattern that two ranks transfer before they trust a direct path, which can deliver garbage without any error."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import replace
from typing import Any

import numpy as np
import numpy.typing as npt

from kvferry.layout import Axis, Layout
from kvferry.workers.device.base import DeviceEvent
from kvferry.workers.device.cache_map import CacheMap
from kvferry.workers.device.copier import Copier
from kvferry.workers.device.pages import Bytes, PageCopy, view_slots


def make_pattern(layout: Layout) -> Bytes:
    """Return one block of known bytes in ``layout``, which ranks transfer and compare to test an RDMA or NIXL path.

    A byte depends only on its model-wide layer and head and on its offset within that head's vector, so sender and receiver
    expect the same values whatever their sharding, axis order and block size. K and V get the same bytes, because vLLM may
    arrange them within a page differently from the declared layout (see ``formats.with_token_order``).

    No byte is zero, so zeroed memory cannot pass the test. No float is infinite or NaN, because the pattern is received into a
    real cache block, where attention kernels may later read what is left of it.
    """
    if layout.layer_dims:
        one = replace(layout, layers=1, windows=(), layer_dims=(), layer_order=())
        layers = [replace(one, first_layer=layout.first_layer + n, head_dim=layout.layer_dims[n]) for n in layout.layer_order]
        return np.concatenate([make_pattern(layer) for layer in layers])
    varying = {Axis.LAYER: layout.held_layers, Axis.HEAD: layout.held_heads}
    *grids, byte = np.ix_(*(varying.get(axis, range(1)) for axis in layout.order), range(layout.row_bytes))
    mixed: npt.NDArray[Any] = byte.astype(np.uint32)
    for axis in varying:
        mixed = (mixed ^ (mixed >> 15)) * np.uint32(0x9E3779B1) + grids[layout.order.index(axis)].astype(np.uint32)
    values = (mixed * np.uint32(0x85EBCA6B) >> 16) % 63 + 1
    shape = *replace(layout, blocks=1).pool_shape[:-1], layout.row_bytes
    return np.broadcast_to(values.astype(np.uint8), shape).flatten()


class Pattern:
    """Writes and checks the known bytes with which ranks test an RDMA or NIXL path between their KV caches.

    It has its own host buffers, so it never waits for a staging slot.
    """

    def __init__(self, copier: Copier, cache: CacheMap) -> None:
        self._copier = copier
        self._cache = cache
        self._layout = replace(cache.layout, blocks=1)
        self._expected = make_pattern(self._layout)

    def write_spare(self) -> Future[None]:
        copy = PageCopy([self._cache.allocations[-1][None]], [0], [self._expected.reshape(1, -1)], [0])
        return self._copier.upload(copy, self._copier.device.record_event())

    def clear(self, block: int, after: DeviceEvent) -> Future[None]:
        """Zero a block before a test transfer, so that a pattern left by an earlier test cannot make this test pass."""
        return self._copier.upload(self._pair(block, np.zeros_like(self._expected)), after)

    def read(self, block: int, after: DeviceEvent) -> tuple[Future[None], Callable[[], int]]:
        """Start copying a block to the host. Return the copy's future, and a function to call once the copy is done.

        The function counts the bytes that differ from the test pattern.
        """
        found = np.zeros_like(self._expected)
        return self._copier.download(self._pair(block, found), after), lambda: int(np.count_nonzero(found != self._expected))

    def _pair(self, block: int, host: Bytes) -> PageCopy:
        pages = self._cache.pages
        return PageCopy(pages, [block], view_slots(host, self._layout, split_tensors=len(pages) > self._layout.layers), [0])
