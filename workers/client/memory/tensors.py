"""Checks a caller's KV tensors against a spec, and addresses them by block."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, TypeAlias

import numpy as np

from kvferry.errors import InvalidRequestError
from kvferry.workers.client.memory.aliasing import find_duplicates, require_equal_pages
from kvferry.workers.client.memory.arrays import (
    Array,
    as_array,
    as_integers,
    copy_rows,
    is_array,
    record_events,
    require_writable,
    wait_for,
)
from kvferry.workers.client.spec import KVSpec, get_dtype_name
from kvferry.workers.device.pages import DevicePages, Indices

KV: TypeAlias = Any
"""One array ``[layers, 2, ...]``, or nested sequences in place of those axes, such as a list of (K, V) pairs."""

Integers: TypeAlias = Sequence[int] | Array


class KVTensors:
    """A view of the caller's KV tensors, validated against ``spec``. Error messages refer to the tensors as ``name``.

    Create it on the thread that queued the kernels which use the tensors, so that copies wait for those kernels.

    Args:
        num_tokens: If given, each K and V must be ``[num_tokens, heads, head_dim]``. Otherwise it is a paged cache,
            ``[blocks, block_tokens, heads, head_dim]``, or with a head-major spec ``[blocks, heads, block_tokens, head_dim]``.
        is_kept: Whether the view outlives the client call, as for a registered cache. GPU tensors must then be torch tensors,
            because hand-offs cannot wait for another framework's later kernels.

    Raises:
        InvalidRequestError: An axis or the dtype differs from the spec. The error's ``field`` says which.
    """

    def __init__(
        self, spec: KVSpec, kv: KV, name: str, num_tokens: int | None = None, *, writable: bool = False, is_kept: bool = False
    ) -> None:
        self._spec = spec
        self._is_kept = is_kept
        self._is_head_major = spec.head_major and num_tokens is None
        layout = spec.layout
        middle: dict[str, int | None] = {"tokens": num_tokens, "heads": layout.heads}
        if num_tokens is None:
            page = [("block_tokens", layout.block_tokens), ("heads", layout.heads)]
            middle = {"blocks": None, **dict(page[::-1] if spec.head_major else page)}
        self._axes = {"layers": layout.layers, "tensors": layout.tensors, **middle, "head_dim": layout.head_dim}
        # The caller's arrays, viewed with the block axis first. A key is the array's position in the caller's nested lists: (),
        # (layer,) or (layer, K/V index).
        self._parts: dict[tuple[int, ...], Array] = {}
        for index, array in self._walk(kv, (), name):
            if writable:
                require_writable(array, name)
            part = as_integers(array)
            if num_tokens is not None:
                count = num_tokens // layout.block_tokens
                size = layout.block_tokens
                part = part[..., : count * size, :, :].reshape(*part.shape[:-3], count, size, *part.shape[-2:])
            for axis in range(part.ndim - 4, 0, -1):
                part = part.swapaxes(axis, axis - 1)
            self._parts[index] = part
        self.num_blocks = min(map(len, self._parts.values()))
        self.events = record_events(self._parts.values())

    def check_blocks(self, blocks: Integers, *, distinct: bool = False) -> Indices:
        """Return a copy of the block IDs. Raises InvalidRequestError unless all of them are in this cache."""
        return check_blocks(blocks, self.num_blocks, distinct=distinct)

    def copy(self, blocks: Indices, pool: Array, slots: Indices, *, to_pool: bool) -> None:
        """Copy this cache's ``blocks`` to or from the blocks ``slots`` of the sidecar's ``pool``.

        ``pool`` is an integer array ``[blocks, layers, tensors, block_tokens, heads, head_dim]``.
        """
        if self._is_head_major:
            pool = pool.swapaxes(-3, -2)
        if not to_pool and len(self._parts) > 1:
            require_equal_pages(find_duplicates(self._parts.items()), lambda index: pool[(slots, *index)])
        wait_for(self.events)
        for index, part in self._parts.items():
            pages = pool[(slice(None), *index)]
            copy_rows(*((pages, slots, part, blocks) if to_pool else (part, blocks, pages, slots)))

    def view_pages(self) -> list[DevicePages]:
        """Return each layer's K and V as bytes, ``[blocks, page_bytes]``. Raises InvalidRequestError if a page has gaps."""
        pages = [part[(slice(None), *index)] for part in self._parts.values() for index in np.ndindex(*part.shape[1:-3])]
        if not self.num_blocks or len({str(getattr(each, "device", "cpu")) for each in pages}) > 1:
            raise InvalidRequestError("the cache must have at least one block and be on one device", field="cache")
        on_host = isinstance(pages[0], np.ndarray)
        if not all(each[0].flags.c_contiguous if on_host else each[0].is_contiguous() for each in pages):
            page = ", ".join(list(self._axes)[-3:])
            raise InvalidRequestError(f"each [{page}] page of the cache must be contiguous", field="cache")
        if on_host:
            return [each.reshape(len(each), -1).view(np.uint8) for each in pages]
        import torch

        return [each.view(len(each), -1).view(torch.uint8) for each in pages]

    def _walk(self, kv: KV, index: tuple[int, ...], name: str) -> Iterator[tuple[tuple[int, ...], Array]]:
        axes = list(self._axes)[len(index) :]
        kv = as_array(kv, name, allows_gpu=not self._is_kept)
        if is_array(kv):
            if (dtype := get_dtype_name(kv.dtype)) != self._spec.dtype_name:
                raise InvalidRequestError(f"{name} has dtype {dtype}, expected {self._spec.dtype_name}", field="dtype")
            if kv.ndim != len(axes):
                raise InvalidRequestError(f"{name} has the shape {list(kv.shape)}, expected [{', '.join(axes)}]", field="shape")
            for axis, size in zip(axes, kv.shape, strict=True):
                self._check_axis(axis, size, name)
            yield index, kv
        elif len(index) < 2 and isinstance(kv, list | tuple):
            self._check_axis(axes[0], len(kv), name)
            for number, item in enumerate(kv):
                yield from self._walk(item, (*index, number), f"{name}[{number}]")
        else:
            raise InvalidRequestError(
                f"{name} is a {type(kv).__name__}, expected a numpy array, or a torch or DLPack tensor", field=name
            )

    def _check_axis(self, axis: str, size: int, name: str) -> None:
        if self._axes[axis] is None:
            self._axes[axis] = size
        if size != self._axes[axis]:
            hint = f"The axes are [{', '.join(self._axes)}]."
            raise InvalidRequestError(f"{name} has {axis}={size}, expected {self._axes[axis]}", hint=hint, field=axis)


def check_blocks(blocks: Integers, num_blocks: int, *, distinct: bool = False) -> Indices:
    """Return a copy of the block IDs. Raises InvalidRequestError unless all of them are below ``num_blocks``."""
    ids = np.array(blocks.tolist() if hasattr(blocks, "tolist") else blocks)
    if ids.ndim != 1 or (ids.size and ids.dtype.kind not in "iu"):
        raise InvalidRequestError("blocks must be a flat sequence of integers", field="blocks")
    if (outside := ids[(ids < 0) | (ids >= num_blocks)]).size:
        raise InvalidRequestError(f"block {outside[0]} is outside the cache of {num_blocks} blocks", field="blocks")
    if distinct and len(set(ids.tolist())) < len(ids):
        raise InvalidRequestError("the blocks to write must be distinct", field="blocks")
    return ids.astype(np.int64)
