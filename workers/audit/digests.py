"""Digests pages on the device that holds them. Instances compare the results, so the hash function must never change.

A row's 32-bit words are multiplied by odd 64-bit constants and added. That sum is multiplied by constants for the row's number
and its layer, and the upper half is the hash (multiply-shift hashing). Integer sums do not depend on their order, so all devices
agree. A change of any size goes unnoticed with a probability of about 2 ** -31.

Pages of an unknown format are hashed whole. Recurrent states are copied on arrival, before the first step overwrites them.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache

import numpy as np
import torch

from kvferry.common.protocol.page_digests import MIN_SPAN_TOKENS, Digests, Kind
from kvferry.workers.device.small_copies import Download, upload

# A segment has at most this many hashes, which bounds the size of its result and the time to encode it.
_SEGMENT_HASHES = 1 << 14
_MAX_SPANS = 32
_NUM_LAST_SPANS = 16


@dataclass(frozen=True, slots=True)
class Rows:
    """Consecutive rows of one layer's KV to digest, usually one per token.

    See :class:`Kind` and :class:`Digests` for most fields.

    Attributes:
        tensors: The names of the equal parts of a head's row.
        read: Returns the bytes ``[stop - start, heads, head_bytes]`` of the rows from ``start`` to ``stop``.
    """

    group: str
    layer: str
    tensors: tuple[str, ...]
    first_head: int
    num_heads: int
    rows: range
    head_bytes: int
    read: Callable[[int, int], torch.Tensor]
    row_tokens: int = 1
    is_state: bool = False
    is_arrival: bool = False
    shard: int = 0
    is_stored: bool = True

    @property
    def kind(self) -> Kind:
        return Kind(self.group, self.row_tokens, self.is_state, self.is_stored)

    @property
    def extent(self) -> object:
        """The kind, heads and rows that this layer covers. The hashes of layers with equal extents are summed into one digest."""
        return self.kind, self.first_head, self.num_heads, self.rows, self.is_arrival, self.shard


def split_aligned(rows: range, max_rows: int) -> Iterator[range]:
    """Split ``rows`` at the multiples of a power of two, so that instances with other limits have many cuts in common."""
    size = 1 << max(0, max_rows.bit_length() - 1)
    for start in range(rows.start - rows.start % size, rows.stop, size):
        yield range(max(start, rows.start), min(start + size, rows.stop))


def list_segments(layer: Rows) -> Iterator[range]:
    return split_aligned(layer.rows, _SEGMENT_HASHES // layer.num_heads)


def _choose_edges(layer: Rows, segment: range) -> tuple[int, ...]:
    """Return the boundaries of the row ranges that get a digest per layer.

    The ranges are shorter near the prompt's end, where most copies begin and all end.
    """
    min_rows = max(1, MIN_SPAN_TOKENS // layer.row_tokens)
    spans = [*split_aligned(segment, max(min_rows, 2 * len(layer.rows) // _MAX_SPANS))]
    spans += split_aligned(layer.rows[-_NUM_LAST_SPANS * min_rows :], min_rows)
    starts = {span.start for span in spans}.union(layer.rows[-min_rows:])
    return (*sorted(start for start in starts if start in segment), segment.stop)


class Segment:
    """Accumulates the digests of some ``rows``, per row and per layer, for ``layers`` that cover the same heads and rows."""

    def __init__(self, layers: Sequence[Rows], rows: range, device: torch.device) -> None:
        self._first = layers[0]
        self._rows = rows
        self._edges = _choose_edges(self._first, rows)
        self._names: list[tuple[str, str]] = []
        self._offsets = []
        for layer in layers:
            self._offsets.append(len(self._names))
            self._names += [(layer.layer, tensor) for tensor in layer.tensors]
        self._layers = layers
        num_spans = len(self._edges) - 1
        self._spans = upload(np.repeat(np.arange(num_spans), np.diff(self._edges)), device)
        self._row_factors = _draw_factors(-rows.start - 1, -rows.stop - 1, device)[:, None, None]
        self._by_row = torch.zeros((len(rows), self._first.num_heads), dtype=torch.int64, device=device)
        self._by_layer = self._by_row.new_zeros((num_spans, self._first.num_heads, len(self._names)))

    @property
    def nbytes(self) -> int:
        """The size in bytes of the digests that are copied to the host."""
        return 4 * (self._by_row.numel() + self._by_layer.numel())

    def add(self, index: int, rows: range) -> None:
        """Hash some rows of the layer with this index, and add them to the digests."""
        layer = self._layers[index]
        num_tensors = len(layer.tensors)
        data = layer.read(rows.start, rows.stop).reshape(len(rows), layer.num_heads, num_tensors, -1)
        words = _view_words(data)
        place = slice(rows.start - self._rows.start, rows.stop - self._rows.start)
        hashes = (words * _draw_word_factors(num_tensors, words.shape[-1], words.device)).sum(-1)
        hashes *= self._row_factors[place]
        hashes *= _draw_layer_factor(layer.layer, layer.tensors)
        hashes >>= 32
        self._by_row[place].add_(hashes.sum(-1))
        self._by_layer.narrow(2, self._offsets[index], num_tensors).index_add_(0, self._spans[place], hashes)

    def download(self) -> Download:
        return Download(self._by_row.int(), self._by_layer.permute(2, 0, 1).contiguous().int())

    def describe(self, rank: int, by_row: np.ndarray, by_layer: np.ndarray) -> list[Digests]:
        first = self._first
        sums = (by_row.view(np.uint32), by_layer.view(np.uint32))
        return [Digests(first.kind, rank, first.first_head, first.shard, first.is_arrival, (*self._names,), self._edges, *sums)]


def _view_words(data: torch.Tensor) -> torch.Tensor:
    if num_missing := -data.shape[-1] % 4:
        data = torch.nn.functional.pad(data, (0, num_missing))
    if data.stride(-1) != 1 or any(each % 4 for each in (data.storage_offset(), *data.stride()[:-1])):
        data = data.clone(memory_format=torch.contiguous_format)
    return data.view(torch.int32)


def _draw_factors(start: int, stop: int, device: torch.device) -> torch.Tensor:
    """Return a pseudo-random odd number for each integer from ``start`` up or down to ``stop``."""
    values = torch.arange(start, stop, 1 if start < stop else -1, dtype=torch.int64, device=device)
    for factor in (0x1E3779B97F4A7C15, 0x3F58476D1CE4E5B9, 0x14D049BB133111EB):
        values *= factor
        values ^= (values >> 32) & 0xFFFFFFFF
    return values | 1


@lru_cache(maxsize=16)
def _draw_word_factors(num_tensors: int, num_words: int, device: torch.device) -> torch.Tensor:
    return _draw_factors(1, 1 + num_tensors * num_words, device).view(num_tensors, num_words)


@lru_cache(maxsize=1024)
def _draw_layer_factor(layer: str, tensors: tuple[str, ...]) -> int:
    return int.from_bytes(hashlib.sha256(" ".join((layer, *tensors)).encode()).digest()[:8], signed=True) | 1
