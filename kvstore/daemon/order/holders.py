"""Makes the other sidecars that have a value drop it, before a delete or a replacing put is acknowledged.

One lookup in the directory names the holders, and the pools that it does not fully list. Each of those is called, and names the
sidecars that have just copied the value from it. A holder that does not respond is given up once the directory has dropped it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field

from kvferry.errors import DeadlineExceededError, KvferryError, PeerUnavailableError, Where
from kvferry.keys import BlockKey, Fingerprint
from kvferry.kvstore.daemon.membership.announcer import ANNOUNCE_SECONDS, TTL_SECONDS
from kvferry.kvstore.daemon.order.exchange import Exchange, wait_for_turn
from kvferry.kvstore.daemon.order.peers import Peer
from kvferry.kvstore.daemon.order.state import Order
from kvferry.kvstore.directory import Directory, EmbeddedDirectory
from kvferry.kvstore.order.holders import Located, read_lookup
from kvferry.kvstore.order.messages import DroppedValues, DropValues
from kvferry.proto.codec import api, rpc
from kvferry.proto.codec.channels import Channels
from kvferry.types import Incarnation, NodeAddress

_LOOKUP_SECONDS = 1.0
_CALL_SECONDS = 2.5  # A holder may wait two seconds for its disk.
_RETRY_SECONDS = 0.25
# A dead sidecar has left the directory by then. A frozen one will catch up with its peers before it serves values again.
_SILENT_SECONDS = TTL_SECONDS + 1.0
_MAX_SECONDS = _SILENT_SECONDS + ANNOUNCE_SECONDS


@dataclass(slots=True)
class _Progress:
    """How far one call has come.

    Attributes:
        holders: The sidecars that are known to have had one of the values.
        departed: Those of them that a complete directory does not list.
        done: The peers that have dropped the values, or that are gone.
        silent: The peers that could not be reached in the latest attempt.
    """

    holders: set[Incarnation]
    departed: set[Incarnation] = field(default_factory=set)
    done: set[Peer] = field(default_factory=set)
    silent: list[Peer] = field(default_factory=list)
    has_newer: bool = False


@dataclass(eq=False)
class Holders:
    """Tells the holders of values about this sidecar's changes to them. Event loop only."""

    order: Order
    exchange: Exchange
    directory: Directory
    channels: Channels
    address: NodeAddress

    def __post_init__(self) -> None:
        self._now = asyncio.get_running_loop().time
        self._has_own_directory = isinstance(self.directory, EmbeddedDirectory)

    @property
    def is_alone(self) -> bool:
        """Whether the sidecar is in no fleet. Its own pools share ``order``, and so need not be told."""
        return self._has_own_directory and not self.exchange.peers

    async def tell(self, heads: Sequence[BlockKey], fingerprint: Fingerprint, listed_key: BlockKey) -> bool:
        """Wait until every reachable holder has the latest changes to ``heads``. Return whether one may have a later version.

        ``fingerprint`` and ``listed_key`` are those of the pool in which the values were changed. Raises PeerUnavailableError if
        a running holder has not dropped them, or if the holders cannot be found.
        """
        deadline = self._now() + _MAX_SECONDS
        progress = _Progress(self.order.loans.find_borrowers(heads))
        while True:
            located = await self._locate(heads, listed_key)
            progress.holders |= located.holders
            problems = await self._tell_all(heads, fingerprint, located, progress)
            if not problems:
                return progress.has_newer
            # What a departed peer has just lent may have been listed only since the lookup, so that is repeated.
            if await self._give_up_on_departed(progress):
                continue
            if self._now() > deadline:
                what = "other sidecars may still serve the old value"
                where = Where(peer=str(self.address))
                raise PeerUnavailableError(what, where=where, why="; ".join(problems), hint="Repeat the call.")
            await asyncio.sleep(_RETRY_SECONDS)

    async def _locate(self, heads: Sequence[BlockKey], listed_key: BlockKey) -> Located:
        try:
            async with asyncio.timeout(_LOOKUP_SECONDS):
                found = await self.directory.locate_each((*heads, listed_key))
        except (TimeoutError, KvferryError):
            return Located()
        return read_lookup(found, listed_key)

    async def _tell_all(
        self, heads: Sequence[BlockKey], fingerprint: Fingerprint, located: Located, progress: _Progress
    ) -> list[str]:
        """Call each peer that may have the values once, and then the borrowers that they name. Return what is left."""
        failures: dict[Peer, str] = {}
        progress.silent.clear()
        while True:
            listing_error = await self._identify_holders(progress)
            peers = [peer for peer in self._select(fingerprint, located, progress) if peer not in failures]
            if not peers:
                break
            async with asyncio.TaskGroup() as group:
                for index, peer in enumerate(peers):
                    await wait_for_turn(index)
                    group.create_task(self._tell_one(peer, heads, progress, failures))
        problems = [f"the sidecar {peer.name} {why}" for peer, why in failures.items()]
        if listing_error:
            problems.append(f"the directory cannot list the other sidecars ({listing_error})")
        return problems

    async def _identify_holders(self, progress: _Progress) -> str:
        """Make sure that the peers include the whole fleet and all known holders. Return an error message, or ""."""
        exchange = self.exchange
        if self._list_unknown(progress):
            await exchange.refresh_peers()
        if exchange.has_listed_fleet and not self._list_unknown(progress):
            return ""
        error = await exchange.refresh_all_peers()
        if not error:
            progress.departed |= self._list_unknown(progress)
        return error

    def _list_unknown(self, progress: _Progress) -> set[Incarnation]:
        unknown = progress.holders - progress.departed - {self.address.incarnation}
        for peer in self.exchange.peers.values() if unknown else ():
            unknown -= peer.list_incarnations()
        return unknown

    def _select(self, fingerprint: Fingerprint, located: Located, progress: _Progress) -> list[Peer]:
        """Return the peers that may have the values, and have yet to drop them."""
        selected = []
        for peer in self.exchange.peers.values():
            if peer in progress.done:
                continue
            is_holder = not progress.holders.isdisjoint(peer.list_incarnations())
            if is_holder or (not peer.is_gone and peer.may_have_unlisted(fingerprint, located.listed)):
                selected.append(peer)
        return selected

    async def _tell_one(self, peer: Peer, heads: Sequence[BlockKey], progress: _Progress, failures: dict[Peer, str]) -> None:
        order = self.order
        puts = order.puts.encode_latest(heads)
        deletes = order.deletes.encode_latest(heads)
        try:
            dropped = await self._call(peer, DropValues(peer.name, order.clock.stamp(), puts, deletes))
        except KvferryError as error:
            failures[peer] = f"has not dropped it ({error.what})"
            if isinstance(error, PeerUnavailableError | DeadlineExceededError):
                peer.note_failure(error, self._now())
                progress.silent.append(peer)
            return
        order.clock.observe(dropped.clock)
        progress.holders.update(dropped.borrowers)
        progress.has_newer |= dropped.has_newer
        if dropped.problem:
            failures[peer] = f"cannot record the change ({dropped.problem})"
        else:
            progress.done.add(peer)

    async def _call(self, peer: Peer, request: DropValues) -> DroppedValues:
        if not peer.error:
            return await rpc.call(self.channels.to(peer.control), api.DROP_VALUES, request, _CALL_SECONDS, peer.name)
        # A channel that has failed rejects calls until its back-off ends, even if the peer is back.
        async with rpc.connect(peer.control) as channel:
            return await rpc.call(channel, api.DROP_VALUES, request, _CALL_SECONDS, peer.name)

    async def _give_up_on_departed(self, progress: _Progress) -> bool:
        """Count the silent peers as done, unless they may be running. Return whether there were any."""
        if not progress.silent:
            return False
        listing_error = await self.exchange.refresh_peers()
        is_complete = not listing_error and not await self.exchange.check_listing()
        for peer in progress.silent:
            is_listed = bool(peer.pools) and not listing_error
            if not is_listed and (is_complete or self._now() - peer.failing_since > _SILENT_SECONDS):
                peer.has_departed = True
                progress.done.add(peer)
        return not progress.done.isdisjoint(progress.silent)
