"""Decides which prefill ranks a decode rank requests its KV from. Pure (no I/O).

Every decode rank computes the whole assignment, so it can tell each prefill rank how many readers to expect before releasing the
prompt.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from typing import NamedTuple

from kvferry.errors import LayoutMismatchError, Stage, Where

_CACHE_SIZE = 64


@dataclass(frozen=True, slots=True)
class Routes:
    """Maps the tensor-parallel ranks of a decode instance to those of a prefill instance.

    With more ranks than KV heads, as with MLA, consecutive ranks hold the same head.
    """

    num_heads: int
    prefill_tp_size: int
    decode_tp_size: int

    def list_sources(self, decode_rank: int) -> list[int]:
        """Return the prefill ranks that together hold each head of ``decode_rank`` once."""
        first = decode_rank * self.num_heads // self.decode_tp_size
        heads = range(first, first + max(1, self.num_heads // self.decode_tp_size))
        replica = decode_rank % max(1, self.prefill_tp_size // self.num_heads)
        return sorted({head * self.prefill_tp_size // self.num_heads + replica for head in heads})

    def list_receivers(self, prefill_rank: int) -> list[int]:
        return [rank for rank in range(self.decode_tp_size) if prefill_rank in self.list_sources(rank)]

    def count_receivers(self, prefill_rank: int) -> int:
        return len(self.list_receivers(prefill_rank))

    def list_bystanders(self, decode_rank: int) -> list[int]:
        """Return the prefill ranks that no decode rank reads, and that ``decode_rank`` must tell to free the prompt."""
        return [rank for rank in range(decode_rank, self.prefill_tp_size, self.decode_tp_size) if not self.count_receivers(rank)]


class Route(NamedTuple):
    """One request from a decode rank to the prefill rank ``rank``.

    The decode rank is number ``reader`` of the ``num_readers`` that contact this prefill rank. If ``is_redundant`` is true, the
    request asks for no KV, because other prefill ranks supply the same heads.
    """

    rank: int
    reader: int
    num_readers: int
    is_redundant: bool


@lru_cache(_CACHE_SIZE)
def plan_routes(routes: Routes, tp_rank: int, pp_rank: int, pp_size: int, num_source_stages: int) -> tuple[Route, ...]:
    """Return the prefill ranks that a decode rank must contact to fetch a prompt's KV.

    All pipeline stages of the prefill engine are included, because the decode rank does not know which layers each has.

    Raises:
        LayoutMismatchError: The KV heads cannot be divided among the prefill ranks.
    """
    total = routes.num_heads
    tp_size = routes.prefill_tp_size
    if total % tp_size and tp_size % total:
        raise LayoutMismatchError(
            "the KV cache cannot be resharded",
            where=Where(stage=Stage.HANDOFF),
            why=f"its {total} head shards do not fit the prefill instance's {tp_size} ranks",
            hint="Use the same --tensor-parallel-size on both sides.",
        )
    planned = []
    bystanders = routes.list_bystanders(tp_rank)
    for source in sorted((*routes.list_sources(tp_rank), *bystanders)):
        callers = routes.list_receivers(source) or [tp_rank]
        reader = pp_rank * len(callers) + callers.index(tp_rank)
        num_readers = pp_size * len(callers)
        planned += [
            Route(stage * tp_size + source, reader, num_readers, source in bystanders) for stage in range(num_source_stages)
        ]
    return tuple(planned)
