"""Reads and writes values through a sidecar of release 0.6 or earlier, which needs calls for each value."""

from __future__ import annotations

import secrets
import time
from collections.abc import Sequence

from kvferry.keys import BlockKey
from kvferry.kvstore.value_heads import NONCE_BYTES, Header, read_keys, read_version
from kvferry.workers.attachment import Attachment
from kvferry.workers.client.store.blocks import StoreSession, confirm_read, count_max_keys, probe
from kvferry.workers.client.store.value_blocks import NewValue, Take
from kvferry.workers.client.store.value_calls import ValueCalls
from kvferry.workers.session.tasks import run_windowed

_MAX_IN_FLIGHT = 8  # This stays below the sidecar's limit of 16 concurrent restores.


class SingleValueCalls(ValueCalls):
    def __init__(self, store: StoreSession, attachment: Attachment, retention: float) -> None:
        super().__init__(store, attachment, retention)
        self._refused: set[BlockKey] = set()

    async def read(self, heads: Sequence[BlockKey], take: Take | None) -> dict[BlockKey, int]:
        attachment = self.attachment
        block_bytes = attachment.attached.layout.block_bytes
        sizes: dict[BlockKey, int] = {}

        async def read_one(head: BlockKey) -> None:
            started = time.monotonic()
            keys: tuple[BlockKey, ...] = (head,)
            # If the sidecar returns just the head, release it and lease all blocks in one call. If readers kept their heads while
            # waiting for room to load the rest, they could fill the pool and deadlock.
            while keys:
                with self.store.hold(attachment, keys, self.retention) as hold:
                    if not await hold.lease(whole_value=len(keys) == 1):
                        return
                    memory = attachment.arena.array.data
                    nbytes, keys = read_keys(memory, head, hold.blocks[0], block_bytes, count_max_keys(attachment))
                    if len(hold.blocks) == len(keys) and hold.keys in ((head,), keys):
                        if take is not None:
                            await self.copy_out(hold.blocks, {head: nbytes}, take)
                        await confirm_read(hold, started)
                        sizes[head] = nbytes
                        return
                    if keys == hold.keys:
                        return

        await run_windowed(read_one, heads, _MAX_IN_FLIGHT)
        return sizes

    async def write(self, values: Sequence[NewValue], key_salt: str) -> list[NewValue]:
        found = await probe(self.attachment, [value.head for value in values])
        refused = {value.head for value, exists in zip(values, found, strict=True) if exists}

        async def write_one(value: NewValue) -> None:
            if value.head not in refused and not await self._try_write(value, key_salt):
                refused.add(value.head)

        await run_windowed(write_one, values, _MAX_IN_FLIGHT)
        self._refused |= refused
        return [value for value in values if value.head in refused]

    async def _try_write(self, value: NewValue, key_salt: str) -> bool:
        """Store a value, or return False if its head is in the sidecar's memory."""
        attachment = self.attachment
        layout = attachment.attached.layout
        nonce = secrets.token_bytes(NONCE_BYTES)
        keys = Header(value.nbytes, nonce).list_keys(value.head, layout.block_bytes)
        with self.store.hold(attachment, keys, self.retention) as hold:
            if await hold.reserve(key_salt):
                return False
            await self.copy_in(hold.blocks, [value], nonce)
            if value.head not in self._refused:
                await hold.commit(0)
                return True
            # This put replaces a value, which a concurrent read may have restored, and which the sidecar may then keep. A stamp
            # proves that it has accepted the put. For a sidecar that writes none, check that the keys lead to the new blocks.
            await hold.seal()
            version = read_version(attachment.arena.array, layout, hold.blocks[0])
            if version is not None and version.stamp:
                return True
            with self.store.hold(attachment, keys) as visible:
                return await visible.lease() == hold.blocks
