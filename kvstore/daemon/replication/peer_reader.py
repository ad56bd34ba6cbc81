"""Reads cached prefixes from peers when that is faster than recomputing them.

Directory entries can be stale. If a peer has evicted the range of blocks that it is asked for, or is unreachable, another peer is
tried. If none has it, the worker recomputes from that block on.

A reader that has made progress, but has less than the directory listed, looks the rest up again. A client may have put the parts
of a prefix on different sidecars, or the prefix may be on a peer's disk, from which one pull gets only a part.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field, replace
from itertools import filterfalse
from random import Random

from kvferry.common.logs import shown
from kvferry.common.protocol.restores import PEER_READ_SECONDS, RESTORE_SECONDS
from kvferry.errors import DeadlineExceededError, KvferryError, OutOfBlocksError, StaleGrantError
from kvferry.keys import NO_NAMESPACE, BlockKey, Namespace
from kvferry.kvstore.daemon.blocks.lookups import Lookups
from kvferry.kvstore.daemon.handoff.pulls import StorePull
from kvferry.kvstore.daemon.order.gate import Gate
from kvferry.kvstore.daemon.pools.state import PoolState
from kvferry.kvstore.daemon.replication.holders import locate_more
from kvferry.kvstore.daemon.replication.peers import Offer, Stripe, plan_stripes, rank_sources
from kvferry.kvstore.daemon.replication.progress import Patience
from kvferry.kvstore.daemon.replication.puller import Puller, Reservation
from kvferry.kvstore.daemon.tiers.costs import MAX_READ_SECONDS, READ_OVERHEAD_SECONDS, CostModel, ReadCounters
from kvferry.kvstore.directory import Directory, Replica
from kvferry.kvstore.directory.anchors import find_last_anchor, is_anchor
from kvferry.node import NodeInfo
from kvferry.stored import MissReason
from kvferry.transfer.fabric.stalls import StallWatch
from kvferry.types import NodeAddress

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


@dataclass(slots=True)
class StripedRead:
    """Holds the ranges (stripes) of a prefix that several peers send in parallel, until they can be cached in order.

    Attributes:
        until: Deadline of the whole read.
        unsure: The peer that may have more than it has offered. Its answer says how much, and sets ``unsure_length``.
        asked: Number of peer requests made so far.
        first_peer: The peer that delivered the first block of ``keys``, if any.
    """

    keys: Sequence[BlockKey]
    stored: int
    until: float
    namespace: Namespace
    patience: Patience = Patience.ENGINE
    unsure: NodeInfo | None = None
    unsure_length: int = field(default=0, init=False)
    asked: int = field(default=0, init=False)
    first_peer: NodeInfo | None = field(default=None, init=False)
    # The stripes that have arrived and their ends, by their first blocks' positions in the prefix.
    _parts: dict[int, tuple[int, Reservation]] = field(default_factory=dict, init=False)

    def take(self, first: int, end: int, reservation: Reservation) -> None:
        """Keep the received blocks [first, end) until they can be cached, which is once all earlier ones have arrived."""
        self._parts[first] = end, reservation

    def seal(self) -> int:
        """Extend the cached prefix with the received blocks, up to the first that has not arrived. Return its new length."""
        stored = self.stored
        while stored in self._parts:
            end, reservation = self._parts[stored]
            first = end - len(reservation.keys)
            if not reservation.seal_prefix(self.keys[first - 1] if first else None):
                break
            stored = end
        return stored

    def close(self) -> None:
        """Release the received ranges of blocks from last to first, so that the pool evicts suffixes before prefixes."""
        for first in sorted(self._parts, reverse=True):
            self._parts[first][1].close()


@dataclass(eq=False, kw_only=True)
class PeerReader:
    """Fills a pool's cache misses by reading the blocks from other sidecars. Event loop only.

    ``describe`` returns the pool's directory entry.
    """

    puller: Puller
    directory: Directory
    random: Random
    describe: Callable[[], NodeInfo]
    state: PoolState
    gate: Gate
    lookups: Lookups
    costs: CostModel
    reads: ReadCounters
    stalls: StallWatch

    def __post_init__(self) -> None:
        self._ours: NodeInfo | None = None
        self._listing: dict[NodeAddress, NodeInfo] = {}
        # When the node list was last fetched for each holder that it lacked, or showed with another layout.
        self._refreshed_for: dict[NodeAddress, float] = {}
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
        patience = Patience.CLIENT if is_patient else Patience.ENGINE
        until = self.state.clock.now() + (MAX_READ_SECONDS if is_patient else PEER_READ_SECONDS)
        while (len(keys) - stored) * self.costs.computing() > READ_OVERHEAD_SECONDS and self.state.lifecycle.takes_work:
            offers, unsure, num_listed = await self._find_offers(keys, stored, patience)
            await self._read_offers(StripedRead(keys, stored, until, namespace, patience, unsure), offers)
            before = stored
            stored = self.state.last_generation.store.count_prefix(keys)
            # A peer may have only a later part of a client's keys, or may have had room to load only a part from its disk.
            if not before < stored < num_listed or self.state.clock.now() >= until:
                break
        return stored

    async def find_holders(self, keys: Sequence[BlockKey]) -> list[tuple[NodeInfo, Sequence[BlockKey]]]:
        """Return each usable peer that has any of ``keys`` with those that it has, best peer first."""
        held: dict[NodeAddress, Sequence[BlockKey]] = {}

        async def locate() -> list[Replica]:
            held.update((each.address, each.keys) for each in await self.directory.locate_each(keys))
            return [Replica(address, len(found)) for address, found in held.items()]

        sources = await self._find_sources(self._describe(), locate, is_patient=True) if self.state.lifecycle.takes_work else []
        return [(info, held[info.address]) for info, _ in sources]

    def note_failure(self, peer: NodeInfo, keys: Sequence[BlockKey], error: KvferryError) -> None:
        """Skip a peer for a while, because it has not delivered ``keys``."""
        if isinstance(error, DeadlineExceededError):
            self.stalls.suspect(peer.endpoint.tcp)
        why = MissReason.LEASE_LOST if isinstance(error, StaleGrantError) else MissReason.PEER_UNREACHABLE
        self.lookups.misses.note(keys, why, self.state.clock.now(), f"{peer.address}: {error.what}")
        self._start_cooldown(peer.address, error)

    def _describe(self) -> NodeInfo:
        """Return a directory entry of the pool that has its current addresses and worker."""
        if self._ours is None or self._ours.worker is not self.state.worker_or_none:
            self._ours = self.describe()
        return self._ours

    def _note_stale(self, peer: NodeInfo, keys: Sequence[BlockKey]) -> None:
        """Blame the directory for the keys that a peer lacks, unless this store's own eviction explains their miss."""
        misses = self.lookups.misses
        unexplained = filterfalse(misses.was_evicted, keys)
        misses.note(unexplained, MissReason.STALE_INDEX, self.state.clock.now(), f"the directory listed it on {peer.address}")

    async def _read_offers(self, wanted: StripedRead, offers: Sequence[Offer]) -> None:
        """Read from the peers of ``offers`` for as long as that extends the cached prefix."""
        store = self.state.last_generation.store
        while offers:
            with closing(replace(wanted)) as reading:
                try:
                    await self._read_range(reading, reading.stored, len(wanted.keys), offers)
                finally:
                    num_cached = reading.seal()  # Cache the blocks that have arrived, even if the read was cancelled.
            if reading.first_peer is not None and not store.count_prefix(wanted.keys[:1]):
                # The first block was discarded on arrival, because its peer had an outdated copy. Try the other peers.
                offers = [offer for offer in offers if offer.peer is not reading.first_peer]
                continue
            # Go on only with a peer that has turned out to have more than the directory listed.
            length = reading.unsure_length
            offers = [replace(offer, blocks=length) for offer in offers if offer.peer is reading.unsure and length > num_cached]
            wanted = replace(wanted, stored=num_cached, unsure=None)

    async def _read_range(self, reading: StripedRead, first: int, end: int, offers: Sequence[Offer]) -> None:
        """Fetch the prompt's blocks [first, end) from peer sidecars, but only as far as that is faster than recomputing."""
        # Normally the range is split among several peers. If it exceeds half of the local pool, use only one, because the pool
        # may lack the blocks for several such transfers at once.
        is_large = end - first > self.state.last_generation.store.layout.blocks // 2
        there = [one for one in offers if one.blocks > first and one.peer.address not in self._cooldowns]
        offers = [replace(one, blocks=min(one.blocks, end)) for one in there]
        has_alternative = reading.patience is Patience.ENGINE or self.costs.get_measured()
        computing = self.costs.computing() if has_alternative else MAX_READ_SECONDS
        chosen = plan_stripes(offers, first, computing, 1 if is_large else _MAX_PEERS)
        for peer in {offer.peer.address for offer in offers} - {stripe.peer.address for stripe in chosen}:
            self.costs.passed_over(peer)
        if len(chosen) == 1:
            await self._read_stripe(reading, chosen[0], offers)
            return
        async with asyncio.TaskGroup() as group:
            for stripe in chosen:
                group.create_task(self._read_stripe(reading, stripe, offers))

    async def _read_stripe(self, reading: StripedRead, stripe: Stripe, offers: Sequence[Offer]) -> None:
        """Read a range of blocks (``stripe``) from its assigned peer, and fall back to other peers if that fails.

        ``offers`` says how many of the prompt's blocks each peer has.
        """
        started = self.state.clock.now()
        if reading.until - started < reading.patience.compute_timeout() or reading.asked >= _MAX_READS:
            return
        reading.asked += 1
        peer = stripe.peer
        try:
            is_current = await self.gate.require_source(peer, reading.namespace)
            first = 0 if stripe.first == reading.stored else stripe.first
            num_cached = await self._read(reading, stripe, first, is_current=is_current)
            if num_cached < stripe.first:  # A client may have put the later blocks there without the earlier ones.
                num_cached = await self._read(reading, stripe, stripe.first, is_current=is_current)
            if num_cached == stripe.end:
                return
            self._note_stale(peer, reading.keys[num_cached : stripe.end])
        except OutOfBlocksError:  # Stop reading from peers, because other local requests have taken the free blocks.
            return
        except KvferryError as error:
            if isinstance(error, DeadlineExceededError):
                self.costs.read(peer.address, stripe.end - stripe.first, self.state.clock.now() - started)
            self.note_failure(peer, reading.keys[stripe.first : stripe.end], error)
            num_cached = stripe.first
        others = [replace(one, blocks=min(one.blocks, num_cached)) if one.peer is peer else one for one in offers]
        await self._read_range(reading, stripe.first, stripe.end, others)

    async def _read(self, reading: StripedRead, stripe: Stripe, first: int, *, is_current: bool) -> int:
        """Fetch a range of blocks from a peer, all or none, and return where the peer's match from the block ``first`` on ends.

        A result below the end of the range means that nothing was transferred.
        """
        peer = stripe.peer
        keys = reading.keys[first : stripe.end]
        seconds = max(0.0, reading.until - self.state.clock.now())
        name = self.puller.name("read")
        reservation = self.puller.reserve(name, keys, seconds, reading.namespace, is_source_current=is_current)
        with ExitStack() as held:
            held.callback(reservation.close)
            # Call the peer only if blocks are missing. A concurrent request may already have fetched this whole range.
            if reservation.num_missing:
                started = self.state.clock.now()
                # The peer reads blocks from its disk only if that takes less than the prefill time that each one saves, so 0
                # restricts it to its memory. Send 0 for a range that starts mid-prompt, because a disk read needs all keys from
                # the prompt's first block on.
                saved = 0.0 if first else self.costs.saved(peer.address)
                wanted = tuple(reading.keys[first:] if peer is reading.unsure else keys)
                idle_seconds = reading.patience.compute_timeout()
                pull = StorePull(seconds, wanted, reading.namespace, saved_seconds=saved, idle_seconds=idle_seconds)
                answer = await self.puller.fill(reservation, peer.control, pull, reading.patience)
                if answer.report is None:
                    return first + min(answer.num_found, len(keys) - 1)
                self.costs.read(peer.address, reservation.num_missing, self.state.clock.now() - started)
                if peer is reading.unsure:
                    reading.unsure_length = first + min(answer.num_found, len(wanted))
            else:
                await self.puller.adopt(reservation)
                if peer is reading.unsure:
                    reading.unsure_length = await self._count_blocks(peer, reading.keys, stripe.end, stripe.end, reading.patience)
            held.pop_all()
        reading.take(stripe.first, stripe.end, reservation)
        if not stripe.first:
            reading.first_peer = peer
        return stripe.end

    async def _find_offers(
        self, keys: Sequence[BlockKey], stored: int, patience: Patience
    ) -> tuple[list[Offer], NodeInfo | None, int]:
        """Return the peers that cache more of the prefix ``keys`` than the ``stored`` local blocks, longest prefix first.

        Also return the peer that has not been asked whether it has more, if any, and the longest match that the directory lists.
        """
        sparse: set[NodeAddress] = set()

        async def locate() -> list[Replica]:
            found = await locate_more(self.directory, keys, stored, _MAX_PEERS + 1)  # This pool may be among them.
            sparse.update(each.address for each in found if each.is_sparse)
            return found

        ours = self._describe()
        sources = await self._find_sources(ours, locate, is_patient=patience is Patience.CLIENT)
        peers = [peer for peer, _ in sources[:_MAX_PEERS]]
        lengths = {peer.address: length for peer, length in sources[:_MAX_PEERS]}
        # A sparse holder's match ends before its next anchor. Ask only those that may have the longest match, so that a read
        # does not wait for a stalled peer that merely shares the system prompt.
        longest = max(lengths.values(), default=stored)
        last_anchor = find_last_anchor(keys, min(longest + 1, len(keys)), stored)
        min_length = 0 if last_anchor is None else min(last_anchor + 1, longest)
        unsure = [peer for peer in peers if peer.address in sparse and min_length <= lengths[peer.address] < len(keys)]
        # A listed key that is neither an anchor nor the first is usually the end of the holder's prefix, such as a conversation's
        # last turn. Then pull at once, and let the answer say whether there is more.
        is_likely_exact = unsure == peers[:1] and longest > stored + 1 and not is_anchor(keys[longest - 1])
        if unsure and not is_likely_exact:
            counting = (self._count_blocks(peer, keys, stored, lengths[peer.address], patience) for peer in unsure)
            lengths.update(zip([peer.address for peer in unsure], await asyncio.gather(*counting), strict=True))
        offers = [
            Offer(peer, lengths[peer.address], self.costs.reading(peer.address), near=peer.endpoint.host == ours.endpoint.host)
            for peer in peers
            if lengths[peer.address] > stored
        ]
        offers.sort(key=lambda offer: (-offer.blocks, not offer.near))
        return offers, unsure[0] if unsure and is_likely_exact else None, longest

    async def _count_blocks(self, peer: NodeInfo, keys: Sequence[BlockKey], stored: int, listed: int, patience: Patience) -> int:
        """Ask a peer how far its match goes, which the directory has promised up to ``listed``. A failure returns ``stored``."""
        try:
            answer = await self.puller.ask(peer.control, StorePull(patience.compute_timeout(), tuple(keys[stored:])), patience)
        except KvferryError as error:
            self.note_failure(peer, keys[stored:listed], error)
            return stored
        length = min(stored + answer.num_found, len(keys))
        self._note_stale(peer, keys[length:listed])
        return length

    async def _find_sources(
        self, ours: NodeInfo, locate: Callable[[], Awaitable[list[Replica]]], *, is_patient: bool
    ) -> list[tuple[NodeInfo, int]]:
        """Make the directory lookup ``locate``, and return the usable peers with their numbers of blocks, best first."""
        now = self.state.clock.now()
        self._cooldowns = {target: until for target, until in self._cooldowns.items() if until > now}
        if _DIRECTORY in self._cooldowns:
            return []
        is_trusted = now >= self._distrusted_until
        try:
            async with asyncio.timeout(RESTORE_SECONDS if is_patient and is_trusted else _LOCATE_SECONDS):
                sources = await self._rank(ours, await locate(), now)
        except (TimeoutError, KvferryError) as error:
            timeout = DeadlineExceededError("the directory lookup timed out")
            self._start_cooldown(_DIRECTORY, error if isinstance(error, KvferryError) else timeout)
            if is_patient and is_trusted and self.state.clock.now() - now > _LOCATE_SECONDS:
                self._distrusted_until = now + _DISTRUST_SECONDS
            return []
        self._distrusted_until = now
        sources = [(peer, length) for peer, length in sources if peer.address not in self._cooldowns]
        return [(peer, length) for peer, length in sources if not self.stalls.find_error(peer.endpoint.tcp)]

    async def _rank(self, ours: NodeInfo, replicas: Sequence[Replica], now: float) -> list[tuple[NodeInfo, int]]:
        """Return the holders whose blocks this pool can read, with their numbers of blocks, best first.

        Fetch the directory's node list again if a holder is missing from it, or has another layout there. That happens at most
        once per _LISTING_SECONDS for each holder.
        """
        others = [replica for replica in replicas if replica.address.node != ours.address.node]
        self.random.shuffle(others)  # Shuffle before the stable sort, so that reads are spread over peers that rank equally.
        sources = rank_sources(ours, others, self._listing)
        if len(sources) == len(others):
            return sources
        self._refreshed_for = {address: when for address, when in self._refreshed_for.items() if now - when <= _LISTING_SECONDS}
        unknown = {replica.address for replica in others} - {peer.address for peer, _ in sources}
        if unknown <= self._refreshed_for.keys():
            return sources
        self._listing = {info.address: info for info in await self.directory.nodes()}
        self._refreshed_for.update(dict.fromkeys(unknown, now))
        return rank_sources(ours, others, self._listing)

    def _start_cooldown(self, target: NodeAddress | str, error: KvferryError) -> None:
        """Skip a failed peer or the directory for a while, so that later requests do not wait for it."""
        self.reads.failed(error.reason)
        if target not in self._cooldowns:
            log.warning("pausing remote reads after a failure: %s", shown(of=target, seconds=_COOLDOWN_SECONDS, error=error))
        self._cooldowns[target] = self.state.clock.now() + _COOLDOWN_SECONDS
