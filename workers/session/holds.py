"""Protects blocks of a sidecar's pool from eviction while an engine copies to or from them."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Sequence
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, TypeVar

from kvferry.common.backports import Self
from kvferry.common.waiting import shield
from kvferry.control import Acquire, Lease, ReservePart, Seal
from kvferry.errors import KvferryError, OutOfBlocksError, OverloadedError
from kvferry.keys import NO_NAMESPACE, BlockKey, Namespace
from kvferry.kvstore.value_batches import CommitValues, HeldValues, LeaseValues, ReserveValues
from kvferry.proto.codec import api, rpc
from kvferry.types import BlockId, RequestId, member_owner
from kvferry.workers.attachment import Attachment
from kvferry.workers.session.tasks import Tasks

T = TypeVar("T")

_RETRY_SECONDS = 0.02
# The timeout of RPCs that reserve, read or release blocks. It is longer than the 4 s that the sidecar may spend fetching blocks
# from slower tiers, and shorter than the gRPC keepalive timeout.
_CALL_SECONDS = 6.0
VALUE_CALL_SECONDS = 2 * _CALL_SECONDS
"""The timeout of an RPC that reads a batch of values."""
# The timeout for fetching blocks from a given peer. It exceeds the sidecar's own, so that the sidecar's expires first.
_PULL_SECONDS = 20.0


@dataclass(slots=True)
class Refusal:
    """Why the sidecar last refused to admit a call, which explains that call's timeout."""

    why: str = ""


LAST_REFUSAL: ContextVar[Refusal | None] = ContextVar("last_refusal", default=None)


class Hold:
    """A context manager that keeps the sidecar from evicting the blocks with the given ``keys`` while they are in use.

    On exit, it releases the blocks in the background, even if the RPC that reserved them was cancelled. They then stay protected
    from eviction for another ``retention_seconds``.
    """

    def __init__(
        self,
        tasks: Tasks,
        attachment: Attachment,
        keys: tuple[BlockKey, ...],
        namespace: Namespace = NO_NAMESPACE,
        request: RequestId | None = None,
        *,
        retention_seconds: float = 0.0,
    ) -> None:
        self.keys = keys
        self.blocks: tuple[BlockId, ...] = ()
        self._tasks = tasks
        self._attachment = attachment
        self._namespace = namespace
        self._retention_seconds = retention_seconds
        self._owner = member_owner(request or RequestId(f"client-{secrets.token_hex(8)}"), attachment.attached.membership)
        # The latest gRPC call to the sidecar about these blocks. The call that releases them waits for it, because gRPC may
        # reorder calls, and a release that overtook the reservation would leave the blocks held.
        self._call: asyncio.Task[Any] | None = None
        self._may_hold = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        if self._may_hold and self._call is not None:
            _ = self._tasks.spawn(self._release_after(self._call))
        elif self._may_hold:
            self._attachment.calls.post(api.RELEASE, self._owner)

    async def lease(
        self,
        source: str = "",
        *,
        names: Sequence[str] = (),
        shard_salts: Sequence[str] = (),
        key_salt: str = "",
        skip_objects: bool = False,
    ) -> tuple[BlockId, ...]:
        """Find the longest stored prefix of ``self.keys``, protect it from eviction while it is read, and return its block IDs.

        If ``source`` is a peer's gRPC address, the sidecar fetches missing blocks from there. For the other lookup options, see
        :class:`Lease`, the request that this sends to the sidecar.
        """
        request = Lease(
            self._owner,
            self.keys,
            self._namespace,
            source,
            self._retention_seconds,
            None,
            tuple(names),
            tuple(shard_salts),
            key_salt,
            skip_objects,
        )
        self.blocks = await self._ask_until_admitted(api.LEASE, request, _PULL_SECONDS if source else _CALL_SECONDS)
        self._may_hold = bool(self.blocks)
        return self.blocks

    async def reserve(self, key_salt: str = "") -> int:
        """Reserve a pool block for each of ``self.keys``, so that the engine can copy KV into it.

        Return the number of leading blocks that are already cached. The caller must not write those.
        """
        request = Acquire(
            self._owner, self.keys, len(self.keys), self._namespace, key_salt, retention_seconds=self._retention_seconds
        )
        reserved = await self._ask_until_admitted(api.RESERVE, request)
        self.blocks = reserved.blocks
        return reserved.cached_blocks

    async def reserve_part(self, part: int, num_parts: int, key_salt: str = "") -> int:
        """Reserve one block per key, of which this rank writes slice number ``part`` and other ranks write the rest.

        Returns the number of leading blocks that are already stored and must not be written. The others become readable when all
        ``num_parts`` ranks have called :meth:`commit`.
        """
        request = ReservePart(self._owner, self.keys, part, num_parts, self._namespace, key_salt)
        reserved = await self._ask_until_admitted(api.RESERVE_PART, request)
        self.blocks = reserved.blocks
        return reserved.cached_blocks

    async def seal(self) -> None:
        """Atomically publish the blocks to readers, once the caller has written them.

        The blocks cannot be evicted until the caller releases them.
        """
        await self._ask_until_admitted(api.SEAL, Seal(self._owner, self.blocks, self.keys))

    async def commit(self, first: int) -> None:
        """Publish the written blocks from index ``first`` on to readers, and release all reserved blocks, in one sidecar RPC."""
        await self._ask_until_admitted(api.COMMIT, Seal(self._owner, self.blocks[first:], self.keys[first:]))
        self._may_hold = False

    async def lease_values(self, *, only_sizes: bool) -> tuple[int, ...]:
        """Hold values whose heads are ``self.keys`` for reading. Return each one's size, or a code of ``value_batches``."""
        request = LeaseValues(self._owner, self.keys, self._namespace, self._retention_seconds, only_sizes)
        return self._keep(await self._ask_until_admitted(api.LEASE_VALUES, request, VALUE_CALL_SECONDS))

    async def reserve_values(self, sizes: Sequence[int], key_salt: str) -> tuple[int, ...]:
        """Reserve blocks for values whose heads are ``self.keys``. Return each one's size, or a code of ``value_batches``."""
        request = ReserveValues(self._owner, self.keys, tuple(sizes), self._namespace, self._retention_seconds, key_salt)
        return self._keep(await self._ask_until_admitted(api.RESERVE_VALUES, request))

    async def commit_values(self, heads: Sequence[BlockKey]) -> tuple[BlockKey, ...]:
        """Publish the written values and release their blocks. Return the heads of those that must be written again."""
        refused = await self._ask_until_admitted(api.COMMIT_VALUES, CommitValues(self._owner, tuple(heads)))
        self._may_hold = False
        return refused

    async def release(self) -> None:
        """End the blocks' protection from eviction, and wait for the sidecar to confirm.

        The call fails if the sidecar has already dropped this client and freed its blocks. Success thus proves that the blocks
        were protected until now, and that data read from them is valid.
        """
        await self._ask(api.RELEASE, self._owner)
        self._may_hold = False

    def _keep(self, held: HeldValues) -> tuple[int, ...]:
        self.blocks = held.blocks
        self._may_hold = bool(held.blocks)
        return held.sizes

    async def _ask(self, method: rpc.Rpc[Any, T], request: object, seconds: float = _CALL_SECONDS) -> T:
        self._may_hold = True
        if self._attachment.calls.keeps_order(method):
            return await self._attachment.ask(method, request, seconds)
        call = self._tasks.spawn(self._attachment.ask(method, request, seconds))
        self._call = call
        return await shield(call)

    async def _ask_until_admitted(self, method: rpc.Rpc[Any, T], request: object, seconds: float = _CALL_SECONDS) -> T:
        """Call the sidecar, and retry for as long as it reports that it has no free blocks, or that its disk or peer is busy."""
        while True:
            try:
                return await self._ask(method, request, seconds)
            except (OutOfBlocksError, OverloadedError) as error:
                if (refusal := LAST_REFUSAL.get()) is not None:
                    refusal.why = f"{error.what}: {error.why}" if error.why else error.what
                await asyncio.sleep(_RETRY_SECONDS)

    async def _release_after(self, call: asyncio.Task[Any]) -> None:
        with suppress(KvferryError):
            await call
        await self._attachment.release(self._owner)
