"""Stores the pages of HiCache's additional host pools: sliding windows, recurrent states, sparse-attention indexers.

A page is spread over as many of the store's fixed-size blocks as it needs. It holds the data of all ranks on a host, ordered by
head if the pool is sharded by head, and otherwise by rank. Changing that order or the block keys would make existing stored pages
unusable.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch

from kvferry.common.protocol.extra_keys import ExtraKeys
from kvferry.workers.client.memory.arrays import Array, copy_rows
from kvferry.workers.client.store.parts import PartClient
from kvferry.workers.device.pages import Bytes, Indices
from kvferry.workers.sglang.compat.storage import MHATokenToKVPoolHost, read_conv_sections
from kvferry.workers.sglang.store.formats import POOLS, Sharding, locate_shard, share_by_rank, share_host_pool
from kvferry.workers.sglang.store.host_pool import list_pages, view_heads, view_states

_MAX_CALL_BYTES = 64 << 20


class ExtraPool:
    """Stores one rank's pages of an additional HiCache host pool, such as Mamba states. ``num_ranks`` ranks share each page.

    Each method returns the number of leading pages that it has found or copied, or raises KvferryError.

    ``draft`` identifies the server's draft model. It is hashed into the keys, because any pool may hold its layers.
    """

    def __init__(self, client: PartClient, config: Any, name: str, pool: Any, num_ranks: int, draft: str = "") -> None:
        share = share_host_pool(config, name, pool, num_ranks)
        self._client = client
        self._pool = pool
        self._pages: _HeadPages | _FlatPages
        if isinstance(pool, MHATokenToKVPoolHost):
            self._pages = _HeadPages(view_heads(pool))
        elif share and POOLS[name] is Sharding.RECURRENT:
            self._pages = _HeadPages(view_states(pool, config.tp_size, *read_conv_sections()))
        else:
            self._pages = _FlatPages(pool)
        self._share = share or share_by_rank(config, num_ranks)
        self._block_bytes = client.spec.layout.block_bytes
        whole_bytes = self._pages.nbytes * self._share.num_parts
        self._blocks_per_page = -(-whole_bytes // self._block_bytes)
        self._start = self._pages.nbytes * self._share.part
        # Several ranks may each write one part of a stored SGLang page. The page must fill a whole number of store blocks, so the
        # rank with the last part pads it with zeros.
        is_last = self._share.part == self._share.num_parts - 1
        self._part_bytes = self._blocks_per_page * self._block_bytes - self._start if is_last else self._pages.nbytes
        index, size = locate_shard(self._share)
        owners = f"{self._share.pool_layout.heads} {'heads' if share else 'ranks'} {index}/{size}"
        described = f"{name}, {owners}, {pool.layout} {_name_dtypes(pool)} {pool.storage_format_tag or 'plain'} {whole_bytes}"
        self._keys = ExtraKeys(f"{described}, draft {draft}" if draft else described, self._blocks_per_page)

    def lookup(self, keys: Sequence[str], *, skip_objects: bool = False) -> int:
        return self._client.read(keys, None, extra=self._keys, skip_objects=skip_objects) // self._blocks_per_page

    def put(self, keys: Sequence[str], host_indices: Any) -> int:
        for batch, pages, parts in self._split(keys, host_indices) if self._share.is_writer else ():
            self._pages.gather(pages, parts.rows[:, : self._pages.nbytes])
            self._client.write(batch, parts, self._share, self._keys)
        return len(keys)

    def get(self, keys: Sequence[str], host_indices: Any) -> int:
        num_read = 0
        for batch, pages, parts in self._split(keys, host_indices):
            count = self._client.read(batch, parts, extra=self._keys) // self._blocks_per_page
            self._pages.scatter(pages[:count], parts.rows[:count, : self._pages.nbytes])
            num_read += count
            if count < len(batch):
                break
        return num_read

    def _split(self, keys: Sequence[str], host_indices: Any) -> Iterator[tuple[Sequence[str], Indices, _Parts]]:
        """Split ``keys`` into batches, to limit the bytes in each call to the KV store.

        For each batch, yield its keys, their page indices in SGLang's host pool, and a zeroed staging buffer. All ranks must form
        the same batches, because each writes its shard of the same stored blocks.
        """
        size = max(1, _MAX_CALL_BYTES // (self._blocks_per_page * self._block_bytes))
        pages = list_pages(self._pool, host_indices, len(keys))
        for first in range(0, len(keys), size):
            batch = keys[first : first + size]
            rows = np.zeros((len(batch), self._part_bytes), np.uint8)
            yield batch, pages[first : first + size], _Parts(rows, self._start, self._blocks_per_page)


def _name_dtypes(pool: Any) -> str:
    """Return a host pool's dtypes as text. A Mamba pool has two, because its ``dtype`` covers only the convolution state."""
    return f"{pool.dtype} {pool.temporal_buffer.dtype}" if hasattr(pool, "temporal_buffer") else str(pool.dtype)


@dataclass(frozen=True, slots=True)
class _Parts:
    """Copies one rank's share of HiCache pages to or from the KV store.

    A stored page concatenates the shares of a host's ranks, and may span several store blocks. This rank's share begins at byte
    ``start`` of each stored page. ``rows[i]`` is the local buffer for its share of page ``i``.
    """

    rows: Bytes
    start: int
    blocks_per_page: int
    events = ()

    def copy(self, blocks: Indices, pool: Array, slots: Indices, *, to_pool: bool) -> None:
        pool = pool.view(np.uint8).reshape(len(pool), -1)
        (pages, places) = np.divmod(blocks, self.blocks_per_page)
        size = pool.shape[1]
        end = self.start + self.rows.shape[1]
        for place in range(self.start // size, -(-end // size)):
            low = max(self.start, place * size)
            high = min(end, (place + 1) * size)
            chosen = places == place
            stored = pool[:, low - place * size : high - place * size], slots[chosen]
            ours = self.rows[:, low - self.start : high - self.start], pages[chosen]
            if chosen.any():
                copy_rows(*((*stored, *ours) if to_pool else (*ours, *stored)))


class _HeadPages:
    """Copies a host pool's pages to or from a flat buffer, in which each page takes ``nbytes`` and is ordered by head.

    ``spans`` are views of the host pool, each shaped ``[pages, heads, rows, bytes]``.
    """

    def __init__(self, spans: Sequence[Bytes]) -> None:
        self._spans = spans
        self.nbytes = sum(each[0].size for each in self._spans)

    def gather(self, pages: Indices, rows: Bytes) -> None:
        for span, columns in self._match(rows):
            copy_rows(columns, np.arange(len(pages)), span, pages)

    def scatter(self, pages: Indices, rows: Bytes) -> None:
        for span, columns in self._match(rows) if len(pages) else ():
            copy_rows(span, pages, columns, np.arange(len(pages)))

    def _match(self, rows: Bytes) -> Iterator[tuple[Bytes, Bytes]]:
        heads = rows.reshape(len(rows), self._spans[0].shape[1], -1)
        start = 0
        for span in self._spans:
            yield span, heads[:, :, start : (start := start + span[0, 0].size)].reshape(len(rows), *span.shape[1:])


class _FlatPages:
    """Copies whole pages to and from a HiCache host pool whose data cannot be split by KV head.

    Each page is treated as an opaque array of ``nbytes`` bytes.
    """

    def __init__(self, pool: Any) -> None:
        page = pool.get_dummy_flat_data_page()
        self._pool = pool
        self._dtype = page.dtype
        self.nbytes: int = page.nbytes

    def gather(self, pages: Indices, rows: Bytes) -> None:
        for page, row in zip(pages.tolist(), rows, strict=True):
            row[:] = self._pool.get_data_page(page * self._pool.page_size, flat=True).view(torch.uint8).numpy()

    def scatter(self, pages: Indices, rows: Bytes) -> None:
        for page, row in zip(pages.tolist(), rows, strict=True):
            self._pool.set_from_flat_data_page(page * self._pool.page_size, torch.from_numpy(row).view(self._dtype))
