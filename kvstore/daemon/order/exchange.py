"""Tells the other sidecars about puts, deletes and erases, so that replaced or deleted data does not come back.

A *change* records the put or delete of one key, and a *floor* records a bulk erase. Both have timestamps, so sidecars also
exchange clock readings.

A sidecar passes every record that it knows to a few neighbors, in batches, so its cost per put does not depend on the size of the
fleet. The cluster directory only helps to find peers.

An erase or ``remove_all`` waits until the directory has listed nodes for 5 s, so that a restarted one knows every sidecar again.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Collection, Iterable
from dataclasses import replace

from kvferry.common.pacing import pace
from kvferry.common.supervisor import essential, restarting
from kvferry.common.waiting import await_within, move_on_after, wait_for_event
from kvferry.errors import DeadlineExceededError, KvferryError, OverloadedError, PeerUnavailableError
from kvferry.kvstore.daemon.membership.announcer import ANNOUNCE_SECONDS, TTL_SECONDS
from kvferry.kvstore.daemon.order.peers import HEARTBEAT_SECONDS, Peer, Peers
from kvferry.kvstore.daemon.order.state import Order
from kvferry.kvstore.daemon.order.storage import Storage
from kvferry.kvstore.daemon.order.updates import Sent, Share, apply_update, read_page
from kvferry.kvstore.directory import Directory, EmbeddedDirectory
from kvferry.kvstore.order.messages import OrderReceipt, OrderUpdate
from kvferry.kvstore.order.stamps import SECOND
from kvferry.node import NodeInfo
from kvferry.proto.codec import api, rpc
from kvferry.proto.codec.channels import Channels
from kvferry.types import NodeAddress

_BATCH_SECONDS = 0.25
_CALL_SECONDS = 1.0
_LIST_SECONDS = 2.0
_FORGET_SECONDS = 600.0
_TICK_SECONDS = 0.5
_MAX_INCOMPLETE_SECONDS = TTL_SECONDS + 2 * ANNOUNCE_SECONDS
_INCOMPLETE = "it has just restarted"
_IDLE_SECONDS = 2 * HEARTBEAT_SECONDS  # The connection to a former neighbor is closed after this long.
# A sidecar that was paused (as by SIGSTOP) for longer than this must ask its peers for the deletions that it missed. Its entry in
# the node directory may have expired, and a fleet-wide deletion (remove_all) waits only for listed sidecars.
_MAX_FREEZE_SECONDS = TTL_SECONDS - ANNOUNCE_SECONDS
# The average rate at which a sidecar may fetch directory entries. In a large fleet, it polls the directory less often.
_NODES_PER_SECOND = 25
_SLICE_NODES = 256
# Calls to many peers start at this rate, a few at a time. All at once, they would stall the event loop and time out.
_CALLS_PER_SECOND = 400
_CALLS_AT_ONCE = 4
# The calls that one round makes to others than working neighbors, such as retries.
_MAX_OTHER_CALLS = 64
# A starting sidecar asks this many peers on each side in each ring for their floors.
_NUM_ASKED_EACH_WAY = 3
# It has caught up on changes once this many neighbors that are up to date have sent theirs. Otherwise it asks every peer.
_NUM_WITNESSES = 2
_NUM_START_RETRIES = 2
# Several times as many messages as full logs need. This ends an exchange that new changes would keep from ever finishing.
_MAX_PAGES = 1024


class Exchange:
    """Exchanges records of clients' puts, deletes and erases with the other sidecars, so that stale data cannot return.

    ``order`` holds this sidecar's records, and ``address`` identifies this sidecar. Set ``control`` to its gRPC address before
    :meth:`run`. Use this class only on the event loop's thread.

    Attributes:
        has_listed_fleet: Whether the peers have ever been listed by a directory that knew all running sidecars.
    """

    def __init__(self, order: Order, storage: Storage, directory: Directory, channels: Channels, address: NodeAddress) -> None:
        self.control = ""
        self.has_listed_fleet = False
        self.peers = Peers(storage.peers)
        self._order = order
        self._storage = storage
        self._directory = directory
        self._channels = channels
        self._address = address
        self._now = asyncio.get_running_loop().time
        self._changed = order.watch()
        self._loaded = asyncio.Event()
        self._has_floors = asyncio.Event()
        self._uses_values = asyncio.Event()
        self._has_changes = asyncio.Event()
        self._connected: dict[str, None] = {}  # The peers to which this class has opened a channel.
        self._num_nodes = 0
        self._listed_at = self._now()
        self._ticked_at = self._now()
        self._current_at = -math.inf

    @property
    def was_frozen(self) -> bool:
        """Whether this process was paused, as by SIGSTOP, and has not caught up with its peers yet.

        Only a pause in which the sidecar's directory entry may have expired counts. A fleet-wide deletion of values (remove_all)
        waits only for listed sidecars, so it may have finished without reaching this one.
        """
        return self._has_changes.is_set() and self._now() - self._ticked_at > _MAX_FREEZE_SECONDS

    @property
    def _is_active(self) -> bool:
        """Whether this sidecar has records to pass on, or values that a peer's records could concern. If not, it calls no one."""
        return not self._order.is_empty or self._uses_values.is_set()

    @property
    def _is_current(self) -> bool:
        """Whether this sidecar has just asked all peers for their changes, or has heard from a neighbor that is up to date."""
        return self._now() - self._current_at < _MAX_FREEZE_SECONDS and not self.was_frozen

    @essential("the exchange of deletes and erases")
    async def run(self) -> None:
        """Keep this sidecar and its peers informed of each other's puts, deletes and bulk deletions, until cancelled.

        It fetches the records of those that it has missed, and sends new records to the peers.
        """
        await self._storage.wait_until_loaded()
        self._loaded.set()
        for control, name in list(self._storage.peers.items()):
            if control != self.control:
                self._ensure_peer(control, name)
        async with asyncio.TaskGroup() as group:
            group.create_task(self._catch_up())
            group.create_task(self._keep_listing(self._order.watch()))
            while True:
                self._changed.clear()
                next_round_at = self._now() + _BATCH_SECONDS
                for index, peer in enumerate(self._list_due()):
                    await wait_for_turn(index)
                    peer.num_senders += 1
                    group.create_task(self._send_in_background(peer))
                await self._disconnect_unused()
                await asyncio.sleep(max(0.0, next_round_at - self._now()))
                await wait_for_event(self._changed, _BATCH_SECONDS if self._is_active else None)

    async def wait_until_current(self, *, for_values: bool) -> None:
        """Wait until a newly started sidecar has learned of the cluster's bulk deletions, such as that of a tenant's data.

        If ``for_values`` is true, also wait until it has learned of clients' puts and deletes of individual keys.
        """
        if for_values and not self._uses_values.is_set():
            self._uses_values.set()
            self._order.notify()
        await (self._has_changes if for_values else self._has_floors).wait()

    async def refresh_peers(self) -> str:
        """Update the list of peer sidecars from the cluster directory. Return an error message, or "" on success."""
        self._listed_at = self._now()
        try:
            async with asyncio.timeout(_CALL_SECONDS):
                nodes = await self._directory.nodes()
        except (TimeoutError, KvferryError) as error:
            return str(error) or "the call timed out"
        self._num_nodes = len(nodes)
        pools: dict[Peer, list[NodeInfo]] = {}
        async for info in pace(nodes, _SLICE_NODES):
            if (listed := self._find_peer(info)) is not None:
                pools.setdefault(listed, []).append(info)
        now = self._now()
        for peer in list(self.peers.values()):
            # A peer is forgotten once it has been absent from the directory for _FORGET_SECONDS. If the previous poll listed it,
            # count that time from now, because it may have left only just before this poll.
            if peer.pools:
                peer.seen_at = now
            peer.note_listing(pools.get(peer, []), now)
            if now - peer.seen_at > _FORGET_SECONDS:
                self.peers.forget(peer)
        return ""

    async def check_listing(self) -> str:
        """Return why the listing that :meth:`refresh_peers` has just fetched may lack running sidecars, or ""."""
        if not isinstance(self._directory, EmbeddedDirectory):  # That one is this process's own.
            try:
                async with asyncio.timeout(_CALL_SECONDS):
                    is_complete = await self._directory.is_complete()
            except (TimeoutError, KvferryError) as error:
                return str(error) or "the call timed out"
            if not is_complete:
                return _INCOMPLETE
        self.has_listed_fleet = True
        return ""

    async def refresh_all_peers(self) -> str:
        """List the peers, and wait for those that a restarted directory does not know yet. Return an error message, or ""."""
        deadline = self._now() + _MAX_INCOMPLETE_SECONDS
        while True:
            error = await self.refresh_peers() or await self.check_listing()
            if error != _INCOMPLETE or self._now() > deadline:
                return error
            await asyncio.sleep(_TICK_SECONDS)

    async def send_to(self, peers: Iterable[Peer], *, share: Share = Share.FLOORS, wants_news: Share | None = None) -> None:
        """Send other sidecars this sidecar's clock, and the records of ``share`` that they lack.

        Also fetch the records of ``wants_news`` that this sidecar lacks. A failure is stored in that peer's ``error`` attribute.
        """
        async with asyncio.TaskGroup() as group:
            for index, peer in enumerate(list(peers)):
                await wait_for_turn(index)
                group.create_task(self._send(peer, share, wants_news))

    async def flush(self) -> None:
        """Send the reachable peers the puts, deletes and erases that they still lack, before this sidecar stops."""
        self.peers.choose_neighbors(self.control, self._now())
        behind = [peer for peer in self.peers.values() if self._has_news(peer) and not peer.error]
        # Its own changes go first, because time may run out, and no other sidecar has them.
        await self.send_to(behind, share=Share.OWN)
        await self.send_to([peer for peer in behind if self._has_news(peer) and not peer.error], share=Share.ALL)

    async def prepare_source(self, info: NodeInfo) -> bool:
        """Tell a peer of the erases and of the forgotten changes that it may have missed, before blocks are read from it.

        Return whether the peer now knows all of them, and so lends nothing that they have made stale.
        """
        if self._order.is_empty or (peer := self._find_peer(info)) is None:
            return True
        is_new = not peer.is_met or peer.incarnation != info.address.incarnation
        if is_new or peer.error or self._lacks_floors(peer) or self._may_have_missed(peer):
            await self.send_to([peer], wants_news=Share.FLOORS if is_new else None)
        # An erase may have begun meanwhile. The read would start after it here, but could reach the peer before it.
        while peer.error is None and self._lacks_floors(peer):
            await self.send_to([peer])
        return peer.error is None

    async def serve(self, update: OrderUpdate, call: rpc.Call | None) -> OrderReceipt:
        """Serve the SyncOrder RPC: apply a peer's puts, deletes and erases, and send back the local ones if it asks."""
        order = self._order
        # Check the intended receiver, because a peer's old address may now belong to a sidecar of another fleet.
        if update.receiver != self._address.node:
            raise PeerUnavailableError(f"this sidecar is not {update.receiver}")
        lead = order.clock.stamp() - update.clock
        if not self._loaded.is_set() and not await wait_for_event(self._loaded, _CALL_SECONDS / 2):
            raise OverloadedError(f"{self._address.node} is starting", hint="Retry.")
        peer = self._ensure_peer(update.control, update.sender.node)
        source = f"{update.sender.node} ({call.peer})" if call else update.sender.node
        await apply_update(order, update, peer.gaps, lead if lead > SECOND else 0, source)
        self._identify(peer, update.sender.incarnation, update)
        if update.wants_news and not update.wants_only_floors:
            peer.asked_at = self._now()
        has_more = False
        if update.wants_news:
            has_more = await self._send_briefly(peer, self._choose_reply(peer, update))
        # Advance the local clock to the peer's only after sending, so that the message shows the peer how far this clock lagged.
        # The peer needs that to correct the timestamps of this sidecar's erase commands. An erase deletes only data older than
        # its timestamp, so an uncorrected one would miss some of the peer's data.
        if not has_more or not self._lacks_floors(peer):
            order.clock.observe(update.clock)
        # The peer has forwarded requests to erase cached data. Save them to disk before responding: if this sidecar crashed and
        # lost them, the peer might no longer be running to send them again.
        if update.floors:
            async with move_on_after(_CALL_SECONDS / 4):
                await self._storage.save()
        return OrderReceipt(
            self._address.incarnation,
            order.clock.stamp(),
            has_more,
            is_neighbor=peer.is_chosen,
            is_current=self._is_current and not self._lacks_floors(peer) and not peer.sent.lacks_changes(order, Share.ALL),
            cannot_call=peer.error is not None,
            followed=order.followed.get(update.log_id),
            floors_digest=order.floors.digest,
        )

    async def _catch_up(self) -> None:
        await self.refresh_peers()
        nearest = self.peers.list_nearest(self.control, _NUM_ASKED_EACH_WAY)
        await self._request_news(nearest, Share.FLOORS)
        self._has_floors.set()
        finished_at = self._now()
        await self._uses_values.wait()
        just_failed = [peer for peer in nearest if peer.error and self._now() - finished_at < _CALL_SECONDS]
        await self._request_changes(just_failed)
        self._has_changes.set()
        await self._catch_up_after_freezes()

    @essential("the catch-up after a freeze")
    async def _catch_up_after_freezes(self) -> None:
        while True:
            self._ticked_at = self._now()
            await asyncio.sleep(_TICK_SECONDS)
            if self.was_frozen:
                await self._request_changes(())

    async def _request_changes(self, skipped: Collection[Peer]) -> None:
        """Fetch the records that this sidecar has missed while it was away, from any peers but ``skipped``."""
        listing_error = await self.refresh_peers()
        if not listing_error and not self.has_listed_fleet:
            await self.check_listing()
        started = self._now()
        nearest = [peer for peer in self.peers.list_nearest(self.control, 1) if peer not in skipped]
        await self._request_news(nearest, Share.ALL)
        if sum(peer.current_at >= started and not peer.error for peer in nearest) >= _NUM_WITNESSES:
            return
        others = [peer for peer in self.peers.values() if peer not in nearest and peer not in skipped]
        await self._request_news(others, Share.OWN)
        if not all(peer.error for peer in self.peers.values()) or not self.peers:
            self._current_at = self._now()

    async def _request_news(self, peers: list[Peer], share: Share) -> None:
        await self.send_to(peers, wants_news=share)
        for _ in range(_NUM_START_RETRIES):
            # If no peer has responded, retry those that timed out or were overloaded. One of them may be the only one that knows
            # of a bulk deletion that this sidecar has missed.
            if all(peer.error for peer in peers):
                slow = [peer for peer in peers if isinstance(peer.error, DeadlineExceededError | OverloadedError)]
                await self.send_to([peer for peer in slow if peer.pools], wants_news=share)

    @restarting("the listing of peers")
    async def _keep_listing(self, changed: asyncio.Event) -> None:
        # Do not poll the directory while there is nothing to send. Peers that have changes will find this sidecar themselves.
        while not self._is_active:
            changed.clear()
            await changed.wait()
            if self._now() - self._listed_at > _FORGET_SECONDS:  # A new peer has called, so others may have left.
                await self.refresh_peers()
        while True:
            seconds = self._listed_at + max(_LIST_SECONDS, self._num_nodes / _NODES_PER_SECOND) - self._now()
            await asyncio.sleep(max(0.0, seconds))
            listing_error = await self.refresh_peers()
            if not listing_error and not self.has_listed_fleet:
                await self.check_listing()

    def _find_peer(self, info: NodeInfo) -> Peer | None:
        """Return the peer sidecar that owns a pool in the directory, or None if the pool is local."""
        control = info.control.partition("#")[0]
        if control == self.control or info.address.incarnation == self._address.incarnation:
            return None
        peer = self._ensure_peer(control, info.sidecar or info.address.node)
        # The directory lists another incarnation (the random ID of a sidecar process) than the peer last reported. Either the
        # peer has restarted, or the entry is stale. Contact the peer again to find out.
        if info.address.incarnation != peer.incarnation:
            peer.is_met = False
        return peer

    def _ensure_peer(self, control: str, name: str) -> Peer:
        if control not in self.peers:
            self._order.notify()
        return self.peers.ensure(control, name, self._now())

    def _identify(self, peer: Peer, incarnation: str, message: OrderUpdate | OrderReceipt) -> None:
        """Record what a peer sidecar says about itself in a message. Its ``incarnation`` changes when it restarts.

        After a restart, all records of puts, deletes and bulk deletions are sent to that peer again.
        """
        peer.retry_at = 0.0
        peer.has_chosen = message.is_neighbor
        if message.is_current:
            peer.current_at = self._current_at = self._now()
        if incarnation != peer.incarnation:
            if peer.incarnation:
                peer.sent = Sent()
            peer.incarnation = incarnation
            peer.followed = (0, 0)
            peer.is_met = False
            peer.cannot_call = False
            peer.error = None
            self._order.notify()

    def _choose_reply(self, peer: Peer, update: OrderUpdate) -> Share:
        """Return which records to send to a peer that has asked for news."""
        if update.wants_only_floors:
            return Share.FLOORS
        self.peers.choose_neighbors(self.control, self._now())
        return Share.ALL if update.wants_all or peer.share is Share.ALL else Share.OWN

    def _list_due(self) -> list[Peer]:
        """Return the peers to call in this round: the working neighbors, and then those that have waited longest."""
        if not self._is_active:
            return []
        self.peers.choose_neighbors(self.control, self._now())
        now = self._now()
        neighbors: list[Peer] = []
        others: list[Peer] = []
        for peer in self.peers.values():
            if not (peer.is_chosen or peer.has_chosen or peer.error):
                continue
            if peer.num_senders or peer.retry_at > now:
                continue
            if self._has_news(peer) or self._needs_check(peer, now):
                (neighbors if peer.share is Share.ALL and not peer.error else others).append(peer)
        others.sort(key=lambda peer: max(peer.responded_at, peer.retry_at))
        return neighbors + others[:_MAX_OTHER_CALLS]

    async def _disconnect_unused(self) -> None:
        for control in list(self._connected):
            peer = self.peers.get(control)
            is_used = peer is not None and peer.share is not Share.FLOORS and not peer.error
            if not is_used and await self._channels.close_if_idle(control, _IDLE_SECONDS):
                del self._connected[control]

    def _needs_check(self, peer: Peer, now: float) -> bool:
        """Return whether to call a peer only to learn whether it can be reached."""
        if peer.error:
            return peer.is_chosen or bool(peer.pools)
        return peer.is_chosen and now - peer.responded_at >= HEARTBEAT_SECONDS

    def _has_news(self, peer: Peer) -> bool:
        sent = peer.sent if peer.is_met else Sent()
        if (peer.share is Share.ALL or peer.error) and sent.floors_version != self._order.floors.version:
            return True
        return sent.lacks_changes(self._order, peer.share)

    def _lacks_floors(self, peer: Peer) -> bool:
        return peer.sent.floors_version != self._order.floors.version

    def _may_have_missed(self, peer: Peer) -> bool:
        """Return whether this sidecar's logs have overwritten a change of its own that ``peer`` may not have received."""
        return any(log.own_horizon > stamp for log, stamp in zip(self._order.logs, peer.followed, strict=False))

    async def _send_in_background(self, peer: Peer) -> None:
        await self._send(peer, None)
        peer.num_senders -= 1
        if not peer.error and self._has_news(peer):
            self._changed.set()

    async def _send_briefly(self, peer: Peer, share: Share) -> bool:
        """Bring a peer up to date, at its request, on which stored data has been written, deleted or erased.

        Sending stops before the peer's RPC would time out. Return True if updates remain, so that the peer asks again.
        """
        sent = peer.sent if peer.is_met else Sent()
        if not self._lacks_floors(peer) and not sent.lacks_changes(self._order, share):
            return False
        before = replace(peer.sent)
        peer.num_senders += 1
        try:
            await await_within(self._send(peer, share), _CALL_SECONDS * 0.7)
        except TimeoutError:
            if peer.sent == before:
                raise OverloadedError(f"{self._address.node} could not send its news in time", hint="Retry.") from None
            return True
        finally:
            peer.num_senders -= 1
        return False

    async def _send(self, peer: Peer, share: Share | None, wants_news: Share | None = None) -> None:
        """Send a peer the records of ``share``. None stands for those that it expects, which may change on the way."""
        try:
            for _ in range(_MAX_PAGES):
                if not await self._send_page(peer, share or peer.share, wants_news):
                    return
        except KvferryError as error:
            peer.note_failure(error, self._now())
            self._changed.set()

    async def _send_page(self, peer: Peer, share: Share, wants_news: Share | None) -> bool:
        """Send a peer sidecar the next batch of this sidecar's records of clients' puts, deletes and bulk erases.

        The peer uses them to recognize its stale copies. Return whether this method must be called again.
        """
        order = self._order
        sent = peer.sent
        header = OrderUpdate(self._address, self.control, peer.name, order.clock.stamp(), is_neighbor=peer.is_chosen)
        page = read_page(order, sent, share, header)
        # The peer needs the difference between the clocks to correct the timestamps of erases. So until it has all of those,
        # this sidecar neither asks for its news nor adopts its clock.
        is_asking = wants_news is not None and page.has_all_floors
        update = replace(
            page.update,
            wants_news=is_asking,
            wants_only_floors=wants_news is Share.FLOORS,
            wants_all=wants_news is Share.ALL,
            is_current=page.update.is_complete and self._is_current,
        )
        receipt = await self._call(peer, update)
        self._identify(peer, receipt.incarnation, receipt)
        peer.error = None
        peer.is_met = True
        peer.seen_at = peer.responded_at = self._now()
        peer.cannot_call = receipt.cannot_call
        peer.followed = receipt.followed
        sent.merge(page.sent)
        if receipt.floors_digest == order.floors.digest:
            peer.sent.floors_version = order.floors.version
        if page.has_all_floors:
            order.clock.observe(receipt.clock)
        return not page.is_last or receipt.has_more or sent is not peer.sent

    async def _call(self, peer: Peer, update: OrderUpdate) -> OrderReceipt:
        if peer.is_met and not peer.error and peer.share is not Share.FLOORS:
            self._connected[peer.control] = None
            return await rpc.call(self._channels.to(peer.control), api.SYNC_ORDER, update, _CALL_SECONDS, peer.name)
        # Use a gRPC channel of its own. The peer may not be called again, and a channel that has failed rejects calls until its
        # back-off ends, even if the peer is back.
        async with rpc.connect(peer.control) as channel:
            return await rpc.call(channel, api.SYNC_ORDER, update, _CALL_SECONDS, peer.name)


async def wait_for_turn(num_started: int) -> None:
    """Wait until another one of many calls may start."""
    if num_started and not num_started % _CALLS_AT_ONCE:
        await asyncio.sleep(_CALLS_AT_ONCE / _CALLS_PER_SECOND)
