"""Serves the Erase, ListErases, RemoveValues and DropValues RPCs.

An erase or removal records a *floor* on all sidecars: a timestamp that invalidates all older data in its scope, such as a tenant.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Coroutine
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TypeVar

from kvferry.common import logs
from kvferry.common.pacing import pace_slices
from kvferry.common.waiting import move_on_after
from kvferry.control import Empty
from kvferry.errors import NotFoundError, OverloadedError, PeerUnavailableError
from kvferry.keys import KEY_BYTES, BlockKey
from kvferry.kvstore.daemon.blocks.catalog import Catalog
from kvferry.kvstore.daemon.erasing.eraser import wait_for_tier
from kvferry.kvstore.daemon.membership.announcer import TTL_SECONDS
from kvferry.kvstore.daemon.order.exchange import Exchange
from kvferry.kvstore.daemon.order.gate import Gate
from kvferry.kvstore.daemon.order.holders import Holders
from kvferry.kvstore.daemon.order.peers import Peer
from kvferry.kvstore.daemon.order.state import Order
from kvferry.kvstore.daemon.order.storage import RESPONSE_SECONDS, Storage
from kvferry.kvstore.daemon.threads import in_own_thread
from kvferry.kvstore.directory import Directory
from kvferry.kvstore.order.changes import parse_changes
from kvferry.kvstore.order.floors import KEPT, Floor, Scope
from kvferry.kvstore.order.messages import (
    DroppedValues,
    DropValues,
    Erase,
    Erasure,
    ReachedPeer,
    RecentErase,
    RemovedValues,
    RemoveValues,
    TierErasure,
)
from kvferry.kvstore.order.stamps import SECOND
from kvferry.kvstore.value_heads import VALUES_MODEL, count_distinct, split_keys
from kvferry.layout import CROSS_LAYER
from kvferry.proto.codec import rpc
from kvferry.proto.codec.channels import Channels
from kvferry.types import NodeAddress

audit = logging.getLogger("kvferry.audit")

T = TypeVar("T")

# How long the RemoveValues RPC waits for a bulk deletion before it tells the client to call again. It must respond before the
# client's timeout, which would end the client's session with the sidecar.
_CALL_SECONDS = 3.0
_OPEN_SECONDS = 3.0
_DISK_SECONDS = 10.0
_FLUSH_SECONDS = 2.0
_RETRY_SECONDS = 0.5
_POLL_SECONDS = 0.02
_REPORT_SECONDS = 1.2  # A peer has reported a new copy to the directory by then.
_RESULT_SECONDS = 60.0
_RECENT_SECONDS = 7 * 24 * 3600
_MAX_RECENT = 1024
_SLICE_BYTES = 256 * KEY_BYTES
_DISK_BATCH_BYTES = 4096 * KEY_BYTES  # Values are deleted from disk in large batches, because each batch syncs the index.


@dataclass(eq=False)
class OrderService:
    """Saves a sidecar's history of puts, deletes and erases, exchanges it with peers, and serves the related RPCs.

    The history, ``order``, is how the sidecar recognizes stale copies of stored data. Use this class only on the event loop.
    """

    order: Order
    address: NodeAddress
    directory: Directory
    channels: Channels
    socket_dir: Path
    disk_dir: Path | None

    def __post_init__(self) -> None:
        self._name = self.address.node
        self.storage = self.order.storage = Storage(self.order, self.socket_dir, self.disk_dir)
        self.exchange = Exchange(self.order, self.storage, self.directory, self.channels, self.address)
        self._holders = Holders(self.order, self.exchange, self.directory, self.channels, self.address)
        self._gates: list[Gate] = []
        self._removals: dict[str, asyncio.Task[RemovedValues]] = {}

    def add_pool(self, gate: Gate) -> None:
        self._gates.append(gate)
        gate.gates = self._gates
        gate.exchange = self.exchange
        gate.holders = self._holders
        if gate.disk is not None:
            self.storage.adopt(gate.disk.directories)

    async def run(self) -> None:
        """Keep writing the log of puts, deletes and erases to disk and syncing it with peer sidecars, until cancelled."""
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self.storage.run())
                group.create_task(self.exchange.run())
        finally:
            for task in (*self._removals.values(), *self._list_evictions()):
                task.cancel()

    async def flush(self) -> None:
        """Before shutdown, save the log of which stored data was written, deleted or erased, and send peers what they lack."""
        async with move_on_after(_FLUSH_SECONDS):
            await asyncio.gather(self._save_last(), self.exchange.flush(), self._wait_for_borrowers())

    async def drop_values(self, request: DropValues, _: rpc.Call) -> DroppedValues:
        """Serve the DropValues RPC. The records hide the old versions at once, and the sweep frees their blocks later."""
        order = self.order
        # A peer's old address may now belong to a sidecar of another fleet.
        if request.receiver != self._name:
            raise PeerUnavailableError(f"this sidecar is not {request.receiver}")
        await self.storage.wait_until_loaded()
        is_ahead = order.clock.stamp() - request.clock > SECOND
        order.clock.observe(request.clock)
        latest: dict[BlockKey, int] = {}
        for log, data in ((order.deletes, request.deletes), (order.puts, request.puts)):
            for head, stamp in parse_changes(data).items():
                order.note_change(log, head, stamp)
                latest[head] = max(stamp, latest.get(head, 0))
        has_newer = is_ahead or any(order.puts.find(head) > stamp for head, stamp in latest.items())
        borrowers = tuple(sorted(order.loans.find_borrowers(latest)))
        for gate in self._gates:
            gate.shares_values = True
        is_on_disk = any(_may_have_on_working_disk(gate, latest) for gate in self._gates)
        problem = await self.storage.save() if is_on_disk else ""
        return DroppedValues(order.clock.stamp(), borrowers, has_newer, problem)

    async def erase(self, request: Erase, call: rpc.Call) -> Erasure:
        """Serve the Erase RPC: start an erase unless the request only polls, and return each tier's progress."""
        order = self.order
        scope = request.scope
        await self.exchange.wait_until_current(for_values=False)
        listing_error = ""
        if not request.is_poll:
            known = order.floors.get(scope)
            if not request.stamp or (known is not None and known.stamp > request.stamp):
                _, listing_error = await self._issue(scope)
            else:
                order.add_floor(Floor(scope, request.stamp), max(request.stamp, order.clock.stamp()))
            tenant = None if scope.tenant is None else f"{scope.tenant:016x}"
            audit.info("%s", logs.shown(did="erase", tenant_id=tenant, weights=scope.weights or None, by=call.peer))
            await self.storage.save()
        if (floor := order.floors.get(scope)) is None:
            raise NotFoundError("the sidecar has no record of this erase", why="it has restarted", hint="Repeat the erase.")
        peers = self.exchange.peers.values()
        present = {peer.name for peer in peers if not peer.error}
        absent = sorted({peer.name for peer in peers} - present - {self._name})
        tiers = tuple(report(floor) for report in order.reporters)
        if why := self.storage.describe_unsaved_floors():
            tiers += (TierErasure("record of the erase", is_done=False, problem=why),)
        reached = () if request.stamp else tuple(ReachedPeer(peer.name, peer.control) for peer in peers if not peer.error)
        return Erasure(floor.stamp, tiers, tuple(absent), reached, listing_error)

    async def list_erases(self, _request: Empty, _call: rpc.Call) -> tuple[RecentErase, ...]:
        now = self.order.clock.stamp()
        erases = []
        for floor in sorted(self.order.floors, key=lambda each: -each.stamp):
            age_seconds = (now - floor.stamp) / SECOND
            if not floor.scope.marker and not floor.scope.weights and age_seconds < _RECENT_SECONDS:
                erases.append(RecentErase(floor.scope, age_seconds))
        return tuple(erases[:_MAX_RECENT])

    async def remove_values(self, request: RemoveValues, _: rpc.Call) -> RemovedValues:
        """Serve the RemoveValues RPC, which deletes all of one tenant's key-value entries on all nodes.

        Raises OverloadedError if the deletion is still running after a short wait. The client then repeats the call to get the
        result.
        """
        if (task := self._removals.get(request.call_id)) is None:
            loop = asyncio.get_running_loop()
            task = self._removals[request.call_id] = asyncio.create_task(self._remove_values(request))
            task.add_done_callback(lambda _: loop.call_later(_RESULT_SECONDS, self._removals.pop, request.call_id))
        await asyncio.wait([task], timeout=_CALL_SECONDS)
        if not task.done() or task.cancelled():
            raise OverloadedError("the values are still being removed", hint="Retry.")
        return task.result()

    def _list_evictions(self) -> list[asyncio.Task[None]]:
        return [task for gate in self._gates for task in gate.evictions]

    async def _wait_for_borrowers(self) -> None:
        """Stay until the directory lists the copies that peers have just made, because only this sidecar knows of them."""
        seconds = self.order.loans.last_ended_at + _REPORT_SECONDS - asyncio.get_running_loop().time()
        await asyncio.sleep(max(0.0, seconds))

    async def _save_last(self) -> None:
        order = self.order
        self.storage.hurry()
        swept_version = -1
        version = order.floors.version
        async with move_on_after(_FLUSH_SECONDS / 2):
            while any(map(_is_disk_behind, self._gates)):  # noqa: ASYNC110 - each pool has its own sweeper
                await asyncio.sleep(_POLL_SECONDS)
            if await wait_for_tier(order, "disk", order.floors):
                swept_version = version
        await self.storage.save_last(swept_version)

    async def _issue(self, scope: Scope, kept: Collection[BlockKey] = ()) -> tuple[Floor, str]:
        """Record a request to erase the stored data in ``scope``, such as a tenant's, and send it to all peer sidecars.

        Return its floor, and an error message if the peers could not be listed.
        """
        exchange = self.exchange
        listing_error = await exchange.refresh_all_peers()
        # Call every peer first, which advances the local clock to theirs. The erase only covers data with an earlier timestamp,
        # so its own must be later than every peer's clock.
        await exchange.send_to(exchange.peers.values())
        floor = Floor(scope, self.order.clock.stamp(), b"".join(KEPT.pack(head, 0) for head in kept))
        self.order.add_floor(floor, floor.stamp)
        await exchange.send_to(peer for peer in exchange.peers.values() if not peer.error)
        return floor, listing_error

    async def _remove_values(self, request: RemoveValues) -> RemovedValues:
        await self.exchange.wait_until_current(for_values=True)
        if earlier := self._list_evictions():  # Their values must not be counted again.
            await asyncio.wait(earlier)
        gates = [gate for gate in self._gates if (store := gate.state.store_or_none) and store.has_only_values]
        found = await _gather([_list_values(gate, request.marker) for gate in gates])
        scope = Scope(marker=request.marker)
        floor, listing_error = await self._issue(scope, request.kept)
        unsaved = await self.storage.save_removal(floor)
        failures = await _gather([_remove_dead(gate, heads, scope) for gate, heads in zip(gates, found, strict=True)])
        problems = [f"the removal may not outlast a restart ({unsaved})"] if unsaved else []
        problems += (f"a disk still has their bytes ({why})" for why in failures if why)
        problems += await self._wait_for_peers(listing_error)
        count = partial(count_distinct, found, request.kept)
        num_removed = count() if sum(map(len, found)) <= _DISK_BATCH_BYTES else await in_own_thread(count)
        return RemovedValues(num_removed, tuple(problems))

    async def _wait_for_peers(self, listing_error: str) -> list[str]:
        """Resend a client's ``remove_all``, which deletes a tenant's key-value entries, to the sidecars that have missed it.

        Retries last slightly longer than the TTL of a registration in the cluster directory. A crashed sidecar's registration
        expires in that time, so it does not count as a failure.

        Return an error message for each sidecar that still lacks the deletion, and one if the directory cannot list the sidecars.
        """
        exchange = self.exchange
        loop = asyncio.get_running_loop()
        deadline = loop.time() + TTL_SECONDS + 1.0
        version = self.order.floors.version
        while True:
            left = [peer for peer in exchange.peers.values() if peer.sent.floors_version < version and _may_have_values(peer)]
            if not (listing_error or left) or loop.time() > deadline:
                break
            await exchange.send_to(left)
            if listing_error or any(peer.error for peer in left):
                await asyncio.sleep(_RETRY_SECONDS)
                listing_error = await exchange.refresh_all_peers()
        problems = [f"the directory cannot list the other sidecars ({listing_error})"] if listing_error else []
        why = "does not respond, and may still serve its copies to its own clients"
        return problems + [f"the sidecar {peer.name} {why}" for peer in left]


def _may_have_values(peer: Peer) -> bool:
    """Return whether a peer may have a pool for byte strings that clients store (values), as opposed to KV blocks.

    The cluster's directory shows what a pool holds only while a worker is attached to it. A storage pool without a worker is
    therefore assumed to hold values.
    """
    return any(
        info.worker.fingerprint.model.startswith(VALUES_MODEL) if info.worker else "#store" in info.control for info in peer.pools
    )


def _may_have_on_working_disk(gate: Gate, heads: Collection[BlockKey]) -> bool:
    """Return whether a restart could bring one of the values back. A failed drive must not fail the whole fleet's deletes."""
    return gate.disk is not None and not gate.disk.describe_failure() and any(map(gate.may_have, heads))


def _is_disk_behind(gate: Gate) -> bool:
    """Return whether a healthy disk tier has yet to drop the values that recent puts and deletes have made stale.

    The sidecar logs puts and deletes in ring buffers, which the disk tier processes in the background. If an entry is overwritten
    before that, the sidecar can no longer tell which values on disk are stale.
    """
    store = gate.state.store_or_none
    if store is None or store.layout.order != CROSS_LAYER or gate.disk is None or not gate.disk.is_whole:
        return False
    return gate.update_disk_gaps(store).applied < gate.order.last_recorded


async def _list_values(gate: Gate, marker: bytes) -> bytearray:
    """Return the concatenated keys of the key-value entries that one tenant has stored in a pool.

    This searches the pool's memory, and its disk tier if that is in service. ``marker`` is the tenant's tag, which each of those
    keys contains.
    """
    if (disk := gate.disk) is not None:
        async with move_on_after(_OPEN_SECONDS):
            await disk.find_format_dirs()
    heads = bytearray()
    if (store := gate.state.store_or_none) is not None:
        catalog = Catalog(store.allocator, disk.index() if disk else None)
        async for batch in catalog.scan_heads(marker):
            heads += b"".join(batch)
    return heads


async def _remove_dead(gate: Gate, heads: bytearray, scope: Scope) -> str:
    """Remove from a pool's memory and disk the key-value entries that a client has deleted with remove_all().

    ``heads`` lists the entries to check, as the concatenated keys of their first blocks. Returns "" on success, or the reason why
    the removal from disk failed. Without a disk, the eviction follows in the background, while the floor hides the entries.
    """
    if (disk := gate.disk) is None:
        task = asyncio.create_task(_evict_removed(gate, heads, scope, RESPONSE_SECONDS))
        gate.evictions.add(task)
        task.add_done_callback(gate.evictions.discard)
        return ""
    await _evict_removed(gate, heads, scope, 0.0)
    if (store := gate.state.store_or_none) is None:
        return ""

    def is_dead_on_disk(head: BlockKey) -> bool:
        record = index.get(head) if (index := disk.index()) is not None else None
        return record is None or record.turn < gate.order.floors.find_cutoff(store.weights, record.tenant, head)

    # Call the disk tier at least once, even with no keys to delete, because that call is what reveals a failed drive.
    for start in range(0, len(heads) or 1, _DISK_BATCH_BYTES):
        dead: list[BlockKey] = []
        async for keys in pace_slices(heads[start : start + _DISK_BATCH_BYTES], _SLICE_BYTES):
            dead += filter(is_dead_on_disk, split_keys(keys))
        num_removed = None
        async with move_on_after(_DISK_SECONDS):
            num_removed = await disk.delete(dead)
        if num_removed is None:
            return disk.describe_failure() or "it is opening or slow"
    return ""


async def _evict_removed(gate: Gate, heads: bytearray, scope: Scope, delay_seconds: float) -> None:
    await asyncio.sleep(delay_seconds)
    async for keys in pace_slices(heads, _SLICE_BYTES):
        if dead := gate.select_removed(split_keys(keys), scope):
            gate.discard_all(dead)


async def _gather(work: list[Coroutine[None, None, T]]) -> list[T]:
    """Do ``asyncio.gather``, without the cost of a task if there is only one."""
    return [await work[0]] if len(work) == 1 else await asyncio.gather(*work)
