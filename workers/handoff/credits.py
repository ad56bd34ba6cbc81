"""Divides the KV that a decode rank loads into *credits*: batches of blocks that it has room to receive. Pure (no I/O).

Each credit costs the prefill and decode sidecars a fixed overhead. A credit therefore covers all blocks that the prefill ranks
can supply if enough staging slots are free, and otherwise a bounded number of blocks, called a segment.

A rank that stages KV in host memory requests only blocks that every prefill rank has reported it can supply. Its slots thus never
wait for a prefill that has not started. ``workers/device/slots.py`` explains why that rules out deadlock.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import Protocol, TypeAlias

from msgspec import Struct
from msgspec.structs import replace

from kvferry.transfer.exchange.messages import MAX_BLOCKS, Kind, Request
from kvferry.workers.handoff.memory import Blocks, Memory, Payload

__all__ = ["MAX_CREDITS", "BlockCredits", "Credit", "Credits", "PartlyDirectCredits", "Sources", "choose_segment"]

MAX_CREDITS = 3
"""The max batches of one KV load in flight: one being copied off the sender's GPU, one on the network and one being uploaded."""

Sources: TypeAlias = tuple[tuple[str, Request], ...]
"""A decode rank's requests to prefill ranks, as pairs of (prefill sidecar's HOST:PORT, request)."""


class Credit(Struct, frozen=True):
    """One batch of a KV load: the decode rank's permission for prefill ranks to send it ``num_slots`` blocks.

    Attributes:
        cargo: The destination of the batch in the decode rank's KV cache.
        before: The prompt's earlier blocks. They lead the block table that the sender gets, so that tokens keep their positions.
        has_segments: Whether the batch arrives in several chunks, so that its upload to the GPU can start after the first.
        on_metadata: Called with the sender's metadata, such as the first token, if the response has any.
    """

    cargo: Payload
    num_slots: int
    sources: Sources
    before: Blocks = ()
    has_segments: bool = False
    on_metadata: Callable[[bytes], None] | None = None

    @property
    def view(self) -> int:
        return self.sources[0][1].view

    def with_offset(self) -> Credit:
        """Return a copy of this batch that gives its position in the prompt as an offset, instead of listing earlier blocks.

        That saves the prefill and decode sidecars from decoding and checking the list.
        """
        if not len(self.before):
            return self
        sources = tuple([(address, replace(request, first_block=len(self.before))) for address, request in self.sources])
        return replace(self, sources=sources, before=())


class Credits(Protocol):
    @property
    def is_spent(self) -> bool: ...

    def take(self, promised: Sequence[int] | None, num_receivable: int = 0) -> Credit | None:
        """Return the next part of the load to request, or None if the prefill ranks cannot supply one yet.

        ``promised`` has the number of blocks that they can supply in each cache group, or is None if they can supply all.
        ``num_receivable`` staging slots can be leased without waiting.
        """


class PartlyDirectCredits(Credits):
    """The plan of a KV load in which some cache arrays move device to device, and the others through host staging slots."""

    @abstractmethod
    def list_whole(self) -> list[Credit]:
        """Return one batch for each set of cache arrays that can be transferred device to device."""

    @abstractmethod
    def skip_whole(self, credit: Credit) -> None:
        """Mark the cache arrays in the batch ``credit`` as received by RDMA or NIXL, so that they are not requested again.

        Call this before the first call of :meth:`take`, which plans the remaining transfers through host memory.
        """

    @abstractmethod
    def explain(self, detail: str) -> None:
        """Record why this KV load is staged in host memory instead of moving device to device.

        The text ``detail`` is sent with each request, so that the prefill sidecars can report it.
        """


def choose_segment(memory: Memory, num_blocks: int) -> int:
    """Return how many of a transfer's ``num_blocks`` to stage in host memory at a time, or 0 if the cache needs no staging.

    Each such segment costs Python time in the prefill and decode sidecars, which is scarce because one sidecar process serves all
    of a host's ranks. Segments therefore grow with the prompt, to keep their number at MAX_CREDITS if the staging pool allows.
    The price is a longer GPU upload of the last segment, which no network transfer overlaps.
    """
    return max(memory.max_blocks, min(memory.max_lease, -(-num_blocks // MAX_CREDITS)))


class BlockCredits:
    """Divides the blocks that a decode rank must receive into batches (credits) to request from the prefill ranks.

    A batch has all blocks that are ready if they fit into the free staging slots and into ``max_credit``, the prefill sidecars'
    limit per request. Otherwise it has at most ``max_blocks``. If ``max_blocks`` is 0, batches are unbounded.

    The requests in ``sources`` say how many blocks are cached, and how many are missing in each KV cache group.
    """

    def __init__(self, blocks: Blocks, sources: Sources, max_blocks: int, max_credit: int = MAX_BLOCKS) -> None:
        request = sources[0][1]
        self._blocks = blocks
        self._sources = sources
        self._max_blocks = min(max_blocks, max_credit)
        self._max_credit = max_credit
        self._num_left = len(blocks) - request.num_cached
        self._bounds = list(accumulate(request.num_missing or (self._num_left,), initial=request.num_cached))
        self._cursors = self._bounds[:-1]  # Each cache group's cursor is its first block that has not been requested.
        # In a hand-off between Python clients, each batch's destination block table lists only that batch's blocks, and not the
        # prompt's earlier ones. Senders that run earlier kvferry versions expect that.
        self._is_relative = request.kind is Kind.CLIENT
        self._number = 0

    @property
    def is_spent(self) -> bool:
        return not self._num_left

    def get_whole(self) -> Credit:
        """Return all blocks that the decode rank lacks as one batch, for a device-to-device transfer, which needs no staging."""
        first = self._bounds[0]
        return Credit(self._blocks[first:], len(self._blocks) - first, self._sources, self._blocks[:first])

    def explain(self, detail: str) -> None:
        """Record why this KV load is staged in host memory instead of moving device to device.

        The text ``detail`` is sent with each request, so that the prefill sidecars can report it.
        """
        self._sources = tuple((address, replace(request, detail=detail)) for address, request in self._sources)

    def take(self, promised: Sequence[int] | None, num_receivable: int = 0) -> Credit | None:
        first, end = self._find_promised(promised)
        if first == end:
            return None
        if self._max_blocks and end - first > min(num_receivable, self._max_credit):
            end = min(end, first + self._max_blocks)
        for group, cursor in enumerate(self._cursors):
            if first <= cursor < end:
                self._cursors[group] = min(end, self._bounds[group + 1])
        self._num_left -= end - first
        has_segments = 0 < self._max_blocks < end - first
        sources = self._number_requests(first, has_segments) if self._max_blocks else self._sources
        before = () if self._is_relative else self._blocks[:first]
        return Credit(self._blocks[first:end], end - first, sources, before, has_segments)

    def _find_promised(self, promised: Sequence[int] | None) -> tuple[int, int]:
        """Return the first range of blocks that the prefill ranks can supply and that has not been requested.

        It may span cache groups, or be empty.
        """
        first = end = -1
        for group, cursor in enumerate(self._cursors):
            limit = self._bounds[group + 1]
            if promised is not None:
                limit = min(limit, self._bounds[group] + (promised[group] if group < len(promised) else 0))
            if cursor < limit and end in (-1, cursor):
                first = cursor if first < 0 else first
                end = limit
        return first, end

    def _number_requests(self, first: int, has_segments: bool) -> Sources:
        """Return the requests to the prefill ranks for the next batch of blocks, with the batch's sequence number.

        A prefill rank whose KV is not needed gets a request only with the first batch, which tells it that this rank reads
        nothing.
        """
        number = self._number
        self._number = self._number + 1
        fields = {
            "number": number,
            "num_segments": self._number + -(-self._num_left // self._max_blocks),
            "first_block": first if self._is_relative else 0,
            "segment_blocks": self._max_blocks if has_segments else 0,
        }
        return tuple(
            (address, request if request.is_redundant else replace(request, **fields))
            for address, request in self._sources
            if not (request.is_redundant and number)
        )
