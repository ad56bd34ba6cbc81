"""Reads cached prefixes from peers when that is faster than recomputing them.

Directory entries can be stale. If a peer has evicted the range of blocks that it is asked for, or is unreachable, another peer is
tried. If none has it, the worker recomputes from that block on.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field, replace
from itertools import count
from random import Random

from kvferry.clock import Clock
from kvferry.common.logs import shown
from kvferry.common.protocol.restores import PEER_READ_SECONDS, RESTORE_SECONDS
from kvferry.control import ReadBlocks
from kvferry.errors import DeadlineExceededError, KvferryError, OutOfBlocksError, ProtocolError, StaleGrantError
from kvferry.keys import NO_NAMESPACE, BlockKey, Namespace
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.daemon.cache.pool import CachePool
from kvferry.kvstore.daemon.replication.copying import count_missing, name_copy, receiving
from kvferry.kvstore.daemon.replication.holders import count_held, locate_more
from kvferry.kvstore.daemon.replication.peers import Offer, Stripe, plan_stripes, rank_sources
from kvferry.kvstore.daemon.replication.progress import MAX_READ_SECONDS, Patience, request_blocks
from kvferry.kvstore.daemon.tiers.costs import READ_OVERHEAD_SECONDS
from kvferry.kvstore.directory import Directory, Replica
from kvferry.kvstore.directory.anchors import find_last_anchor
from kvferry.node import NodeInfo
from kvferry.proto.codec.channels import Channels
from kvferry.stored import MissReason
from kvferry.types import BlockId, NodeAddress, OwnerId, decode_owner

__all__ = ["PeerReader", "StripedRead"]

log = logging.getLogger(__name__)

_DIRECTORY = "directory"
_LOCATE_SECONDS = 0.25
# A client waits for a lookup until the directory's own timeout. After a timeout, it gets only _LOCATE_SECONDS for this long, or
# until a lookup succeeds, so that a hung directory rarely delays it.
_DISTRUST_SECONDS = 30.0
_LISTING_SECONDS = 1.0
_MAX_PEERS = 3
# The maximum number of peer reads for one prompt. A peer that has evicted some blocks is asked again for the rest.
_MAX_READS = 2 * _MAX_PEERS
# How long an unresponsive peer is skipped as a source of blocks. If it has crashed, its directory entry can expire meanwhile.
_COOLDOWN_SECONDS = 3.0


@dataclass(frozen=True, slots=True)
class _ReceivedStripe:
    first: int
    owner: OwnerId
    blocks: tuple[BlockId, ...]
    held: ExitStack


@dataclass(slots=True)
class StripedRead:
    """Holds the ranges (stripes) of a prefix that several peers send in parallel, until they can be cached in order.

    Attributes:
        until: Deadline of the whole read.
        asked: Number of peer requests made so far.
        first_peer: The peer that delivered the first block of ``keys``, if any.
    """

    store: Store
    keys: Sequence[BlockKey]
    stored: int
    until: float
    namespace: Namespace
    asked: int = 0
    patience: Patience = Patience.ENGINE
    first_peer: NodeInfo | None = field(default=None, init=False)
    # The ranges of the prefix that peers have sent. Each is keyed by the position in the prefix of the first block that was sent.
    _parts: dict[int, _ReceivedStripe] = field(default_factory=dict)

    def take(self, first: int, there: int, owner: OwnerId, blocks: tuple[BlockId, ...], held: ExitStack) -> None:
        """Keep a range of blocks from a peer until it can be cached, which is once all earlier ranges have arrived.

        Args:
            first: The index of the range's first block in the prefix.
            there: The number of the range's leading blocks that were already cached locally, and so were not sent.
            owner: The ID under which the local pool has allocated ``blocks``.
            held: Closing this releases the blocks.
        """
        self._parts[first + there] = _ReceivedStripe(first, owner, blocks, held)

    def seal(self, stored: int) -> int:
        """Extend a cached prefix of ``stored`` blocks with the blocks received from peers, and return its new length.

        Peers send their parts in parallel, so this stops at the first block that has not arrived.
        """
        while (stripe := self._parts.get(stored)) is not None and self.store.blocks_of(stripe.owner) == stripe.blocks:
            first = stored
            stored = stripe.first + len(stripe.blocks)
            before = self.keys[stripe.first - 1] if stripe.first else None
            self.store.seal_copies(stripe.owner, stripe.blocks[first - stripe.first :], self.keys[first:stored], before)
        return stored

    def close(self) -> None:
        """Release the received ranges of blocks from last to first, so that the pool evicts suffixes before prefixes."""
        for first in sorted(self._parts, reverse=True):
            self._parts[first].held.close()


class PeerReader:
    """Fills a pool's cache misses by reading the blocks from other sidecars. Event loop only."""

    def __init__(self, node: CachePool, directory: Directory, channels: Channels, clock: Clock, random: Random) -> None:
        self._node = node
        self._directory = directory
        self._channels = channels
        self._clock = clock
        self._random = random
        self._numbers = count(1)
        self._listing: dict[NodeAddress, NodeInfo] = {}
        self._listed_at = float("-inf")
        self._distrusted_until = float("-inf")
        # The time until which each failed peer, or the directory, is skipped.
        self._cooldowns: dict[NodeAddress | str, float] = {}

    async def bring(
        self, keys: Sequence[BlockKey], stored: int, namespace: Namespace = NO_NAMESPACE, *, is_patient: bool = False
    ) -> int:
        """Fetch the blocks of ``keys`` from the fastest peers, and return how many leading blocks are now cached locally.

        The first ``stored`` blocks are already cached, and are not fetched. With ``is_patient``, the read goes on for as long
        as it makes progress.
        """
        node = self._node
        store = self._node.generation.store
        if (len(keys) - stored) * node.costs.computing() <= READ_OVERHEAD_SECONDS or not node.lifecycle.takes_work:
            return stored
        patience = Patience.CLIENT if is_patient else Patience.ENGINE
        until = self._clock.now() + (MAX_READ_SECONDS if is_patient else PEER_READ_SECONDS)
        offers = await self._find_offers(keys, stored, patience)
        while True:
            with closing(StripedRead(store, keys, stored, until, namespace, patience=patience)) as reading:
                try:
                    await self._read_range(reading, stored, len(keys), offers)
                finally:
                    num_cached = reading.seal(stored)  # Cache the blocks that have arrived, even if the read was cancelled.
            if reading.first_peer is None or store.count_prefix(keys[:1]):
                return num_cached
            # The first block was discarded on arrival, because the peer that sent it had an outdated copy. Try the other peers.
            offers = [offer for offer in offers if offer.peer is not reading.first_peer]

    async def find_holders(self, keys: Sequence[BlockKey]) -> list[tuple[NodeInfo, Sequence[BlockKey]]] | None:
        """Return each usable peer that has any of ``keys`` with those that it has, best peer first.

        Return None if the directory runs an earlier release, which can only look up chains.
        """
        held: dict[NodeAddress, Sequence[BlockKey]] = {}
        is_supported = True

        async def locate() -> list[Replica]:
            nonlocal is_supported
            try:
                held.update((each.address, each.keys) for each in await self._directory.locate_each(keys))
            except ProtocolError:
                is_supported = False
            return [Replica(address, len(found)) for address, found in held.items()]

        sources = await self._find_sources(locate, is_patient=True) if self._node.lifecycle.takes_work else []
        return [(info, held[info.address]) for info, _ in sources] if is_supported else None

    def note_timeout(self, peer: NodeInfo, keys: Sequence[BlockKey], error: DeadlineExceededError) -> None:
        """Skip a peer for a while, because it has not delivered ``keys``."""
        self._node.stalls.suspect(peer.endpoint.tcp)
        self._node.lookups.misses.note(keys, MissReason.PEER_UNREACHABLE, self._clock.now(), f"{peer.address}: {error.what}")
        self._start_cooldown(peer.address, error)

    async def _read_range(self, reading: StripedRead, first: int, end: int, offers: Sequence[Offer]) -> None:
        """Fetch the prompt's blocks [first, end) from peer sidecars, but only as far as that is faster than recomputing."""
        # Normally the range is split among several peers. If it exceeds half of the local pool, use only one, because the pool
        # may lack the blocks for several such transfers at once.
        pace = self._node.costs
        is_large = end - first > reading.store.layout.blocks // 2
        there = [one for one in offers if one.blocks > first and one.peer.address not in self._cooldowns]
        offers = [replace(one, blocks=min(one.blocks, end)) for one in there]
        has_alternative = reading.patience is Patience.ENGINE or pace.get_measured()
        computing = pace.computing() if has_alternative else MAX_READ_SECONDS
        chosen = plan_stripes(offers, first, computing, 1 if is_large else _MAX_PEERS)
        for peer in {offer.peer.address for offer in offers} - {stripe.peer.address for stripe in chosen}:
            pace.passed_over(peer)
        async with asyncio.TaskGroup() as group:
            for stripe in chosen:
                group.create_task(self._read_stripe(reading, stripe, offers))

    async def _read_stripe(self, reading: StripedRead, stripe: Stripe, offers: Sequence[Offer]) -> None:
        """Read a range of blocks (``stripe``) from its assigned peer, and fall back to other peers if that fails.

        ``offers`` says how many of the prompt's blocks each peer has.
        """
        started = self._clock.now()
        misses = self._node.lookups.misses
        if reading.until - started < reading.patience.compute_timeout() or reading.asked >= _MAX_READS:
            return
        reading.asked += 1
        peer = stripe.peer.address
        why = MissReason.STALE_INDEX
        try:
            is_current = await self._node.gate.require_source(stripe.peer, reading.namespace)
            num_cached = stripe.first + await self._read(reading, stripe, is_current=is_current)
            detail = f"the directory listed it on {peer}"
        except OutOfBlocksError:  # Stop reading from peers, because other local requests have taken the free blocks.
            return
        except KvferryError as error:
            if isinstance(error, DeadlineExceededError):
                self._node.stalls.suspect(stripe.peer.endpoint.tcp)
                self._node.costs.read(peer, stripe.end - stripe.first, self._clock.now() - started)
            self._start_cooldown(peer, error)
            why = MissReason.LEASE_LOST if isinstance(error, StaleGrantError) else MissReason.PEER_UNREACHABLE
            num_cached = stripe.first
            detail = f"{peer}: {error.what}"
        if num_cached < stripe.end:
            misses.note(reading.keys[num_cached : stripe.end], why, self._clock.now(), detail)
            others = [replace(one, blocks=min(one.blocks, num_cached)) if one.peer is stripe.peer else one for one in offers]
            await self._read_range(reading, stripe.first, stripe.end, others)

    async def _read(self, reading: StripedRead, stripe: Stripe, *, is_current: bool) -> int:
        """Fetch a range of blocks from a peer, all or none, and return how many of its leading blocks the peer has.

        A result below the length of the range means that nothing was transferred.
        """
        node = self._node
        first = 0 if stripe.first == reading.stored else stripe.first
        keys = reading.keys[first : stripe.end]
        there = stripe.first - first
        request = name_copy("read", node, next(self._numbers))
        seconds = max(0.0, reading.until - self._clock.now())
        with ExitStack() as held:
            ticket = held.enter_context(receiving(node, request, keys, seconds, reading.namespace, is_source_current=is_current))
            grant = ticket.grant
            started = self._clock.now()
            num_missing = count_missing(node, ticket)
            # Call the peer only if blocks are missing. A concurrent request may already have fetched this whole range.
            if num_missing:
                peer = stripe.peer
                # ``saved`` is the prefill time in seconds that each fetched block saves. The peer reads blocks from its disk only
                # if that takes less, so 0 restricts it to its memory. Send 0 for a range that starts mid-prompt, because a disk
                # read needs all keys from the prompt's first block on.
                saved = 0.0 if first else node.costs.saved(peer.address)
                wanted = ReadBlocks(ticket, tuple(keys), saved_seconds=saved, namespace=reading.namespace)
                channel = self._channels.to(peer.control)
                response, blocks = await request_blocks(node, channel, str(peer.address), wanted, seconds, reading.patience)
                if response.report is None:
                    return max(0, min(response.stored, len(keys) - 1) - there)
                node.costs.read(peer.address, num_missing, self._clock.now() - started)
                node.reads.complete(response.report.path, num_missing)
            else:
                blocks = await node.incoming.await_grant(grant.grant, grant.epoch)
            reading.take(first, there, decode_owner(request), blocks, held.pop_all())
            if not stripe.first:
                reading.first_peer = stripe.peer
            return len(keys) - there

    async def _find_offers(self, keys: Sequence[BlockKey], stored: int, patience: Patience) -> list[Offer]:
        """Return the peers that cache more of the prefix ``keys`` than the ``stored`` local blocks, longest prefix first."""
        sparse: set[NodeAddress] = set()

        async def locate() -> list[Replica]:
            found = await locate_more(self._directory, keys, stored, _MAX_PEERS + 1)  # This pool may be among them.
            sparse.update(each.address for each in found if each.is_sparse)
            return found

        sources = await self._find_sources(locate, is_patient=patience is Patience.CLIENT)
        lengths = dict(sources[:_MAX_PEERS])
        # A sparse holder's match ends before its next anchor. Ask only those that may have the longest match, so that a read
        # does not wait for a stalled peer that merely shares the system prompt.
        longest = max(lengths.values(), default=stored)
        last_anchor = find_last_anchor(keys, min(longest + 1, len(keys)), stored)
        min_length = 0 if last_anchor is None else min(last_anchor + 1, longest)
        unsure = [peer for peer, length in lengths.items() if peer.address in sparse and min_length <= length < len(keys)]
        counted = await asyncio.gather(*(self._count_blocks(peer, keys, stored, lengths[peer], patience) for peer in unsure))
        lengths.update(zip(unsure, counted, strict=True))
        host = self._node.endpoint.host
        pace = self._node.costs
        offers = [Offer(peer, lengths[peer], pace.reading(peer.address), near=peer.endpoint.host == host) for peer in lengths]
        return sorted((offer for offer in offers if offer.blocks > stored), key=lambda offer: (-offer.blocks, not offer.near))

    async def _count_blocks(self, peer: NodeInfo, keys: Sequence[BlockKey], stored: int, listed: int, patience: Patience) -> int:
        """Ask a peer how far its match goes, which the directory has promised up to ``listed``. A failure returns ``stored``."""
        why = MissReason.STALE_INDEX
        detail = f"the directory listed it on {peer.address}"
        try:
            length = stored + await count_held(self._channels.to(peer.control), peer, keys[stored:], patience.compute_timeout())
        except KvferryError as error:
            if isinstance(error, DeadlineExceededError):
                self._node.stalls.suspect(peer.endpoint.tcp)
            self._start_cooldown(peer.address, error)
            why = MissReason.PEER_UNREACHABLE
            detail = f"{peer.address}: {error.what}"
            length = stored
        if length < listed:
            self._node.lookups.misses.note(keys[length:listed], why, self._clock.now(), detail)
        return length

    async def _find_sources(
        self, locate: Callable[[], Awaitable[list[Replica]]], *, is_patient: bool
    ) -> list[tuple[NodeInfo, int]]:
        """Make the directory lookup ``locate``, and return the usable peers with their numbers of blocks, best first."""
        now = self._clock.now()
        self._cooldowns = {target: until for target, until in self._cooldowns.items() if until > now}
        if _DIRECTORY in self._cooldowns:
            return []
        is_trusted = now >= self._distrusted_until
        try:
            async with asyncio.timeout(RESTORE_SECONDS if is_patient and is_trusted else _LOCATE_SECONDS):
                replicas = await locate()
                await self._refresh_listing(replicas, now)
        except (TimeoutError, KvferryError) as error:
            timeout = DeadlineExceededError("the directory lookup timed out")
            self._start_cooldown(_DIRECTORY, error if isinstance(error, KvferryError) else timeout)
            if is_patient and is_trusted and self._clock.now() - now > _LOCATE_SECONDS:
                self._distrusted_until = now + _DISTRUST_SECONDS
            return []
        self._distrusted_until = now
        if not replicas:
            return []
        listed = filter(None, (self._listing.get(replica.address) for replica in replicas))
        known = {info.address: info for info in listed if self._is_usable(info)}
        self._random.shuffle(replicas)  # Shuffle before the stable sort, so that reads are spread over peers that rank equally.
        return rank_sources(self._node.describe(), replicas, known)

    def _is_usable(self, peer: NodeInfo) -> bool:
        return peer.address not in self._cooldowns and not self._node.stalls.find_error(peer.endpoint.tcp)

    async def _refresh_listing(self, replicas: Collection[Replica], now: float) -> None:
        """Fetch the directory's node list again if a peer that has the blocks is missing from it, or has another layout there.

        This happens at most once per _LISTING_SECONDS.
        """
        others = [replica for replica in replicas if replica.address.node != self._node.address.node]
        if not others or now - self._listed_at <= _LISTING_SECONDS:
            return
        if len(rank_sources(self._node.describe(), others, self._listing)) < len(others):
            self._listing = {info.address: info for info in await self._directory.nodes()}
            self._listed_at = now
            await self._channels.close_idle(())

    def _start_cooldown(self, target: NodeAddress | str, error: KvferryError) -> None:
        """Skip a failed peer or the directory for a while, so that later requests do not wait for it."""
        self._node.reads.failed(error.reason)
        if target not in self._cooldowns:
            log.warning("pausing remote reads after a failure: %s", shown(of=target, seconds=_COOLDOWN_SECONDS, error=error))
        self._cooldowns[target] = self._clock.now() + _COOLDOWN_SECONDS
