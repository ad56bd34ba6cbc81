"""Sends whole blocks that are all ready as one frame, without a session. Most staged transfers are of that kind.

A session exists to cut frames, to share a link and to wind down after a failure. This module handles only the case that needs
none of that: the frame completes, and its checksums are accepted. On any other event, the link *promotes* the transfer to a
hand-off whose session has that frame in flight. Failures therefore have one implementation.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import numpy as np
from msgspec import Struct

from kvferry.errors import KvferryError
from kvferry.handoff import Grant, Ticket
from kvferry.keys import Namespace
from kvferry.layout import Layout
from kvferry.transfer import native
from kvferry.transfer.integrity.checksummer import RunningChecksums
from kvferry.transfer.plan import find_block_geometry, find_overlap
from kvferry.transfer.send.frame_size import choose_oversize
from kvferry.transfer.send.handoff import Handoff, OnEnd
from kvferry.transfer.send.session import FRAME_BYTES
from kvferry.transfer.send.transmitter import TAG
from kvferry.transfer.transport import Batch, Op, Scope
from kvferry.types import BlockId

if TYPE_CHECKING:
    from kvferry.transfer.send.link import Link

__all__ = ["BlockPlanner", "BlockSend"]

_INT64 = np.dtype(np.int64)


class BlockSend(Struct, eq=False):
    """A transfer whose only frame is in flight. It has a ``handoff`` once it has been promoted."""

    link: Link
    ticket: Ticket
    blocks: Sequence[BlockId]
    namespace: Namespace
    checksums: RunningChecksums | None
    on_end: OnEnd | None
    started_at: float
    deadline: float
    num_bytes: int
    num_pages: int
    handoff: Handoff | None = None

    def abort(self, error: KvferryError) -> None:
        """Do what :meth:`Handoff.abort` does."""
        self.link.promote_sends()
        if self.handoff is not None:
            self.handoff.abort(error)


class BlockPlanner:
    """Plans frames of whole blocks from a pool with layout ``source`` to one with ``target``. Raises LayoutMismatchError.

    Attributes:
        block_bytes: The bytes of a block that both pools hold, in ``block_pages`` pages.
    """

    def __init__(self, source: Layout, target: Layout) -> None:
        (self._layers, _), cell_bytes, _ = find_overlap(source, target)
        self.target = target
        self.block_bytes = len(self._layers) * target.block_tokens * cell_bytes
        self.block_pages = len(self._layers) * source.tensors
        self._max_blocks = 0
        if native.BlockRuns is not None and (pools := find_block_geometry(source, target)):
            pattern = pools.find_block_pattern(self._layers)
            ours, theirs = (
                (side.blocks, side.block_step, runs.tolist()) for side, runs in zip(pools.sides, pattern.offsets, strict=True)
            )
            self._runs = native.BlockRuns(ours, theirs, pattern.length)
            self._steps = pools.steps(self._layers)
            self._max_blocks = max(1, choose_oversize(pattern.length)) * FRAME_BYTES // self.block_bytes

    def plan(self, batch: int, blocks: Sequence[BlockId], grant: Grant) -> Batch | None:
        """Return the batch that fills ``grant`` from ``blocks``, or None unless they are valid, whole and fit into one frame."""
        size = self.target.block_tokens
        first = grant.cached_tokens
        end = grant.tokens
        if first % size or end % size or not 0 <= first < end <= first + self._max_blocks * size:
            return None
        if (runs := self._runs.place(blocks, grant.blocks, first // size, end // size)) is None:
            return None
        return Batch(
            batch,
            Op.WRITE,
            np.frombuffer(runs[0], _INT64),
            np.frombuffer(runs[1], _INT64),
            np.frombuffer(runs[2], _INT64),
            Scope(grant.grant, grant.epoch),
            TAG.pack(self._layers.start, len(self._layers), first, end - first),
            local_steps=self._steps[0],
            remote_steps=self._steps[1],
        )
