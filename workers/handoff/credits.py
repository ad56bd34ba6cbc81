"""Divides the KV that a decode rank loads into *credits*: batches of blocks that it has room to receive. Pure (no I/O).

Each credit costs the prefill and decode sidecars a fixed overhead. A credit therefore covers all blocks that the prefill ranks
can supply if enough staging slots are free, and otherwise a bounded number of blocks, called a segment.

A rank that stages KV in host memory requests only blocks that every prefill rank has reported it can supply. Its slots thus never
wait for a prefill that has not started. ``workers/device/slots.py`` explains why that rules out deadlock.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Sequence
from copy import copy
from itertools import accumulate
from typing import Protocol, TypeAlias

from msgspec import Struct
from msgspec.structs import replace

from kvferry.transfer.exchange.messages import MAX_BLOCKS, Finish, Send
from kvferry.workers.handoff.memory import Blocks, Memory, Payload

MAX_CREDITS = 3
"""The max batches of one KV load in flight: one being copied off the sender's GPU, one on the network and one being uploaded."""

Sources: TypeAlias = tuple[tuple[str, Send], ...]
"""A decode rank's requests for KV, as pairs of (prefill sidecar's HOST:PORT, request)."""


class Credit(Struct, frozen=True):
    """One batch of a KV load: the decode rank's permission for prefill ranks to send it ``num_slots`` blocks.

    Attributes:
        cargo: The destination of the batch in the decode rank's KV cache.
        before: The prompt's blocks that precede this batch. They are prepended to the block table that the sender gets, so that
            the table starts at the prompt's first token.
        has_segments: Whether the batch arrives in several chunks, so that copying to the GPU can start after the first chunk.
        on_metadata: Called with any metadata that the sender attaches, such as the first generated token.
        finish: If set, the credit receives no KV, and sends only this request to the sidecar at this address.
    """

    cargo: Payload
    num_slots: int
    sources: Sources
    before: Blocks = ()
    has_segments: bool = False
    on_metadata: Callable[[bytes], None] | None = None
    finish: tuple[str, Finish] | None = None

    @property
    def view(self) -> int:
        return self.sources[0][1].view

    def with_offset(self) -> Credit:
        """Return a copy of this batch of a KV load that only counts the prompt's earlier blocks, instead of listing them.

        Either form tells the sender where in the prompt the batch starts, but a list costs both sidecars time to parse and check.
        """
        if not len(self.before):
            return self
        sources = tuple([(address, replace(request, first_block=len(self.before))) for address, request in self.sources])
        return replace(self, sources=sources, before=())


class Credits(Protocol):
    @property
    def is_spent(self) -> bool: ...

    def take(self, promised: Sequence[int] | None, num_receivable: int = 0) -> Credit | None:
        """Return the next batch of KV blocks to request from the prefill ranks, or None if they cannot supply one yet.

        Args:
            promised: How many blocks the prefill ranks can supply so far in each KV cache group. None means all blocks.
            num_receivable: How many slots of the host staging buffer are available now to receive blocks.
        """


class Head(Credits, Protocol):
    """The first blocks that a load still lacks, with which a path's speed is tried. It can be staged, or be sent whole."""

    def get_whole(self) -> Credit: ...


class PartlyDirectCredits(Credits):
    """The plan of a KV load in which some cache arrays move device to device, and the others through host staging slots."""

    @abstractmethod
    def list_whole(self) -> list[Credit]:
        """Return the parts of this KV load that can go directly from GPU to GPU, without staging in host memory.

        Each part covers the KV tensors that have the same cache group and layout.
        """

    @abstractmethod
    def skip_whole(self, credit: Credit) -> None:
        """Record that ``credit``, one batch of this KV load, has already arrived GPU to GPU and must not be requested again.

        Call this before the first :meth:`take`, which plans how the rest of the KV is transferred through host memory.
        """

    def cut_head(self, num_blocks: int) -> Head | None:
        """Return the plan for about ``num_blocks`` leading blocks, or None if this load cannot be divided there."""
        return None

    @abstractmethod
    def explain(self, detail: str) -> None:
        """Record why this KV load is staged in host memory instead of moving device to device.

        The text ``detail`` is sent with each request, so that the prefill sidecars can report it.
        """


def choose_segment(memory: Memory, num_blocks: int) -> int:
    """Return how many of a transfer's ``num_blocks`` to stage in host memory per batch, or 0 if no staging is needed.

    Each batch costs CPU time in both sidecars, which is scarce because one Python process serves all of a host's ranks. Longer
    prompts therefore get larger batches, as far as staging memory allows, so that there are no more batches than may be in flight
    at once (MAX_CREDITS). The price is a longer GPU upload of the last batch, which no network transfer overlaps.
    """
    return max(memory.max_blocks, min(memory.max_lease, -(-num_blocks // MAX_CREDITS)))


class BlockCredits:
    """Divides the blocks that a decode rank must receive into batches (credits) to request from the prefill ranks.

    One batch takes all blocks that are ready to send, if they fit into the free staging slots in host memory.

    Args:
        sources: The prefill ranks, each with the request to send to it. The requests say how many blocks the decode rank has
            cached, and how many it lacks.
        max_blocks: The maximum size of a batch when the ready blocks do not fit into one. 0 removes all size limits.
        max_credit: The maximum number of blocks that a prefill sidecar accepts in one request.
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
        # The receiver requests KV in batches, each with a list of destination blocks. Between Python clients, that list starts at
        # the batch's first block instead of the prompt's. That needs equal block sizes, which they always have.
        self._is_relative = request.local_rank is not None
        self._number = 0
        self._end = len(blocks)  # Only a head ends earlier.

    @property
    def is_spent(self) -> bool:
        return self._num_left == len(self._blocks) - self._end

    @property
    def num_left(self) -> int:
        return self._num_left

    def get_whole(self) -> Credit:
        """Return all blocks that the decode rank lacks as a single batch.

        This is for GPU-to-GPU transfers. They bypass the host staging buffer, so they need not be split to fit into it.
        """
        first = len(self._blocks) - self._num_left
        end = self._end
        if not self._number and end == len(self._blocks):
            return Credit(self._blocks[first:], end - first, self._sources, self._blocks[:first])
        sources = self._number_requests(first, len(self._blocks) - end, has_segments=False)
        before = () if self._is_relative else self._blocks[:first]
        return Credit(self._blocks[first:end], end - first, sources, before)

    def cut_head(self, num_blocks: int) -> BlockCredits | None:
        """Return the plan for the next ``num_blocks`` blocks, or None if this load cannot be divided there.

        Call this before the first :meth:`take`, and :meth:`skip_head` once those blocks have arrived.
        """
        if not self._max_blocks or num_blocks >= self._num_left:
            return None
        head = copy(self)
        head._cursors = list(self._cursors)
        head._end = len(self._blocks) - self._num_left + num_blocks
        return head

    def skip_head(self, head: BlockCredits) -> None:
        for group, cursor in enumerate(self._cursors):
            self._cursors[group] = max(cursor, min(head._end, self._bounds[group + 1]))
        self._num_left = len(self._blocks) - head._end
        self._number = max(head._number, self._number + 1)

    def explain(self, detail: str) -> None:
        """Record why this KV load is staged in host memory instead of moving device to device.

        The text ``detail`` is sent with each request, so that the prefill sidecars can report it.
        """
        self._sources = tuple((address, replace(request, detail=detail)) for address, request in self._sources)

    def take(self, promised: Sequence[int] | None, num_receivable: int = 0, max_part: int = MAX_BLOCKS) -> Credit | None:
        """Return the next batch, of at most ``max_part`` blocks. :meth:`Credits.take` has the other arguments."""
        first, end = self._find_promised(promised)
        if first == end:
            return None
        end = min(end, first + max_part)
        if self._max_blocks and end - first > min(num_receivable, self._max_credit):
            end = min(end, first + self._max_blocks)
        for group, cursor in enumerate(self._cursors):
            if first <= cursor < end:
                self._cursors[group] = min(end, self._bounds[group + 1])
        self._num_left -= end - first
        has_segments = 0 < self._max_blocks < end - first
        is_whole_in_place = not (self._max_blocks or self._number or self._num_left)
        sources = self._sources if is_whole_in_place else self._number_requests(first, self._num_left, has_segments)
        self._number += 1
        before = () if self._is_relative else self._blocks[:first]
        return Credit(self._blocks[first:end], end - first, sources, before, has_segments)

    def _find_promised(self, promised: Sequence[int] | None) -> tuple[int, int]:
        """Return the next range [first, end) of blocks that the prefill ranks have ready and this rank has not requested.

        The blocks of all KV cache groups are numbered consecutively, so the range may span groups. It may also be empty.
        """
        first = end = -1
        for group, cursor in enumerate(self._cursors):
            limit = min(self._end, self._bounds[group + 1])
            if promised is not None:
                limit = min(limit, self._bounds[group] + (promised[group] if group < len(promised) else 0))
            if cursor < limit and end in (-1, cursor):
                first = cursor if first < 0 else first
                end = limit
        return first, end

    def _number_requests(self, first: int, num_later: int, has_segments: bool) -> Sources:
        """Build the requests that ask the prefill ranks for the next batch, after which ``num_later`` blocks are left.

        A prefill rank whose KV is not needed is told so with the first batch, and is left out of later ones.
        """
        number = self._number
        fields = {
            "number": number,
            "num_segments": number + 1 + -(-num_later // (self._max_blocks or MAX_BLOCKS)),
            "first_block": first if self._is_relative else 0,
            "segment_blocks": self._max_blocks if has_segments else 0,
        }
        return tuple(
            (address, request if request.is_redundant else replace(request, **fields))
            for address, request in self._sources
            if not (request.is_redundant and number)
        )
