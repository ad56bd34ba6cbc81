"""Implements ``max_tp_size``, which engines of version 0.1 need for unequal tensor-parallel sizes. Pure.

The heads are divided into ``max_tp_size`` equal shards, and each shard is handed off separately. vLLM stores a block's heads
consecutively, so a block of n shards can be treated as n smaller blocks.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from kvferry.errors import ConfigError, LayoutMismatchError, Stage, Where
from kvferry.layout import Axis, Kind, Layout
from kvferry.types import BlockId, RequestId
from kvferry.workers.vllm.topology import Shards

__all__ = ["HeadShards", "assign_shards"]


@dataclass(frozen=True, slots=True)
class HeadShards(Shards):
    """The equal shards into which ``max_tp_size`` divides one rank's KV heads."""

    def fit(self, ranks: int) -> bool:
        return ranks == self.ranks or (self.is_cut and ranks > 0 and self.ranks * self.own % ranks == 0)

    def layout(self, whole: Layout) -> Layout:
        """Return the layout in which each block is one shard. Raises LayoutMismatchError if shards are not contiguous."""
        if not self.is_cut:
            return whole
        is_contiguous = whole.order[:3] == (Axis.LAYER, Axis.BLOCK, Axis.HEAD)
        if whole.kind is Kind.LATENT or whole.head_copies > 1 or whole.heads % self.own or not is_contiguous:
            raise LayoutMismatchError(
                "max_tp_size (most_ranks) cannot be used with this model",
                where=Where(stage=Stage.ATTACH),
                why=f"its {whole.total_heads} KV heads cannot be split into {self.ranks * self.own} contiguous shards",
                hint="Remove the setting. Unequal tensor-parallel sizes work without it.",
            )
        return replace(whole, heads=whole.heads // self.own, blocks=whole.blocks * self.own, tp_rank=0, tp_size=1)

    def blocks(self, blocks: Sequence[BlockId], part: int) -> tuple[BlockId, ...]:
        return tuple(blocks) if self.own == 1 else tuple(BlockId(block * self.own + part) for block in blocks)

    def names(self, request: RequestId) -> tuple[RequestId, ...]:
        return (request,) if self.own == 1 else tuple(RequestId(f"{request}#{part}") for part in range(self.own))

    def sources(self, addresses: Sequence[str]) -> list[tuple[str, int]]:
        if not self.is_cut:
            return [(addresses[self.rank], 0)]
        theirs = self.ranks * self.own // len(addresses)
        return [(addresses[part // theirs], part) for part in range(self.first, self.first + self.own)]


def assign_shards(rank: int, ranks: int, most_ranks: int) -> HeadShards:
    """Return a rank's shards. ``most_ranks`` is ``max_tp_size``, or 0 if unset. Raises ConfigError if it does not fit."""
    if not most_ranks:
        return HeadShards(rank, ranks)
    if most_ranks < ranks or most_ranks % ranks:
        raise ConfigError(
            f"max_tp_size (most_ranks) cannot be {most_ranks} for an engine of {ranks} ranks",
            why="it must be a multiple of the tensor-parallel size",
            hint="Set it to the largest --tensor-parallel-size among the prefill and decode instances.",
        )
    return HeadShards(rank, ranks, most_ranks // ranks, is_cut=True)
