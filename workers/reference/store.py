"""The reference engine's prefix cache, which is its sidecar's store.

``Client.put`` serves one tenant and salts its keys. This engine serves all tenants, and its stored blocks have unsalted keys and
a layer-major layout, so it uses the client's session with the store directly.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from kvferry.control import OpenPool, PoolPurpose
from kvferry.errors import KvferryError
from kvferry.keys import Namespace, block_keys
from kvferry.node import WorkerInfo
from kvferry.proto.codec import api
from kvferry.types import BlockId, RequestId, Role
from kvferry.workers.attachment import Attachment, request_pool
from kvferry.workers.client.sidecar.jobs import Job, Jobs
from kvferry.workers.client.sidecar.session import Context, PoolSession
from kvferry.workers.client.store.blocks import confirm_read
from kvferry.workers.reference.model import Model
from kvferry.workers.reference.scheduler import PAGE_TOKENS, Sequence
from kvferry.workers.session.holds import Hold
from kvferry.workers.session.tasks import run_blocking

log = logging.getLogger(__name__)

FOREVER_SECONDS = 1e9
"""A timeout for waits that only the caller's cancellation should end."""

_LOAD_SECONDS = 10.0
# A store whose blocks are all pinned refuses a write for as long as it is retried.
_SAVE_SECONDS = 2.0


class PrefixStore(PoolSession):
    """Loads and saves the KV of sequences, in blocks of ``block_tokens``. A failure only costs a hit."""

    _wants_framed = True

    def __init__(self, model: Model, block_tokens: int, socket_dir: Path) -> None:
        spec = model.spec
        layout = replace(spec.layout, block_tokens=block_tokens)
        worker = WorkerInfo(Role.STORE, f"unix:{socket_dir}", model.name, "", 0, layout, spec.fingerprint)
        super().__init__(Context(Jobs(FOREVER_SECONDS), socket_dir, 0, partial(asyncio.sleep, 0)), worker)
        self._block_tokens = block_tokens

    async def open(self) -> int:
        """Wait for the sidecar, and return the number of tokens that its store holds. Raises KvferryError if it refuses."""
        attachment = await Job(self.context.jobs, "opening the store", self.use, None)
        return attachment.attached.layout.blocks * self._block_tokens

    async def load(self, kv: NDArray[Any], sequence: Sequence, namespace: Namespace, request: RequestId) -> int:
        """Copy the longest stored prefix to a new sequence's blocks in ``kv``, and return its length in tokens."""

        async def read() -> int:
            attachment = await self.use()
            started = time.monotonic()
            # The last token is always computed, because its logits give the next one.
            with self._hold(attachment, sequence.token_ids[:-1], namespace, request) as hold:
                slots = await hold.lease() if hold.keys else ()
                if slots:
                    await run_blocking(partial(_copy, attachment, slots, kv, sequence, 0, to_store=False))
                    await confirm_read(hold, started)
            return len(slots) * self._block_tokens

        return await self._try(f"loading the prefix of {request}", read, _LOAD_SECONDS)

    async def save(self, kv: NDArray[Any], sequence: Sequence, namespace: Namespace, request: RequestId) -> None:
        """Store the full blocks of what a sequence has computed."""

        async def write() -> int:
            attachment = await self.use()
            with self._hold(attachment, sequence.token_ids[: sequence.num_computed], namespace, request) as hold:
                first = await hold.reserve() if hold.keys else 0
                if slots := hold.blocks[first:]:
                    await run_blocking(partial(_copy, attachment, slots, kv, sequence, first, to_store=True))
                    await hold.commit(first)
            return len(slots)

        await self._try(f"storing the KV of {request}", write, _SAVE_SECONDS)

    async def shut_down(self) -> None:
        await Job(self.context.jobs, "closing the store", self.close, None)

    async def open_pool(self, socket_dir: Path) -> Path:
        pool = await request_pool(socket_dir, api.OPEN_POOL, OpenPool(PoolPurpose.STORE, 0, 0, is_required=True))
        return socket_dir / pool.name

    def _hold(self, attachment: Attachment, token_ids: list[int], namespace: Namespace, request: RequestId) -> Hold:
        keys = block_keys(namespace, self.worker.fingerprint, self._block_tokens, token_ids)
        return Hold(self.context.jobs, attachment, tuple(keys), namespace, request)

    async def _try(self, what: str, work: Callable[[], Awaitable[int]], seconds: float) -> int:
        try:
            return await Job(self.context.jobs, what, work, seconds)
        except KvferryError as error:
            log.warning("%s failed: %s", what, error)
            return 0


def _copy(
    attachment: Attachment, slots: tuple[BlockId, ...], kv: NDArray[Any], sequence: Sequence, first: int, *, to_store: bool
) -> None:
    """Copy between the store's ``slots`` and as many of a sequence's blocks, from the store's block number ``first`` on."""
    layout = attachment.attached.layout
    store = attachment.arena.array[: layout.pool_bytes].view(kv.dtype).reshape(layout.pool_shape)
    positions = np.arange(first * layout.block_tokens, (first + len(slots)) * layout.block_tokens).reshape(len(slots), -1)
    pages = np.array(sequence.blocks)[positions // PAGE_TOKENS]
    offsets = positions % PAGE_TOKENS
    for stored, cached in zip(store, kv, strict=True):  # One layer at a time bounds the temporary array.
        if to_store:
            stored[:, slots] = cached[:, pages, offsets]
        else:
            cached[:, pages, offsets] = stored[:, slots]
