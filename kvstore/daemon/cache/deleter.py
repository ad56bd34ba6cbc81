"""Removes blocks and values from a cache pool's memory and disk, and keeps new readers away from them meanwhile."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from itertools import takewhile

from kvferry.common.protocol.restores import RESTORE_SECONDS
from kvferry.common.waiting import ignore_outcome, move_on_after
from kvferry.control import Acquire
from kvferry.errors import OverloadedError, PeerUnavailableError, Where
from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.blocks.deletions import Deletions
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.daemon.order.gate import Gate
from kvferry.kvstore.daemon.pools.state import PoolState
from kvferry.kvstore.daemon.tiers.disk import DiskTier
from kvferry.kvstore.order.holders import make_listed_key
from kvferry.kvstore.order.messages import AwaitHolders
from kvferry.kvstore.value_batches import DeletedValues, DeleteValues
from kvferry.proto.codec import api
from kvferry.proto.codec.value_messages import read_deleted
from kvferry.types import Pin

_READER_POLL_SECONDS = 0.01
# How long one call waits for other sidecars. It must respond before the client's timeout, which would end the client's session.
_HOLDERS_SECONDS = 3.0
_RESULT_SECONDS = 60.0


@dataclass(eq=False)
class Deleter:
    """Decides when a deletion is complete and durable. Event loop only."""

    state: PoolState
    gate: Gate
    disk: DiskTier | None
    deletions: Deletions = field(default_factory=Deletions)
    _waits: dict[str, asyncio.Task[None]] = field(default_factory=dict)

    def answer_delete(self, message: bytes, respond: Callable[[bytes], None]) -> bool:
        """Do :meth:`delete_values` for an encoded request. Return False if it must wait, as for a disk or a peer."""
        storage = self.gate.order.storage
        if self.disk is not None or not self.gate.is_swept or (storage is not None and storage.may_have_to_save):
            return False
        if not self.gate.is_alone:
            return False

        def commit(response: bytes, heads: list[BlockKey]) -> None:
            self.gate.record_unpinned_deletes(heads)
            if self.gate.is_log_failing:  # The client's next attempt reports that.
                unfinished = replace(read_deleted(response), is_done=False)
                response = api.DELETE_VALUES.response.write(unfinished).SerializeToString()
            respond(response)
            self.deletions.end(heads)

        return self.state.last_generation.store.ask(lambda pool, _: pool.evict_values(message, commit))

    async def delete_values(self, request: DeleteValues) -> DeletedValues:
        """Delete values everywhere. Return which of them existed, and whether all are gone. If not, the client retries."""
        heads = request.keys
        found = bytes(self.gate.probe_live(heads))
        if request.if_stored and not any(found[:1]):
            return DeletedValues(found, is_done=False)
        is_done = await self._try_delete(heads) and await self.try_tell_holders(heads, is_delete=True)
        return DeletedValues(found, is_done)

    async def try_tell_holders(self, heads: Sequence[BlockKey], *, is_delete: bool) -> bool:
        """Wait briefly until the other sidecars have dropped the old versions of some values. Return whether they have."""
        if self.gate.is_alone:
            return True
        with suppress(OverloadedError, PeerUnavailableError):
            async with move_on_after(_HOLDERS_SECONDS):
                await self._tell_holders(heads, is_delete=is_delete)
                return True
        return False

    async def await_holders(self, request: AwaitHolders) -> None:
        """Serve the AwaitHolders RPC, with which a client ends a delete or a replacing put.

        Raises:
            OverloadedError: The wait goes on. The client repeats the call to get the result.
            PeerUnavailableError: The change cannot be recorded, or a running sidecar may still serve an old version.
        """
        call_id = request.call_id
        if (task := self._waits.pop(call_id, None)) is None:
            task = asyncio.create_task(self._complete(request))
            task.add_done_callback(ignore_outcome)
        await asyncio.wait([task], timeout=_HOLDERS_SECONDS)
        if task.done():
            return task.result()
        self._waits[call_id] = task
        asyncio.get_running_loop().call_later(_RESULT_SECONDS, self._waits.pop, call_id, None)
        raise OverloadedError("other sidecars have yet to drop the old value", hint="Retry.")

    async def _complete(self, request: AwaitHolders) -> None:
        await self._tell_holders(request.keys, is_delete=request.is_delete)
        storage = self.gate.order.storage
        if storage is not None and (why := await storage.save_deletes()):
            raise self._make_disk_error("the removal of the old value cannot be recorded", why)

    async def _tell_holders(self, heads: Sequence[BlockKey], *, is_delete: bool) -> None:
        holders = self.gate.holders
        if holders is None or holders.is_alone:
            return
        store = self.state.last_generation.store
        listed_key = make_listed_key(store.weights)
        has_newer = await holders.tell(heads, store.fingerprint, listed_key)
        # This sidecar's clock may have been behind that of the put. It has now caught up, so a second delete covers that version.
        if has_newer and is_delete:
            await self.delete_durably(heads)
            await holders.tell(heads, store.fingerprint, listed_key)

    async def _try_delete(self, heads: Sequence[BlockKey]) -> bool:
        """Delete values from this sidecar, and return whether all are gone."""
        with suppress(OverloadedError):
            async with limit_removal():
                await self.delete_durably(heads)
                is_done = not any(self.gate.probe(heads))
                # A value that was in use may be gone only because it was evicted during the wait for the disk. Unlike a delete,
                # that is not durable.
                if is_done and self.disk is not None:
                    await self.delete_durably(heads)
                return is_done
        return False

    async def delete_durably(self, keys: Sequence[BlockKey]) -> int:
        """Do :meth:`delete` for a client, and log it on disk and for the other sidecars, so that no copy returns."""
        storage = self.gate.order.storage if keys else None
        self.gate.record_deletes(keys)
        if storage is not None:
            storage.hurry()
        async with limit_removal():
            try:
                num_removed = await self.delete(keys, is_repeated=True)
            # The delete has failed because a drive is out of service. Log it on the working drives anyway, so that the failed
            # drive's copy is not served when that drive returns. This matters when a client overwrites a key: it deletes the old
            # value, ignores this error, and stores the new one.
            except PeerUnavailableError:
                if storage is not None:
                    await storage.save()
                raise
            if storage is not None and (why := await storage.save()):
                raise self._make_disk_error("the delete cannot be recorded", why)
        return num_removed

    async def delete(self, keys: Collection[BlockKey], *, is_repeated: bool = False) -> int:
        """Remove ``keys`` and their descendants from memory and disk, and return the number of blocks removed.

        Blocks that are in use or have a hard pin stay.

        ``is_repeated`` says that the caller will retry until the blocks in use are gone too. They get no new readers meanwhile.

        Raises PeerUnavailableError if the disk is out of service, because it may serve the blocks again when it recovers.
        """
        store = self.state.last_generation.store
        disk = self.disk
        unreadable = keys if is_repeated else ()
        self._hide(unreadable)
        try:
            num_on_disk_alone = await disk.delete(keys) if disk else 0
            num_in_memory = store.evict(keys)
            if disk and (
                num_on_disk_alone is None
                or ((num_in_memory or any(map(disk.may_have, keys))) and await disk.delete(keys) is None)
            ):
                raise self._make_disk_error("blocks may still be on disk", disk.describe_failure() or "the sidecar is stopping")
        finally:
            self._end_deletions(store, unreadable)
        return num_in_memory + (num_on_disk_alone or 0)

    async def retire_head(self, head: BlockKey) -> None:
        """Invalidate a stored value that a client is about to overwrite, by removing its first block from memory and disk.

        ``head`` is that block's key. The removal waits for reads of the block to finish. Raises PeerUnavailableError if a disk
        directory that may have the block is not writable.
        """
        store = self.state.generation.store
        disk = self.disk
        try:
            while (is_in_memory := store.count_prefix((head,))) or (disk and disk.may_have(head)):
                self._hide((head,))
                if disk and not is_in_memory:
                    await disk.erase(head)
                elif not store.evict((head,)):
                    self._end_deletions(store, (head,))
                    await asyncio.sleep(_READER_POLL_SECONDS)
        finally:
            self._end_deletions(store, (head,))

    def is_being_deleted(self, key: BlockKey) -> bool:
        """Return whether a lookup that starts at ``key`` must miss, because that block is being deleted.

        The result is False while the client that wrote the block still holds it, so that this client can read it back.
        """
        if not self.deletions.is_pending(key, self.state.clock.now(), self.gate.order.puts.find):
            return False
        block = self.state.generation.store.peek(key)
        return block is None or block.writer is None

    def omit_being_deleted(self, keys: Sequence[BlockKey]) -> Sequence[BlockKey]:
        return keys if self.deletions.is_empty else [key for key in keys if not self.is_being_deleted(key)]

    def avoid_erased(self, request: Acquire) -> Acquire:
        """Keep a request from reusing KV that an erase, such as of a tenant's data, has invalidated but not yet removed.

        Such blocks are evicted, and the request is returned unchanged. If they are in use and cannot be evicted, return a copy of
        the request without block keys, which forces a cache miss. A request's keys also end before a block that is being deleted.
        """
        if not self.deletions.is_empty:
            request = replace(request, keys=tuple(takewhile(lambda key: not self.is_being_deleted(key), request.keys)))
        is_clear = not self.gate.order.floors or self.gate.clear(request.keys, request.namespace)
        return request if is_clear else replace(request, keys=())

    def _hide(self, keys: Collection[BlockKey]) -> None:
        if keys:
            self.deletions.begin(keys, self.state.clock.now(), self.gate.order.clock.stamp())

    def _end_deletions(self, store: Store, keys: Collection[BlockKey]) -> None:
        """Stop hiding ``keys`` from lookups, now that an attempt to delete their blocks has ended.

        Blocks that could not be deleted because they are in use stay hidden, so that new readers do not delay the next attempt.
        """
        stored = store.ask(lambda pool, _: pool.stored())
        waiting = {key for key in keys if key in stored and stored[key].pin is not Pin.HARD}
        self.deletions.end(key for key in keys if key not in waiting)
        self._hide(waiting)

    def _make_disk_error(self, what: str, why: str) -> PeerUnavailableError:
        return PeerUnavailableError(what, where=Where(peer=str(self.state.address)), why=why, hint="Retry.")


@asynccontextmanager
async def limit_removal() -> AsyncIterator[None]:
    """Raise OverloadedError if the removal of blocks within this context takes longer than RESTORE_SECONDS.

    The client retries after that error. Without this limit its RPC could time out instead, which would end its session with the
    sidecar.
    """
    try:
        async with asyncio.timeout(RESTORE_SECONDS):
            yield
    except TimeoutError:
        why = "the disk is opening or slow, or the blocks are in use"
        raise OverloadedError("stored blocks cannot be removed yet", why=why, hint="Retry.") from None
