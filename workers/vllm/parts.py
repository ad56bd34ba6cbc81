"""Which heads of a rank go to which rank of another engine that has more or fewer ranks. Pure.

All KV heads of a model are cut into as many equal parts as the engine with the most ranks has ranks. Who has several of them
hands each over by itself. In vLLM's memory the heads of a block lie one after the other, so a block with n parts is n small ones.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from kvferry.errors import ConfigError, LayoutMismatchError, Stage, Where
from kvferry.layout import Axis, Kind, Layout
from kvferry.types import BlockId, RequestId

__all__ = ["Parts", "parts_of"]


@dataclass(frozen=True, slots=True)
class Parts:
    """Those of one ``rank`` of ``ranks``, of which each has ``own``.

    is_cut: False where engines of equally many ranks alone hand over to each other, and a rank's heads are one part.
    """

    rank: int = 0
    ranks: int = 1
    own: int = 1
    is_cut: bool = False

    def fit(self, ranks: int) -> bool:
        """Whether an engine of so many ranks has the same parts, or some of them together."""
        return ranks == self.ranks or (self.is_cut and ranks > 0 and self.ranks * self.own % ranks == 0)

    def layout(self, whole: Layout) -> Layout:
        """That of a pool in which each block has one part, as if these were all heads of the model.

        Raises LayoutMismatchError where the parts of a block do not lie side by side.
        """
        if not self.is_cut:
            return whole
        lie_together = whole.order[:3] == (Axis.LAYER, Axis.BLOCK, Axis.HEAD)
        if whole.kind is Kind.LATENT or whole.head_copies > 1 or whole.heads % self.own or not lie_together:
            raise LayoutMismatchError(
                "max_tp_size (most_ranks) cannot be used with this model",
                where=Where(stage=Stage.ATTACH),
                why=f"its {whole.total_heads} KV heads cannot be split into {self.ranks * self.own} contiguous shards",
                hint="Remove the setting, and give prefill and decode instances the same --tensor-parallel-size.",
            )
        return replace(whole, heads=whole.heads // self.own, blocks=whole.blocks * self.own, tp_rank=0, tp_size=1)

    def blocks(self, blocks: Sequence[BlockId], part: int) -> tuple[BlockId, ...]:
        """Where one of our parts of these blocks is, in that layout."""
        return tuple(BlockId(block * self.own + part) for block in blocks)

    @property
    def first(self) -> int:
        """What other engines call our first part: parts are numbered over all ranks, and one that is not cut has no number."""
        return self.rank * self.own if self.is_cut else 0

    def names(self, request: RequestId) -> tuple[RequestId, ...]:
        """What the hand-offs of our parts of a request's prompt are called."""
        return (request,) if self.own == 1 else tuple(RequestId(f"{request}#{part}") for part in range(self.own))

    def sources(self, addresses: Sequence[str]) -> list[tuple[str, int]]:
        """For each of our parts, who has it in an engine whose ranks have these ``addresses``, and its number over all ranks."""
        if not self.is_cut:
            return [(addresses[self.rank], 0)]
        theirs = self.ranks * self.own // len(addresses)
        return [(addresses[part // theirs], part) for part in range(self.first, self.first + self.own)]


def parts_of(rank: int, ranks: int, most_ranks: int) -> Parts:
    """``most_ranks``: of all engines that hand over to each other; 0 where all have equally many. Raises ConfigError."""
    if not most_ranks:
        return Parts(rank, ranks)
    if most_ranks < ranks or most_ranks % ranks:
        raise ConfigError(
            f"max_tp_size (most_ranks) cannot be {most_ranks} for an engine of {ranks} ranks",
            why="it must be a multiple of the tensor-parallel size",
            hint="Set it to the largest --tensor-parallel-size among the prefill and decode instances.",
        )
    return Parts(rank, ranks, most_ranks // ranks, is_cut=True)
