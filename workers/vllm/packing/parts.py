"""Divides a page into parts, each a row of equal shards that tensor parallelism deals out in order. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import prod

__all__ = ["Part", "find_held_shards", "split_state"]


@dataclass(frozen=True, slots=True)
class Part:
    """A rank's shards of one part start at ``offset`` in its page. The whole model has ``num_shards``, such as its KV heads."""

    offset: int
    num_shards: int
    shard_bytes: int


def find_held_shards(num_shards: int, tp_rank: int, tp_size: int) -> range:
    """Return the shards of a rank. With fewer shards than ranks, consecutive ranks hold the same one."""
    first = tp_rank * num_shards // tp_size
    return range(first, max(first + 1, (tp_rank + 1) * num_shards // tp_size))


def split_state(
    shapes: Sequence[Sequence[int]],
    itemsizes: Sequence[int],
    tp_size: int,
    *,
    values_first: bool,
    has_one_group: bool = False,
    alignment: int = 1,
) -> tuple[Part, ...]:
    """Return the parts of a Mamba-2 or gated delta net state, or none if it is not a convolution and a recurrent state.

    The convolution's channels are three projections, each sharded on its own: x, B and C in Mamba-2 (``values_first``), and Q, K
    and V in a gated delta net. Its rows, one for each earlier token, are either the outer or the inner axis.

    Args:
        shapes: Of this rank's states.
        has_one_group: Whether all ranks hold the same B and C.
        alignment: Of each state within the page, in bytes.
    """
    if [len(shape) for shape in shapes] != [2, 3]:
        return ()
    conv, (num_heads, head_size, state_size) = shapes
    num_channels, num_rows = max(conv), min(conv)
    num_keys, remainder = divmod(num_channels - num_heads * head_size, 2 * state_size)
    if remainder or num_keys < 1:
        return ()
    values = num_heads, num_heads * tp_size, head_size
    keys = num_keys, 1 if has_one_group else num_keys * tp_size, state_size
    num_outer, num_inner = (num_rows, 1) if conv[0] == num_rows else (1, num_rows)
    parts, offset = [], 0
    for num_held, num_shards, width in ([values, keys, keys] if values_first else [keys, keys, values]) * num_outer:
        parts.append(Part(offset, num_shards, width * num_inner * itemsizes[0]))
        offset += num_held * parts[-1].shard_bytes
    return (*parts, Part(offset + -offset % alignment, num_heads * tp_size, prod(shapes[1][1:]) * itemsizes[1]))
