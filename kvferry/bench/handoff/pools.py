"""The KV geometries, and the choice and verification of each transfer's blocks. It does not use kvferry's planner."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import replace
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from kvferry.bench.handoff.config import BenchModel
from kvferry.bench.transfer.memory import WrongBytesError
from kvferry.bench.transfer.workload import Pages
from kvferry.layout import FUSED, DType, Kind, Layout
from kvferry.transfer.regions import Bytes

__all__ = ["BlockTables", "Pools", "build_layout", "count_blocks"]

_LAYOUTS = {
    # One of 8 KV heads. K and V of a block are adjacent, so they form one 8 KiB page.
    BenchModel.LLAMA: Layout(80, 2, 1, 128, DType.BFLOAT16, block_tokens=16, order=FUSED),
    # A latent of 512 elements and 64 for RoPE, in the 64-token blocks that FlashMLA requires.
    BenchModel.DEEPSEEK: Layout(61, 1, 1, 576, DType.BFLOAT16, block_tokens=64, order=FUSED, kind=Kind.LATENT),
}
_SCATTER_FACTOR = 2
_EDGES = [0, -1]


class BlockTables(NamedTuple):
    source: npt.NDArray[np.int64]
    target: npt.NDArray[np.int64]


def count_blocks(layout: Layout, total: int) -> int:
    return -(-total // layout.block_bytes)


def build_layout(model: BenchModel, max_total: int) -> Layout:
    """Return the layout of a pool in which hand-offs of ``max_total`` bytes are scattered."""
    return replace(_LAYOUTS[model], blocks=_SCATTER_FACTOR * count_blocks(_LAYOUTS[model], max_total))


class Pools:
    """The arenas of both sidecars. Without ``has_payload``, both stay zero, so that their checksums agree."""

    def __init__(self, layout: Layout, source: Bytes, target: Bytes, *, has_payload: bool) -> None:
        self._layout = layout
        self._has_payload = has_payload
        self._rng = np.random.default_rng(0)
        self._source, self._target = (
            arena[: layout.pool_bytes].view(np.uint64).reshape(layout.layers, layout.blocks, -1) for arena in (source, target)
        )
        if has_payload:
            words = self._rng.integers(0, 1 << 64, self._source.shape[1:], np.uint64)
            for index, layer in enumerate(self._source):
                np.add(words, np.uint64(index), out=layer)

    @contextlib.contextmanager
    def transferring(self, total: int) -> Iterator[BlockTables]:
        """Yield random blocks to transfer. Raises WrongBytesError afterwards if a byte differs or another page was written."""
        num_blocks = count_blocks(self._layout, total)
        source, target = (self._rng.permutation(self._layout.blocks) for _ in range(2))
        tables, others = BlockTables(source[:num_blocks], target[:num_blocks]), target[num_blocks:]
        if not self._has_payload:
            yield tables
            return
        self._target[:, :, _EDGES] = 0
        yield tables
        for index, (sent, received) in enumerate(zip(self._source, self._target, strict=True)):
            if not np.array_equal(sent[tables.source], received[tables.target]):
                raise WrongBytesError(f"layer {index} differs from the data sent")
        if self._target[:, :, _EDGES][:, others].any():
            raise WrongBytesError("a page outside the destination blocks was overwritten")

    def list_pages(self, tables: BlockTables) -> Pages:
        """Return the pages of all layers as one batch."""
        layer_bytes, page_bytes, _ = self._source.strides
        layers = np.arange(self._layout.layers) * layer_bytes
        local, remote = (np.add.outer(layers, table * page_bytes).ravel().astype(np.uint64) for table in tables)
        return Pages(local, remote, np.full(len(local), page_bytes, np.uint64))
