"""Select the source ranks from which a target rank receives its KV. Pure (no I/O)."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from kvferry.errors import LayoutMismatchError, Stage, Where
from kvferry.layout import Layout, Shard
from kvferry.transfer.plan import require_compatible

__all__ = ["source_ranks"]


def source_ranks(target: Layout, sources: Sequence[Layout]) -> tuple[int, ...]:
    """Select source ranks that together hold every layer and KV head of ``target`` exactly once.

    If several ranks hold the same shard, the target's TP rank picks one, which spreads the load across replicas.

    Returns:
        Ascending indices into ``sources``, the layouts of one model's ranks.

    Raises:
        LayoutMismatchError: A source is incompatible, or the distinct source shards leave a gap or overlap.
    """
    replicas: dict[Shard, list[int]] = {}
    for index, source in enumerate(sources):
        require_compatible(target, source, f"rank {index} of the source")
        if common := target.shard & source.shard:
            replicas.setdefault(common, []).append(index)
    counts = np.zeros((target.layers, target.heads), dtype=np.int64)
    for layers, heads in replicas:
        counts[_relative_slice(layers, target.held_layers), _relative_slice(heads, target.held_heads)] += 1
    if (counts != 1).any():
        layer, head = np.argwhere(counts != 1)[0].tolist()
        raise LayoutMismatchError(
            "the source ranks do not cover the target's KV exactly once",
            where=Where(stage=Stage.CONNECT),
            why=f"head {target.held_heads[head]} of layer {target.held_layers[layer]} is held {counts[layer, head]} times",
            hint="List every source rank once, all with the same tensor- and pipeline-parallel sizes.",
        )
    return tuple(sorted(ranks[target.tp_rank % len(ranks)] for ranks in replicas.values()))


def _relative_slice(part: range, whole: range) -> slice:
    return slice(part.start - whole.start, part.stop - whole.start)
