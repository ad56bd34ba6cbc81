"""The KV geometries, and the choice and verification of each transfer's blocks. It does not use kvferry's planner."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from kvferry.bench.handoff.config import BenchModel
from kvferry.bench.transfer.memory import WrongBytesError
from kvferry.bench.transfer.workload import Pages
from kvferry.layout import FUSED, DType, Kind, Layout
from kvferry.transfer.regions import Bytes

_LAYOUTS = {
    # One of 8 KV heads. K and V of a block are adjacent, so they form one 8 KiB page.
    BenchModel.LLAMA: Layout(80, 2, 1, 128, DType.BFLOAT16, block_tokens=16, order=FUSED),
    # A latent of 512 elements and 64 for RoPE, in the 64-token blocks that FlashMLA requires.
    BenchModel.DEEPSEEK: Layout(61, 1, 1, 576, DType.BFLOAT16, block_tokens=64, order=FUSED, kind=Kind.LATENT),
    # The same in blocks of 16 tokens, as on an H100.
    BenchModel.DEEPSEEK_H100: Layout(61, 1, 1, 576, DType.BFLOAT16, block_tokens=16, order=FUSED, kind=Kind.LATENT),
}
_MAX_BATCH = 20
_BATCH_BYTES = 40 << 20  # per rank
_STAGING_FACTOR = 4
_SCATTER_FACTOR = 2
_EDGES = [0, -1]


class BlockTables(NamedTuple):
    source: npt.NDArray[np.int64]
    target: npt.NDArray[np.int64]


def count_blocks(model: BenchModel, total: int, num_ranks: int = 1) -> int:
    """Return the number of blocks in a hand-off of at least ``total`` bytes over all ranks."""
    return -(-total // (_LAYOUTS[model].block_bytes * num_ranks))


def size_batch(model: BenchModel, num_blocks: int) -> int:
    """Return how many hand-offs of ``num_blocks`` run between two readings of the counters."""
    return max(1, min(_MAX_BATCH, _BATCH_BYTES // (num_blocks * _LAYOUTS[model].block_bytes)))


def build_layout(model: BenchModel, sizes: Collection[int], num_ranks: int = 1, staging_bytes: int = 0) -> Layout:
    """Return rank 0's layout of a pool in which batches of hand-offs of ``sizes`` blocks are scattered."""
    layout = _LAYOUTS[model]
    num_blocks = _SCATTER_FACTOR * max(size * size_batch(model, size) for size in sizes)
    # A staging pool is no larger than the cache, and a small one would cut hand-offs into more segments than a real one does.
    num_slots = min(staging_bytes // layout.block_bytes, _STAGING_FACTOR * max(sizes))
    copies = num_ranks if layout.kind is Kind.LATENT else 1
    return replace(layout, blocks=max(num_blocks, num_slots), tp_size=num_ranks, head_copies=copies)


class Pools:
    """The KV caches of all prefill and decode ranks. On the no-op path there are none, and nothing is verified."""

    def __init__(self, layout: Layout, sources: Sequence[Bytes], targets: Sequence[Bytes]) -> None:
        self._layout = layout
        self._rng = np.random.default_rng(0)
        self._sources, self._targets = (
            [cache[: layout.pool_bytes].view(np.uint64).reshape(layout.layers, layout.blocks, -1) for cache in caches]
            for caches in (sources, targets)
        )
        for rank, source in enumerate(self._sources):
            words = np.random.default_rng(rank // layout.head_copies).integers(0, 1 << 64, source.shape[1:], np.uint64)
            for index, layer in enumerate(source):
                np.add(words, np.uint64(index), out=layer)

    @contextlib.contextmanager
    def transferring(self, num_blocks: int, num_handoffs: int = 1) -> Iterator[list[BlockTables]]:
        """Yield random blocks for each hand-off. Raises WrongBytesError afterwards if a byte differs or another page changed."""
        (source, _), (target, others) = (
            np.split(self._rng.permutation(self._layout.blocks), [num_blocks * num_handoffs]) for _ in range(2)
        )
        for cache in self._targets:
            cache[:, :, _EDGES] = 0
        yield list(map(BlockTables, np.split(source, num_handoffs), np.split(target, num_handoffs)))
        for rank, (sent, received) in enumerate(zip(self._sources, self._targets, strict=True)):
            for layer in range(self._layout.layers):
                if not np.array_equal(sent[layer, source], received[layer, target]):
                    raise WrongBytesError(f"layer {layer} of rank {rank} differs from the data sent")
            if received[:, :, _EDGES][:, others].any():
                raise WrongBytesError("a page outside the destination blocks was overwritten")

    def list_pages(self, tables: BlockTables) -> Pages:
        """Return one rank's pages of all layers as one batch."""
        layer_bytes, page_bytes, _ = self._sources[0].strides
        layers = np.arange(self._layout.layers) * layer_bytes
        local, remote = (np.add.outer(layers, table * page_bytes).ravel().astype(np.uint64) for table in tables)
        return Pages(local, remote, np.full(len(local), page_bytes, np.uint64))
