"""Views the host pools of SGLang's HiCache as opaque bytes, whatever their ``--hicache-mem-layout``, and copies KV pages."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch

from kvferry.errors import LayoutMismatchError, Stage, Where
from kvferry.workers.client.memory.arrays import Array, copy_rows
from kvferry.workers.device.pages import Bytes, Indices
from kvferry.workers.session.sharing import Share

# For some models, such as DeepSeek V4, HiCache's main host pool holds no data. Each of its pages is then stored as a placeholder
# of this many zero bytes. Do not change it, because the keys of stored blocks depend on it.
_MARKER_BYTES = 64 << 10


def count_rows(pool: Any) -> int:
    """Return ``rows`` such that each contiguous part of a HiCache host page has the shape ``[rows, KV heads, bytes]``.

    For example, the ``layer_first`` layout has one row per token. Returns 0 if the layout is unknown.
    """
    # Treat the layout of any subclass of these host pools as unknown, because subclasses add quantization scales or rearrange
    # pages.
    if type(pool).__name__ not in ("MHATokenToKVPoolHost", "AsymmetricMHATokenToKVPoolHost") or pool.storage_format_tag:
        return 0
    if pool.layout in ("page_first", "page_first_direct"):
        return int(pool.page_size * pool.layer_num)
    return {"layer_first": int(pool.page_size), "page_head": 1}.get(pool.layout, 0)


def view_host_pool(pool: Any) -> list[Bytes]:
    """Return byte views of a HiCache host pool's memory, one for each contiguous part of a page.

    Each view has the shape ``[pages, rows, bytes]``, where a row spans all of this rank's KV heads.

    Some pools hold no data, and only allocate page numbers for other pools. They get one view of zeros, which is stored just to
    mark a page as present.

    Raises:
        LayoutMismatchError: The pages have no constant stride, or lie outside the pool's buffers.
    """
    size = pool.page_size
    num_pages = pool.size // pool.page_size
    if not pool.layer_num:
        nbytes = -(-_MARKER_BYTES // size) * size
        return [np.ndarray((num_pages, 1, nbytes), np.uint8, np.zeros(nbytes, np.uint8), 0, (0, 0, 1))]
    if pool.kv_buffer is not None and num_pages > 1:
        metas = [pool.get_page_buffer_meta(torch.arange(size) + page * size) for page in (0, 1, num_pages - 1)]
        (first, second, last) = (np.ravel(addresses) for addresses, _ in metas)
        sizes = np.ravel(metas[0][1])
        if np.array_equal(first + (num_pages - 1) * (second - first), last) and sizes.sum() % size == 0:
            buffers = _list_buffers(pool)
            num_rows = count_rows(pool) or 1
            spans = [
                np.ndarray((num_pages, num_rows, nbytes // num_rows), np.uint8, memory, offset, (stride, nbytes // num_rows, 1))
                for address, stride, nbytes in zip(first.tolist(), (second - first).tolist(), sizes.tolist(), strict=True)
                for memory in buffers
                if 0 <= (offset := address - memory.ctypes.data) <= len(memory) - (num_pages - 1) * stride - nbytes
            ]
            if len(spans) == len(sizes):
                return spans
    raise LayoutMismatchError(
        f"the kvferry HiCache backend does not support {type(pool).__name__} with the layout {pool.layout}",
        where=Where(stage=Stage.ATTACH),
        why="its pages are not evenly spaced spans of its buffers",
    )


def view_heads(pool: Any) -> list[Bytes]:
    """Return views of a HiCache host pool's KV that can be indexed by attention head.

    A page may consist of several contiguous byte ranges, and each gets one view of shape ``[pages, heads, rows, bytes]``. A row
    is a contiguous piece of one head's data. If the layout's head axis is unknown, all data counts as one head.
    """
    return [_move_heads(span, pool.head_num if count_rows(pool) else 1) for span in view_host_pool(pool)]


def view_states(pool: Any, tp_size: int, sections: list[int], axis: int) -> list[Bytes]:
    """View a host pool of recurrent states as arrays ``[pages, heads, rows, bytes]``. Return [] if their sharding is unknown.

    A head here is the smallest slice of the states that any TP size could give to a rank. The convolution state's channels
    consist of separately sharded sections with the sizes ``sections``, and ``axis`` is that state's channel axis.
    """
    device = pool.buffer_info
    # Splitting a recurrent state by head requires knowing the order of its elements in the host pool. That is known only if the
    # state tensors on the device are contiguous, because the host pool then has the same order.
    is_dense = all(each[0, 0].is_contiguous() for each in (*device.conv, device.temporal))
    if not (sections and is_dense and pool.temporal_buffer.numel()) or len(pool.conv_buffer) > 1 or pool.slot_state_buffers:
        return []
    # View Mamba's convolution and SSM (temporal) states as bytes. Their shapes are [slots, layers, 1, ...] and [slots, layers, 1,
    # heads, ...].
    conv, temporal = (each.view(torch.uint8).numpy() for each in (pool.conv_buffer[0], pool.temporal_buffer))
    num_heads = math.gcd(*sections, temporal.shape[3] * tp_size)
    num_channels = pool.conv_buffer[0].shape[3 + axis]
    if num_heads % tp_size or num_channels * tp_size != sum(sections):
        return []
    conv = conv.reshape(len(conv), math.prod(conv.shape[1 : 3 + axis]), num_channels, -1)
    states = [*np.split(conv, np.cumsum(sections[:-1], dtype=int) // tp_size, axis=2), temporal]
    return [_move_heads(each, num_heads // tp_size) for each in states]


def list_pages(pool: Any, host_indices: Any, num_pages: int) -> Indices:
    """Return the page numbers of the token slots in ``host_indices``, which has equally many slots for each page."""
    pages: Indices = host_indices.reshape(num_pages, -1)[:, 0].numpy() // pool.page_size
    return pages


@dataclass(frozen=True, slots=True)
class KVPages:
    """Copies ``pages`` of HiCache's main host pool to or from store blocks. ``share`` selects this rank's slice of each block."""

    spans: Sequence[Bytes]
    pages: Indices
    share: Share
    events = ()

    def copy(self, blocks: Indices, pool: Array, slots: Indices, *, to_pool: bool) -> None:
        pool = pool.view(np.uint8).reshape(len(pool), -1)
        pages = self.pages[blocks]
        start = 0
        for span in self.spans:
            end = start + span[0].size * self.share.num_parts
            ours = pool[:, start:end].reshape(len(pool), span.shape[1], self.share.num_parts, -1)[:, :, self.share.part]
            copy_rows(*((ours, slots, span, pages) if to_pool else (span, pages, ours, slots)))
            start = end


def _move_heads(span: Bytes, num_heads: int) -> Bytes:
    return span.reshape(*span.shape[:2], num_heads, -1).swapaxes(1, 2)


def _list_buffers(pool: Any) -> list[Bytes]:
    buffers = pool.get_hybrid_pool_buffer() if hasattr(pool, "get_hybrid_pool_buffer") else [pool.kv_buffer]
    return [each.view(-1).view(torch.uint8).numpy() for each in buffers if each.is_contiguous()]
