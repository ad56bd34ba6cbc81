"""Decides which prefill ranks a decode rank requests its KV from. Pure.

Every decode rank computes the whole assignment, so it can tell each prefill rank how many requests to expect before releasing the
prompt. The pipeline partition of the peer is unknown, so all its stages are asked.
"""

from __future__ import annotations

from dataclasses import replace
from functools import lru_cache
from typing import NamedTuple

from kvferry.errors import LayoutMismatchError, Stage, Where
from kvferry.layout import Layout
from kvferry.transfer.ranks import source_ranks
from kvferry.workers.vllm.topology import Topology

__all__ = ["Route", "plan_routes"]

_CACHE_SIZE = 64


class Route(NamedTuple):
    """One request to a prefill rank. The fields are those of :class:`kvferry.control.HandOver`."""

    rank: int
    reader: int
    num_readers: int
    is_redundant: bool


@lru_cache(_CACHE_SIZE)
def plan_routes(layout: Layout, topology: Topology, tp_size: int, pp_size: int) -> tuple[Route, ...]:
    """Return a decode rank's requests to a prefill engine of the given sizes.

    Raises:
        LayoutMismatchError: The KV heads cannot be divided among ``tp_size`` ranks.
    """
    total = layout.total_heads
    if total % tp_size and tp_size % total:
        raise LayoutMismatchError(
            "the KV cache cannot be resharded",
            where=Where(stage=Stage.HANDOFF),
            why=f"its {total} head shards do not fit the prefill instance's {tp_size} ranks",
            hint="Use the same --tensor-parallel-size on both sides.",
        )
    heads, copies = max(1, total // tp_size), max(1, tp_size // total)
    sources = [replace(layout, heads=heads, head_copies=copies, tp_size=tp_size, tp_rank=rank) for rank in range(tp_size)]
    chosen = [source_ranks(replace(layout, tp_rank=rank), sources) for rank in range(layout.tp_size)]
    routes = []
    for source in range(tp_size):
        targets = [rank for rank, ranks in enumerate(chosen) if source in ranks]
        callers = targets or [source % layout.tp_size]
        if layout.tp_rank in callers:
            reader = topology.pp_rank * len(callers) + callers.index(layout.tp_rank)
            num_readers = topology.pp_size * len(callers)
            routes += [Route(stage * tp_size + source, reader, num_readers, not targets) for stage in range(pp_size)]
    return tuple(routes)
