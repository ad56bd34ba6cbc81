"""Plans how whole blocks are assembled from the slots in which each tensor-parallel rank stored its heads. Pure (no I/O)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import product

from kvferry.errors import LayoutMismatchError
from kvferry.layout import Axis, DType, Layout, Shard
from kvferry.node import ShardFormat
from kvferry.transfer.plan import Plan, plan, require_compatible
from kvferry.types import BlockId


def plan_slots(whole: ShardFormat, shards: Sequence[ShardFormat]) -> list[list[tuple[ShardFormat, Plan]]]:
    """Plan the byte copies that merge the ranks' KV ``shards`` into one full block of the format ``whole``.

    Return a (shard format, copy plan) pair for each rank. Ranks that hold replicas of the same KV heads are grouped in one list.

    Shards whose format sets ``piece_bytes`` are opaque bytes. The full block takes that many bytes from each rank in turn, and
    the result has one list per rank, in rank order.
    """
    if not any(each.piece_bytes for each in shards):
        return [[(each, plan_slot(each.layout, whole.layout)) for each in group] for group in group_replicas(whole, shards)]
    (piece_bytes, nbytes), *others = {(each.piece_bytes, each.layout.block_bytes) for each in shards}
    if others or nbytes % piece_bytes or nbytes * len(shards) != whole.layout.block_bytes:
        raise LayoutMismatchError(f"the ranks' pieces do not add up to blocks of {whole.layout.block_bytes} bytes")
    # The assembled block takes ``piece_bytes`` bytes from each rank in turn. Build artificial layouts in which such a piece is
    # one KV head of one token, so that the planner that merges the ranks' heads produces this interleaving.
    part = Layout(1, 1, 1, piece_bytes, DType.UINT8, nbytes // piece_bytes)
    joined = replace(part, heads=len(shards))
    size = len(shards)
    return [[(each, plan_slot(replace(part, tp_rank=rank, tp_size=size), joined))] for rank, each in enumerate(shards)]


def group_replicas(whole: ShardFormat, shards: Sequence[ShardFormat]) -> list[list[ShardFormat]]:
    """Group the ranks' block formats, ``shards``, so that the ranks in a group hold copies of the same layers and KV heads.

    A complete block, whose format is ``whole``, is assembled from one rank of each group. The result is empty if all ranks
    already use the format ``whole``, so that nothing needs assembling.

    Raises:
        LayoutMismatchError: The shards do not add up to blocks of ``whole``.
    """
    layout = whole.layout
    groups = dict[Shard, list[ShardFormat]]()
    for shard in dict.fromkeys(replace(each, layout=replace(each.layout, blocks=layout.blocks)) for each in shards):
        require_compatible(layout, shard.layout, "a rank's store")
        if shard.layout.block_tokens != layout.block_tokens:
            raise LayoutMismatchError(f"a rank's blocks have {shard.layout.block_tokens} tokens, not {layout.block_tokens}")
        if shard != whole and (common := shard.layout.shard & layout.shard):
            groups.setdefault(common, []).append(shard)
    if groups and sorted(cell for group in groups for cell in product(*group)) != list(product(*layout.shard)):
        raise LayoutMismatchError(f"the ranks do not hold each of {layout.shard} exactly once")
    return list(groups.values())


def plan_slot(shard: Layout, whole: Layout) -> Plan:
    """Plan the byte copies that merge one rank's KV shard of a block into the full block, which has all ranks' shards."""
    return plan(_describe_slot(shard), (BlockId(0),), _describe_slot(whole), (BlockId(0),))


def _describe_slot(layout: Layout) -> Layout:
    """Return the layout of one block on disk or in an object."""
    if layout.layer_dims:
        return replace(layout, blocks=1, windows=(), layer_order=tuple(range(layout.layers)))
    return replace(layout, blocks=1, windows=(), order=(Axis.BLOCK, *(axis for axis in layout.order if axis is not Axis.BLOCK)))
