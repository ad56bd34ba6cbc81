"""Puts, reads and deletes values of any size in a store pool. ``value_format`` describes their blocks."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from itertools import repeat
from typing import Any, TypeVar

from kvferry.common.backoff import double_delay
from kvferry.control import Attached
from kvferry.errors import ContextLengthError, InvalidRequestError, OverloadedError, PeerUnavailableError
from kvferry.keys import BlockKey
from kvferry.kvstore.order.messages import AwaitHolders, RemovedValues, RemoveValues
from kvferry.kvstore.value_batches import MAX_VALUES, DeleteValues
from kvferry.kvstore.value_heads import HEADER_BYTES, count_blocks
from kvferry.proto.codec import api, rpc
from kvferry.types import BlockId
from kvferry.workers.attachment import Attachment
from kvferry.workers.client.store.blocks import MAX_KEYS, StoreSession, count_max_keys, probe
from kvferry.workers.client.store.value_blocks import NewValue, Parts, Take, list_views, scatter_values
from kvferry.workers.client.store.value_calls import ValueCalls
from kvferry.workers.device.pages import Bytes

T = TypeVar("T")

# The maximum number of keys per delete RPC. It keeps each RPC short, because deleting may have to wait for disk I/O.
_MAX_DELETES = 256
_MIN_RETRY_SECONDS = 0.002
_MAX_RETRY_SECONDS = 0.25


class Values:
    """A key-value store for byte strings, kept in the sidecar's block pool. Use it only on the client's event loop.

    A value spans one or more blocks. It is identified by the key of its first block, which is called its *head*.

    Set ``are_immutable`` if a put need not invalidate older copies under the same key, for example because keys are content
    hashes.
    """

    def __init__(self, store: StoreSession) -> None:
        self.are_immutable = False
        self._store = store
        self._block_bytes = store.worker.layout.block_bytes
        self._with_open_disk: Attached | None = None

    async def put(
        self,
        heads: Sequence[BlockKey],
        values: Sequence[Bytes],
        key_salt: str,
        retention: float,
        aliases: Sequence[BlockKey] = (),
    ) -> None:
        """Store each byte string in ``values``, replacing any old one with its key. If one is too large, none is stored.

        Args:
            heads: The key of each value, which is also the key of its first block.
            key_salt: The salt with which this client hashes prompts. Values do not use it, but the sidecar keeps the latest
                request's salt for operators' prompt lookups, so omitting it would break those.
            aliases: The keys that the values would have at the default block size, if the pool has another size. They let
                sidecars recognize the same value in pools with different block sizes.
        """
        await self.put_parts(heads, [(value,) for value in values], key_salt, retention, keeps_old=False, aliases=aliases)

    async def put_parts(
        self,
        heads: Sequence[BlockKey],
        values: Sequence[Parts],
        key_salt: str,
        retention: float,
        *,
        keeps_old: bool,
        aliases: Sequence[BlockKey] = (),
    ) -> list[BlockKey]:
        """Write values to the key-value store. Each value is given as a list of buffers to concatenate.

        If ``keeps_old`` is set, a key whose existing value is fully stored is not overwritten. Returns those keys.
        """
        attachment = await self._store.use()
        pending = self.list_new(attachment, heads, values, aliases)
        await self._wait_for_disk(attachment)
        calls = ValueCalls(self._store, attachment, retention)
        kept: dict[BlockKey, int] = {}
        replaced: list[BlockKey] = []
        while pending := await calls.write(pending, key_salt):
            if keeps_old:
                kept |= await ValueCalls(self._store, attachment, 0.0).read([value.head for value in pending], None)
                pending = [value for value in pending if value.head not in kept]
            await _remove(attachment, [value.head for value in pending], is_strict=False)
            replaced += [value.head for value in pending]
            replaced += [BlockKey(value.alias) for value in pending if value.alias]
        if replaced:
            await _await_holders(attachment, tuple(dict.fromkeys(replaced)), is_delete=False)
        return list(kept)

    def list_new(
        self, attachment: Attachment, heads: Sequence[BlockKey], values: Sequence[Parts], aliases: Sequence[BlockKey]
    ) -> list[NewValue]:
        """Return the last value of each head. Raises ContextLengthError if one is too large. Any thread may call this."""
        max_bytes = count_max_keys(attachment) * self._block_bytes - HEADER_BYTES
        sizes = list(map(count_bytes, values))
        if (nbytes := max(sizes, default=0)) > max_bytes:
            hint = f"Split the value, or raise the sidecar's --store-bytes. A value can also have at most {MAX_KEYS} blocks."
            raise ContextLengthError(f"cannot store a value of {nbytes} bytes", why=f"the limit is {max_bytes}", hint=hint)
        listed = map(NewValue, heads, values, sizes, aliases or repeat(b""), repeat(self.are_immutable))
        return list(dict(zip(heads, listed, strict=True)).values())

    def may_change(self, attachment: Attachment) -> bool:
        """Return whether a put or delete need not wait for the sidecar's disk to open. Any thread may call this."""
        return self._with_open_disk is attachment.attached

    async def get(self, heads: Sequence[BlockKey], retention: float) -> list[bytes | None]:
        values: list[bytes | None] = [None] * len(heads)
        await self.read(heads, join_into(values, heads), retention)
        return values

    async def get_into(self, heads: Sequence[BlockKey], outs: Sequence[Bytes], retention: float) -> list[int | None]:
        """Copy stored byte strings (values) to the start of their buffers in ``outs``.

        ``heads`` has the key of each value's first block. Returns each value's size in bytes, or None for a miss. Raises
        InvalidRequestError if a buffer is too small.
        """

        def require_room(index: int, nbytes: int) -> bool:
            if nbytes > (room := len(outs[index])):
                raise InvalidRequestError(f"value {index} has {nbytes} bytes, but its buffer has only {room}", field="out")
            return True

        return await self.read(heads, scatter_into([(out,) for out in outs], heads, require_room), retention)

    async def lookup(self, heads: Sequence[BlockKey], retention: float = 0.0) -> list[int | None]:
        """Fetch each value into the sidecar's memory, and return its size in bytes, or None on a miss."""
        return await self.read(heads, None, retention)

    async def read(self, heads: Sequence[BlockKey], take: Take | None, retention: float) -> list[int | None]:
        """Pass the stored values to ``take``, if given. Return each size, or None for a miss."""
        calls = ValueCalls(self._store, await self._store.use(), retention)
        sizes = await calls.read(list(dict.fromkeys(heads)), take)
        return list(map(sizes.get, heads))

    async def delete(self, heads: Sequence[BlockKey], aliases: Sequence[BlockKey] = ()) -> list[bool]:
        """Delete the key-value entries with the keys ``heads``. Return, for each, whether the sidecar had any of its blocks.

        Keys depend on the pool's block size. If that is not the default, pass the keys for the default size as ``aliases``, so
        that they are deleted too.
        """
        attachment = await self._store.use()
        await self._wait_for_disk(attachment)
        keys = tuple(dict.fromkeys((*heads, *aliases)))
        found: dict[BlockKey, int] = {}
        for first in range(0, len(keys), MAX_VALUES):
            batch = keys[first : first + MAX_VALUES]
            found.update(zip(batch, await _delete_batch(attachment, batch), strict=True))
        return [bool(found[head]) for head in heads]

    async def remove_all(self, marker: bytes, kept: Collection[BlockKey]) -> int:
        """Delete a tenant's key-value entries from all sidecars, and return how many the local sidecar deleted.

        The tenant is identified by ``marker``, four bytes that each of its keys contains. The keys in ``kept`` are spared. If
        some entries cannot be deleted, this deletes the others and then raises PeerUnavailableError, which says what is left.
        """
        request = RemoveValues(secrets.token_hex(8), marker, tuple(kept))
        removed: RemovedValues = await _call_with_retries(await self._store.use(), api.REMOVE_VALUES, request)
        return require_complete(removed)

    async def _wait_for_disk(self, attachment: Attachment) -> None:
        """Wait until the sidecar knows which values its disk has.

        While the sidecar's disk tier is opening, the lookup RPC reports the blocks on disk as missing, whereas the delete RPC
        waits. So before a session's first lookup, this sends an empty delete, purely to wait for the disk.
        """
        if not self.may_change(attachment):
            with suppress(PeerUnavailableError):
                await _call_with_retries(attachment, api.DELETE_BLOCKS, ())
            self._with_open_disk = attachment.attached


def count_bytes(parts: Parts) -> int:
    return len(parts[0]) if len(parts) == 1 else sum(map(len, parts))


def require_complete(removed: RemovedValues) -> int:
    """Return the number of values that a removal has deleted. Raises PeerUnavailableError if any may be left."""
    if removed.problems:
        what = f"{removed.num_removed} values were removed, but the removal is incomplete"
        raise PeerUnavailableError(what, why="; ".join(removed.problems), hint="Repeat the call once that is resolved.")
    return removed.num_removed


def join_into(values: list[bytes | None], heads: Sequence[BlockKey]) -> Take:
    """Return a function that puts each value into ``values``, at every index at which ``heads`` has it."""
    indices = _index_heads(heads)

    def take(pool: Bytes, block_bytes: int, blocks: Sequence[BlockId], sizes: Mapping[BlockKey, int]) -> None:
        for head, views in zip(sizes, list_views(pool, block_bytes, blocks, list(sizes.values())), strict=True):
            value = b"".join(views)
            for index in indices[head]:
                values[index] = value

    return take


def scatter_into(outs: Sequence[Parts], heads: Sequence[BlockKey], accepts: Callable[[int, int], bool]) -> Take:
    """Return a function that copies each value to its buffers in ``outs``, if ``accepts(index, value size)`` is true."""
    indices = _index_heads(heads)

    def take(pool: Bytes, block_bytes: int, blocks: Sequence[BlockId], sizes: Mapping[BlockKey, int]) -> None:
        targets = []
        first = 0
        for head, nbytes in sizes.items():
            for index in indices[head]:
                if accepts(index, nbytes):
                    targets.append((first, nbytes, outs[index]))  # noqa: PERF401 - a comprehension would cost a call for each value
            first += count_blocks(nbytes, block_bytes)
        scatter_values(pool, block_bytes, blocks, targets)

    return take


def _index_heads(heads: Sequence[BlockKey]) -> dict[BlockKey, list[int]]:
    indices: dict[BlockKey, list[int]] = {}
    for index, head in enumerate(heads):
        indices.setdefault(head, []).append(index)
    return indices


async def _call_with_retries(attachment: Attachment, method: rpc.Rpc[Any, T], request: object) -> T:
    """Call a sidecar RPC, and retry on OverloadedError, which the sidecar returns while it waits for its disk or its peers."""
    while True:
        try:
            return await attachment.ask(method, request)
        except OverloadedError:
            await asyncio.sleep(_MIN_RETRY_SECONDS)


async def _delete_batch(attachment: Attachment, heads: tuple[BlockKey, ...]) -> Sequence[int]:
    """Delete values durably and from their other holders, and return whether the sidecar had each."""
    deleted = await attachment.ask(api.DELETE_VALUES, DeleteValues(tuple(heads)))
    if deleted.is_done:
        return deleted.found
    await _remove(attachment, heads, is_strict=True)
    await _await_holders(attachment, heads, is_delete=True)
    return deleted.found


async def _await_holders(attachment: Attachment, heads: tuple[BlockKey, ...], *, is_delete: bool) -> None:
    """Wait until the other sidecars have dropped the old versions of values. Raises PeerUnavailableError if one has not."""
    for first in range(0, len(heads), MAX_VALUES):
        request = AwaitHolders(secrets.token_hex(8), heads[first : first + MAX_VALUES], is_delete)
        await _call_with_retries(attachment, api.AWAIT_HOLDERS, request)


async def _remove(attachment: Attachment, heads: Sequence[BlockKey], *, is_strict: bool) -> None:
    """Delete values from memory and disk, waiting for those that are being read.

    If ``is_strict`` is false, a disk failure is ignored. That is for deletes that precede a put, because the put supersedes the
    copy on the failed disk.
    """
    for first in range(0, len(heads), _MAX_DELETES):
        batch = left = tuple(heads[first : first + _MAX_DELETES])
        pause = _MIN_RETRY_SECONDS
        while True:
            # Unless ``is_strict`` is set, ignore a failed disk, which the sidecar reports as PeerUnavailableError. A lost
            # connection to the sidecar raises the same error. The caller still sees that one, because the lookup below raises it
            # again.
            with suppress(*(() if is_strict else (PeerUnavailableError,))):
                await _call_with_retries(attachment, api.DELETE_BLOCKS, left)
            if not (left := tuple(key for key, found in zip(left, await probe(attachment, left), strict=True) if found)):
                break
            await asyncio.sleep(pause)
            pause = double_delay(pause, _MIN_RETRY_SECONDS, _MAX_RETRY_SECONDS)
        # Delete once more, so that no entry can reappear. The sidecar skips entries that are being read, so the loop above
        # retries until they are gone. But an entry may be gone only because it was evicted between two attempts, and an eviction,
        # unlike a delete, is not durable.
        if is_strict:
            await _call_with_retries(attachment, api.DELETE_BLOCKS, batch)
