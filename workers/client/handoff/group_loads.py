"""Plans a receiver's requests for several KV cache groups, and checks the senders' block counts. Pure (no I/O).

The receiver requests KV in rounds. Early rounds cover only the first cache group, and take the blocks that the senders have
written since the previous round. The last round takes all that is left.

A sender must know when the hand-off is complete. So each request states its share as ``1 / num_segments``, and the sender
finishes when the shares add up to 1. The number of rounds is not known in advance, so early round ``n`` states ``1 / (n (n +
1))``: 1/2, 1/6, 1/12 and so on. That leaves exactly ``1 / n`` if round ``n`` is the last.

GPU-to-GPU transfers run before the rounds and have no share. If they leave nothing to request from a sender, a ``Finish`` request
ends its hand-off.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Sequence
from functools import partial
from itertools import groupby

import numpy as np
from msgspec.structs import replace

from kvferry.errors import InvalidRequestError, ProtocolError
from kvferry.transfer.exchange.messages import MAX_BLOCKS, Finish
from kvferry.transfer.exchange.reading import WHERE
from kvferry.workers.client.handoff.groups import GroupedCache, GroupRank, Share
from kvferry.workers.device.pages import Indices
from kvferry.workers.handoff.credits import Credit, Head, PartlyDirectCredits, Sources

_MAX_ROUNDS = 256


def add_lengths(tables: Sequence[Indices], metadata: bytes) -> bytes:
    """Prefix a sender's metadata with its block count in each cache group, so that the receiver can check the counts.

    The ``Offer`` message, which announces the hand-off, has only the count of the first group.
    """
    return struct.pack(f"<{len(tables)}I", *map(len, tables)) + metadata


class _GroupHead:
    """The leading blocks of the first cache group. They count for nothing, and are sent again with the rest of their load."""

    def __init__(self, whole: Credit, staged: Sequence[Credit]) -> None:
        self._whole = whole
        self._staged = deque(staged)

    @property
    def is_spent(self) -> bool:
        return not self._staged

    def get_whole(self) -> Credit:
        return self._whole

    def take(self, promised: Sequence[int] | None, num_receivable: int = 0) -> Credit | None:
        is_ready = promised is None or sum(promised[:1]) >= self._whole.num_slots
        return self._staged.popleft() if is_ready else None


class GroupCredits(PartlyDirectCredits):
    """Splits an incoming hand-off of several KV cache groups into batches, called credits, to request from the senders.

    Args:
        tables: The destination block IDs of each cache group.
        sources: The sending ranks.
        ranks: The tensor-parallel position of each sending rank.
        max_slots: How many slots of host staging memory one batch may use.

    Raises:
        LayoutMismatchError: The senders lack some of the KV shards that this rank needs.
        InvalidRequestError: There is nothing to receive.
    """

    def __init__(
        self, cache: GroupedCache, tables: Sequence[Indices], sources: Sources, ranks: Sequence[GroupRank], max_slots: int
    ) -> None:
        self._cache = cache
        self._tables = tables
        self._sources = sources
        self._ranks = ranks
        self._shares = cache.assign(ranks)
        self._has_direct = False
        self._max_slots = max_slots
        # The receiver requests KV in rounds, each for the blocks that the senders have written since the previous one. This is
        # the next round's number, counted from 1, or 0 if no round is left to plan.
        self._round = 1
        # The first KV cache group is requested incrementally, as the senders write it. This counts its blocks for which requests
        # have been built so far.
        self._num_planned = 0
        # The queue of KV fetches that are planned but not started. Each is (index of the rank to fetch from, requests to send).
        # The requests may also tell other ranks that their KV is not needed. Without any, that rank is only told to finish.
        self._turns: deque[tuple[int, Sources]] = deque()
        self._metadata: dict[int, bytes] = {}
        if not self._has_blocks():
            raise InvalidRequestError("this rank has no array in any group that has blocks", field="other_blocks")

    @property
    def is_spent(self) -> bool:
        return not (self._round or self._turns)

    def list_whole(self) -> list[Credit]:
        """Plan the GPU-to-GPU part of a KV load, and return one batch of requests for each set of KV tensors that allows it.

        The senders keep their KV after serving these batches, because this rank may still fetch the other tensors through host
        memory. They free it after that fetch, or when this rank reports that it has finished.
        """
        whole = []
        sources = self._sources
        for view, shares in groupby(sorted(self._shares, key=self._get_view), self._get_view):
            own = list(shares)
            table = self._tables[own[0].group]
            if not all(map(self._cache.is_direct, own)):
                self.explain("staged, because the ranks divide the sections of an array differently")
            elif len(np.unique(table)) < len(table):
                self.explain("staged, because a block occurs twice in its group")
            elif len(table):
                chosen = [sources[index] for index in sorted({share.source for share in own})]
                requests = tuple((address, replace(request, num_segments=2, view=view)) for address, request in chosen)
                whole.append(Credit(table, len(table), requests))
        return whole

    def skip_whole(self, credit: Credit) -> None:
        self._shares = [share for share in self._shares if self._get_view(share) != credit.view]
        self._has_direct = True

    def cut_head(self, num_blocks: int) -> Head | None:
        table = self._tables[0]
        count = len(table)
        whole = next((each for each in self.list_whole() if each.cargo is table), None)
        if whole is None or 2 * num_blocks > count:
            return None
        shares = [share for share in self._shares if self._get_view(share) == whole.view]
        staged = []
        for source, batches in self._cache.plan(
            shares, self._tables, range(num_blocks), self._max_slots, has_others=False
        ).items():
            address, request = self._sources[source]
            # A staged request cannot be without a share, so it states the smallest.
            request = replace(request, num_cached=count, first_block=count, num_segments=MAX_BLOCKS, end_block=num_blocks)
            for pieces in batches:
                packed = self._cache.pack(pieces, self._tables)
                staged.append(Credit(packed.build_copies, packed.num_slots, ((address, replace(request, pieces=pieces)),)))
        requests = tuple((address, replace(request, end_block=num_blocks)) for address, request in whole.sources)
        return _GroupHead(Credit(table[:num_blocks], num_blocks, requests), staged)

    def explain(self, detail: str) -> None:
        self._sources = tuple((address, replace(request, detail=detail)) for address, request in self._sources)

    def take(self, promised: Sequence[int] | None, num_receivable: int = 0) -> Credit | None:
        count = len(self._tables[0])
        if self._round and not self._turns:
            if promised is None or not self._has_blocks():
                self._plan_round(count, is_last=True)
            elif promised and self._num_planned < promised[0] < count and self._round < _MAX_ROUNDS:
                self._plan_round(promised[0], is_last=False)
        if not self._turns:
            return None
        source, requests = self._turns.popleft()
        on_metadata = partial(self._metadata.__setitem__, source)
        if not requests:
            address, request = self._sources[source]
            finish = request.derive(Finish, num_cached=count)
            return Credit((), 0, (), on_metadata=on_metadata, finish=(address, finish))
        packed = self._cache.pack(requests[0][1].pieces, self._tables)
        return Credit(packed.build_copies, packed.num_slots, requests, on_metadata=on_metadata)

    def read_metadata(self) -> bytes:
        """Return the metadata that the sending ranks attached to the KV. If several did, return that of the first.

        Each sender prefixes its metadata with its number of blocks in each KV cache group. This removes that header, and raises
        LayoutMismatchError if the numbers differ from this rank's.
        """
        header = struct.Struct(f"<{len(self._tables)}I")
        if min(map(len, self._metadata.values()), default=0) < header.size:
            raise ProtocolError("the sender did not report its cache groups", where=WHERE)
        for source, metadata in self._metadata.items():
            self._cache.require_equal_lengths(self._tables, header.unpack_from(metadata), self._ranks[source])
        return next(filter(None, (metadata[header.size :] for _, metadata in sorted(self._metadata.items()))), b"")

    def _get_view(self, share: Share) -> int:
        return self._cache.views[share.array]

    def _has_blocks(self) -> bool:
        return any(len(self._tables[share.group]) for share in self._shares)

    def _plan_round(self, end: int, *, is_last: bool) -> None:
        count = len(self._tables[0])
        divisor = self._round * (1 if is_last else self._round + 1)
        batches = self._cache.plan(self._shares, self._tables, range(self._num_planned, end), self._max_slots, has_others=is_last)
        if not is_last and divisor * max(map(len, batches.values()), default=0) > MAX_BLOCKS:
            return
        self._round = 0 if is_last else self._round + 1
        self._num_planned = end
        # A sender normally knows that a hand-off is complete once it has sent every block. These requests ask for slices of KV
        # arrays instead of blocks, so the sender must count requests instead. Declaring all blocks as already cached makes it do
        # so, and also makes it attach the hand-off's metadata to its reply.
        sources = [(address, replace(request, num_cached=count, first_block=count)) for address, request in self._sources]
        idle = {index: source for index, source in enumerate(sources) if is_last and index not in batches}
        if self._has_direct:
            self._turns += [(index, ()) for index in idle]
        releases = [(at, replace(request, is_redundant=True)) for at, request in idle.values() if not self._has_direct]
        # Find the senders that have part of the first KV cache group. Only that group is fetched while it is still being written,
        # so these senders are asked repeatedly. The others are asked once, at the end.
        page_sources = {share.source for share in self._shares if not share.group}
        # Queue the batches round-robin over the sending ranks, so that their transfers overlap.
        for index, source in sorted((index, source) for source, own in batches.items() for index in range(len(own))):
            (address, request) = sources[source]
            own = batches[source]
            num_segments = len(own) * (divisor if source in page_sources else 1)
            # This rank's sidecar considers a hand-off finished once it has forwarded request number num_segments - 1. Fewer
            # requests than num_segments may be sent, so shift the numbers to make the last request to each sender get that one.
            number = index + (num_segments - len(own)) * is_last
            request = replace(request, number=number, num_segments=num_segments, end_block=end * (not is_last), pieces=own[index])
            self._turns.append((source, ((address, request), *releases)))
            releases = []
