"""Select the blocks and byte ranges that both ends of a hand-off checksum. Pure (no I/O).

A block's checksum covers the bytes that the writer must transfer, in the order that the target layout stores them within a block.
Both ends therefore get the same value for the same content, even if their block sizes or axis orders differ.

These checksums compare the two pools. They come on top of the transport's own check, which covers every byte in transit: the
core's digests on TCP, and the NIC's CRC on RDMA.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import lru_cache
from typing import NamedTuple

import numpy as np

from kvferry.common.backports import Self
from kvferry.handoff import Grant, PagesReady, Ticket
from kvferry.layout import Axis, Layout
from kvferry.transfer.plan import Blocks, Offsets, Plans
from kvferry.transfer.runs import joined_runs
from kvferry.types import BlockId, Epoch, GrantId, Path, RequestId, Verify

# Checksums cost each end 0.1 to 0.2 ns per byte. Checking 1 block in 64 slows a layer-wise hand-off by about 1%; checking every
# block slows it by about 15%.
CHECKSUM_EVERY = {Verify.OFF: 0, Verify.SAMPLED: 64, Verify.FULL: 1}
"""Sampling interval in blocks for each verification mode. 0 disables checksums."""

MAX_CHECKSUMS = 4096
"""The maximum number of checksums in one control message. A longer list is sent as full messages and then the remainder."""

_LAYOUT_CACHE_SIZE = 64  # The byte ranges to checksum are cached for this many distinct receiver layouts.


class Summed(NamedTuple):
    """Byte ranges of one pool, grouped by checksum, as int64 arrays.

    ``ends[i]`` is the exclusive end index, in ``offsets`` and ``lengths``, of the ranges that checksum i covers.
    """

    offsets: Offsets
    lengths: Offsets
    ends: Offsets


class PlacedChecksums(tuple[int, ...]):  # noqa: SLOT001 - a tuple cannot have a slot for the attribute
    """The checksums of some of a transfer's blocks, with their position, so that they can arrive out of order.

    ``first_block`` is the index, among the transfer's destination blocks, of the block that the first checksum covers.
    """

    first_block: int

    def __new__(cls, values: Sequence[int], first_block: int) -> Self:
        placed = super().__new__(cls, values)
        placed.first_block = first_block
        return placed


def is_needless_sample(grant: Grant, path: Path | None) -> bool:
    """Return whether both ends skip the checksums that ``grant`` asks for, because TCP has already checked every byte.

    A comparison of all blocks is never skipped. It also finds a page that changes in memory before or after its transfer.
    """
    return path is Path.TCP and grant.checksum_every > 1


def without_checksums(ticket: Ticket) -> Ticket:
    """Return a copy of ``ticket`` for a sender that computes no checksums, as from GPU memory or for a sample over TCP.

    The receiver knows from the connection's handshake that none will come.
    """
    return replace(ticket, grant=replace(ticket.grant, checksum_every=0))


def checked_blocks(target: Layout, grant: Grant) -> range:
    """Return which of a transfer's destination blocks need a checksum, as indices into ``grant.blocks``.

    If only every Nth block is checked, the first index varies between transfers, so that all positions in a prompt are checked
    over time.
    """
    interval = grant.checksum_every
    if not interval or grant.cached_tokens >= grant.tokens:
        return range(0)
    first = grant.cached_tokens // target.block_tokens
    return range(first + (grant.grant - first) % interval, -(-grant.tokens // target.block_tokens), interval)


def checksummed(pool: Layout, blocks: Blocks, target: Layout, grant: Grant) -> Summed:
    """Return the byte ranges of the local pool to checksum in order to verify one KV transfer.

    For a sliding-window layer, only the window at the end of the prompt is covered, because earlier tokens may not have been
    transferred. Raises the same errors as :func:`kvferry.transfer.plan.plan`.

    Args:
        pool: Layout of the local pool, on either the sender or the receiver.
        blocks: Local blocks that hold the transfer's tokens, in token order.
        target: Layout of the receiver's pool.
        grant: The receiver's permission to write its blocks, which also says which blocks to checksum.
    """
    if not (chosen := find_whole_blocks(pool, blocks, target, grant)):
        return _plan_blocks(pool, blocks, target, grant)
    (offsets, lengths, _), stride = plan_first_block(pool, target)
    origins = np.array(chosen, np.int64) * stride
    ends = np.arange(1, len(chosen) + 1) * len(lengths)
    return Summed(np.add.outer(origins, offsets).ravel(), np.tile(lengths, len(chosen)), ends)


def find_whole_blocks(pool: Layout, blocks: Blocks, target: Layout, grant: Grant) -> Sequence[int]:
    """Return the IDs of the local blocks to checksum, for the fast path in which each checksum covers one whole block.

    The result is empty if that path does not apply, as with partial blocks, different block sizes at the two ends, sliding
    windows or layers of unequal size.
    """
    size = target.block_tokens
    checked = checked_blocks(target, grant)
    is_whole = checked and checked[0] * size >= grant.cached_tokens and (checked[-1] + 1) * size <= grant.tokens
    if not is_whole or pool.block_tokens != size or pool.windows or pool.layer_dims or checked[-1] >= len(blocks):
        return ()
    table = blocks[checked.start : checked.stop : checked.step]
    chosen: Sequence[int] = table.tolist() if isinstance(table, np.ndarray) else table
    return chosen if min(chosen) >= 0 and max(chosen) < pool.blocks else ()


@lru_cache(_LAYOUT_CACHE_SIZE)
def count_ordered_layers(pool: Layout, target: Layout) -> int:
    """Return how many layers can be hashed one after another, or 0 if checksums cannot be computed layer by layer.

    They can be if the receiver stores a block's layers consecutively, and all have the same size and no sliding window.
    """
    outermost = next(axis for axis in target.order if axis is not Axis.BLOCK)
    is_uniform = not (pool.windows or pool.layer_dims)
    return len((pool.shard & target.shard).layers) if outermost is Axis.LAYER and is_uniform else 0


@lru_cache(_LAYOUT_CACHE_SIZE)
def plan_first_block(pool: Layout, target: Layout) -> tuple[Summed, int]:
    """Return the byte ranges that the checksum of block 0 covers, and the stride in bytes from one block's ranges to the next."""
    grant = Grant(GrantId(0), Epoch(0), RequestId(""), (BlockId(0),), target.block_tokens, 0, 1)
    return _plan_blocks(pool, grant.blocks, target, grant), pool.strides[Axis.BLOCK]


def _plan_blocks(pool: Layout, blocks: Blocks, target: Layout, grant: Grant) -> Summed:
    # Both ends must hash the bytes in the receiver's memory order. To find that order, plan a copy into a dummy pool with the
    # receiver's layout. Enlarge that pool if the list of destination blocks does not fit in it, which can happen because the list
    # has placeholders for blocks that were sent earlier.
    if len(grant.blocks) > target.blocks:
        target = replace(target, blocks=1 << len(grant.blocks).bit_length())
    checked = checked_blocks(target, grant)
    spaced = _make_spaced_layout(target)
    even_blocks = 2 * np.arange(len(grant.blocks), dtype=np.int64)
    plans = Plans(pool, blocks, spaced, even_blocks, grant.tokens)
    ranges = joined_runs([plans.of(span).one_by_one() for span in _list_checked_spans(target, grant, checked)], 2)
    offsets, target_offsets = ranges.offsets
    if target.layer_dims:
        target_offsets = _to_block_major(spaced, target_offsets)
    # Sort the ranges into the receiver's byte order, because one of its blocks may span several smaller local blocks.
    target_order = np.argsort(target_offsets, kind="stable")
    ends = np.searchsorted(target_offsets[target_order], 2 * spaced.block_bytes * (np.asarray(checked, dtype=np.int64) + 1))
    return Summed(offsets[target_order], ranges.lengths[target_order], ends)


def narrow_target(target: Layout, source: Layout | None) -> Layout:
    """Return the receiver's layout ``target``, restricted to the layers and heads of the sender's layout ``source``.

    The receiver uses the result to checksum only what that sender has written.
    """
    return replace(source, order=target.order, block_tokens=target.block_tokens, blocks=target.blocks) if source else target


def differing(ours: Sequence[int], theirs: Sequence[int]) -> list[int]:
    """Return the indices at which two checksum lists of equal length differ."""
    return [index for index, (local, remote) in enumerate(zip(ours, theirs, strict=True)) if local != remote]


@lru_cache(_LAYOUT_CACHE_SIZE)
def _make_spaced_layout(target: Layout) -> Layout:
    """Return a block-major variant of the layout ``target``, for finding the byte ranges that each block's checksum covers.

    Adjacent byte ranges are normally merged, but each block needs its own checksum. The variant therefore has twice as many
    blocks, and the caller uses only the even ones, which leaves gaps between them.
    """
    # Layout cannot express block-major order if layers differ in size. Keep the axis order in that case; the caller converts the
    # resulting byte offsets with _to_block_major().
    if target.layer_dims:
        return replace(target, blocks=2 * target.blocks, layer_order=tuple(range(target.layers)))
    order = (Axis.BLOCK, *(axis for axis in target.order if axis is not Axis.BLOCK))
    return replace(target, blocks=2 * target.blocks, order=order)


def _to_block_major(layout: Layout, offsets: Offsets) -> Offsets:
    """Translate byte offsets in a layer-major pool to the offsets that the same bytes would have in a block-major pool."""
    starts, _, sizes = np.array(layout.locate_pages(), np.int64).T
    layers = np.searchsorted(starts, offsets, side="right") - 1
    blocks, within = np.divmod(offsets - starts[layers], sizes[layers])
    return np.asarray(blocks * layout.block_bytes + starts[layers] // layout.blocks + within, np.int64)


def _list_checked_spans(target: Layout, grant: Grant, checked: range) -> list[PagesReady]:
    """Return the token ranges to checksum: those of the blocks at the indices ``checked``, less the receiver's cached prefix.

    Adjacent blocks form one range.
    """
    size = target.block_tokens
    block_ranges = [(checked.start, checked.stop)] if checked.step == 1 else [(block, block + 1) for block in checked]
    bounds = [(max(grant.cached_tokens, first * size), min(grant.tokens, end * size)) for first, end in block_ranges]
    return [PagesReady(0, target.total_layers, first, end - first) for first, end in bounds if first < end]
