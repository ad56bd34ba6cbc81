"""Decides which peers exchange cached blocks, how a remote read is striped, and which prefixes get another replica.

Pure (no I/O).
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import combinations, pairwise

from kvferry.keys import BlockKey, Fingerprint
from kvferry.kvstore.daemon.tiers.costs import READ_OVERHEAD_SECONDS
from kvferry.kvstore.directory.placements import Replica
from kvferry.kvstore.pool.idle import IDLE_SECONDS, ROOM
from kvferry.layout import Layout, differences
from kvferry.node import NodeInfo, WorkerInfo
from kvferry.types import NodeAddress, NodeId, PoolCounts, Role

# The minimum saving in time that justifies striping a read over one more peer. Each peer costs about 2 ms of overhead.
_EXTRA_PEER_SECONDS = 0.005
# A read is divided among peers in integer time units (ticks), this many per second. Reading a block takes at least one tick.
_TICKS = 1_000_000

# A prefix is copied to one more node once peers have read it this often. A read counts twice if this node was busy.
_MIN_READS = 3
# These limits bound the history in which hot prefixes are detected. Comparing a read with 32 others of 4,096 blocks takes 0.2 ms,
# and their keys use 8 MB.
_MAX_READS = 32
_MAX_BLOCKS = 4096
_MAX_LAYOUT_PAIRS = 256


def successors(leaving: NodeInfo, listing: Iterable[NodeInfo]) -> list[NodeInfo]:
    """Return the nodes that are not draining and can use the cached blocks of ``leaving``."""
    ours = leaving.worker
    return [
        node
        for node in listing
        if ours is not None
        and node.worker is not None
        and node.address.node != leaving.address.node
        and not node.draining
        and can_use(node.worker, ours)
    ]


def rank_sources(
    reader: NodeInfo, replicas: Iterable[Replica], listing: Mapping[NodeAddress, NodeInfo]
) -> list[tuple[NodeInfo, int]]:
    """Return (peer, number of blocks) for each peer in ``replicas`` whose copy of a prefix ``reader`` can read.

    Peers without an attached worker are included, because they still serve their caches.

    Longer prefixes come first, then peers on the reader's host. The sort is stable.
    """
    found = [(listing[each.address], each.blocks) for each in replicas if each.address in listing]
    found = [one for one in found if one[0].address.node != reader.address.node and _is_readable(one[0], reader)]
    return sorted(found, key=lambda one: (-one[1], one[0].endpoint.host != reader.endpoint.host))


def find_replica_targets(
    layout: Layout, fingerprint: Fingerprint, listing: Iterable[NodeInfo], have: Collection[NodeId]
) -> list[NodeInfo]:
    """Return the compatible prefill and store nodes that could take another copy of a prefix.

    Draining nodes are excluded, and so are those in ``have``, which already hold it.
    """
    return [
        info
        for info in listing
        if info.worker is not None
        and info.worker.role is not Role.DECODE
        and info.worker.fingerprint == fingerprint
        and same_blocks(info.worker.layout, layout)
        and info.address.node not in have
        and not info.draining
    ]


@dataclass(frozen=True, slots=True)
class Offer:
    """A peer that has the first ``blocks`` blocks of a prompt and delivers one block in ``seconds``.

    ``near`` marks a peer on the reader's host. Such peers share memory bandwidth and cores, so a second one adds nothing.
    """

    peer: NodeInfo
    blocks: int
    seconds: float
    near: bool = False


@dataclass(frozen=True, slots=True)
class Stripe:
    """The blocks [first, end) to read from ``peer``."""

    peer: NodeInfo
    first: int
    end: int


def plan_stripes(offers: Sequence[Offer], stored: int, computing: float, peers: int) -> tuple[Stripe, ...]:
    """Divide a prefix's missing blocks among peers, in consecutive ranges (stripes) that minimize read plus prefill time.

    Ties favor fewer peers, and then those that come earlier in ``offers``.

    Args:
        stored: Number of leading blocks that are cached locally.
        computing: Prefill seconds per block, for the blocks after the last stripe.
        peers: Maximum number of peers, of which at most one is on this host.
    """
    offers = [offer for offer in offers if offer.blocks > stored]
    longest = max((offer.blocks for offer in offers), default=stored)
    best: tuple[Stripe, ...] = ()
    best_seconds = computing * (longest - stored)
    for count in range(1, min(peers, len(offers)) + 1):
        overhead = READ_OVERHEAD_SECONDS + _EXTRA_PEER_SECONDS * (count - 1)
        if best_seconds <= overhead:
            break
        for subset in combinations(offers, count):
            if sum(offer.near for offer in subset) > 1:
                continue
            for end in sorted({offer.blocks for offer in subset}):
                reading, found = _divide(subset, stored, end)
                seconds = overhead + reading + computing * (longest - end)
                if seconds < best_seconds:
                    best = found
                    best_seconds = seconds
    return best


def _divide(offers: Sequence[Offer], stored: int, end: int) -> tuple[float, tuple[Stripe, ...]]:
    """Return the shortest time in seconds to read blocks [stored, end) from these peers in parallel, and each peer's range.

    Peers with shorter prefixes get the earlier ranges, because they lack the later blocks.
    """
    offers = sorted(offers, key=lambda offer: offer.blocks)
    paces = [(offer.blocks, max(1, round(offer.seconds * _TICKS))) for offer in offers]
    if len(offers) == 1:
        return paces[0][1] * (end - stored) / _TICKS, (Stripe(offers[0].peer, stored, end),)

    def ends(time: int) -> list[int]:
        """Return the boundaries of the consecutive block ranges that the peers can send within ``time`` microseconds."""
        at = [stored]
        for blocks, ticks in paces:
            at.append(min(at[-1] + time // ticks, blocks, end))
        return at

    time = bisect_left(range(paces[-1][1] * (end - stored)), end, key=lambda time: ends(time)[-1])
    parts = zip(offers, pairwise(ends(time)), strict=True)
    return time / _TICKS, tuple(Stripe(offer.peer, first, last) for offer, (first, last) in parts if last > first)


def _is_readable(lender: NodeInfo, reader: NodeInfo) -> bool:
    if reader.worker is None:
        return False
    return lender.worker is None or same_blocks(reader.worker.layout, lender.worker.layout)


def can_use(theirs: WorkerInfo, ours: WorkerInfo) -> bool:
    """Return whether ``theirs`` can use blocks cached by ``ours``: same fingerprint and shard, and overlapping roles."""
    return (
        theirs.fingerprint == ours.fingerprint
        and same_blocks(theirs.layout, ours.layout)
        and (
            theirs.role is ours.role
            or (theirs.role.prefills and ours.role.prefills)
            or (theirs.role.decodes and ours.role.decodes)
        )
    )


@lru_cache(_MAX_LAYOUT_PAIRS)
def same_blocks(theirs: Layout, ours: Layout) -> bool:
    """Return whether cached blocks can be copied from a peer with the KV layout ``theirs`` into the layout ``ours``.

    Both must hold the same layers and KV heads, which equal block keys do not guarantee. Layouts with sliding windows never
    qualify, because a transfer skips the pages outside the window.
    """
    return (
        theirs.block_tokens == ours.block_tokens
        and not differences(ours, theirs)
        and (theirs.held_layers, theirs.held_heads) == (ours.held_layers, ours.held_heads)
        and not ours.windows
    )


@dataclass(frozen=True, slots=True)
class HotPrefix:
    """A prefix to replicate. ``readers`` are the nodes that already have a copy."""

    keys: tuple[BlockKey, ...]
    readers: frozenset[NodeId]


@dataclass(frozen=True, slots=True, eq=False)
class _Read:
    """A completed remote read. ``had`` is the number of leading blocks that the reader already had."""

    reader: NodeId
    keys: tuple[BlockKey, ...]
    had: int
    at: float
    weight: int


class HotPrefixTracker:
    """Detects the prefixes that peers read often enough to deserve another copy (replica). ``now`` is monotonic time in seconds.

    A reader caches what it reads, so one read shows no further demand. Repeated reads do: by several nodes, by one node that
    could not keep the prefix, or while the source is busy. Several such reads trigger one replica, so replication never moves
    more data than the reads that caused it.
    """

    def __init__(self) -> None:
        self._reads: deque[_Read] = deque(maxlen=_MAX_READS)

    def was_read(self, reader: NodeId, keys: Sequence[BlockKey], had: int, now: float, *, busy: bool) -> HotPrefix | None:
        """Record that the peer ``reader`` has fetched the prefix ``keys``, of which it already had the first ``had`` blocks.

        Return the longest prefix that has now been read often enough to be replicated, or None. A read counts towards a prefix
        only if it transferred at least half of that prefix.
        """
        while self._reads and now - self._reads[0].at >= IDLE_SECONDS:
            self._reads.popleft()
        latest = _Read(reader, tuple(keys[:_MAX_BLOCKS]), had, now, 2 if busy else 1)
        self._reads.append(latest)
        shared = {each: _common_prefix_length(each.keys, latest.keys) for each in self._reads}
        for blocks in sorted(set(shared.values()) - {0}, reverse=True):
            matching = [each for each, common in shared.items() if common >= blocks >= 2 * each.had]
            if sum(each.weight for each in matching) >= _MIN_READS:
                for each in matching:
                    self._reads.remove(each)
                return HotPrefix(latest.keys[:blocks], frozenset(each.reader for each in matching))
        return None


def choose_replica_target(pools: Iterable[tuple[NodeInfo, PoolCounts]], blocks: int) -> NodeInfo | None:
    """Return the node with the most empty or idle blocks, as the target for a copy of ``blocks`` blocks.

    Return None if the copy would crowd out even that node's own requests.
    """
    rooms = [(pool.free - pool.cached + pool.idle, info) for info, pool in pools]
    room, info = max(rooms, key=lambda each: each[0], default=(0, None))
    return info if room >= ROOM * blocks else None


def _common_prefix_length(one: Sequence[BlockKey], other: Sequence[BlockKey]) -> int:
    """Return the length of the common prefix. Binary search works because each key hashes all its predecessors."""
    return bisect_left(range(min(len(one), len(other))), True, key=lambda index: one[index] != other[index])
