"""The interface through which the engine allocates KV blocks."""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import Future
from typing import Protocol

from kvferry.control import Acquired
from kvferry.keys import BlockKey, Namespace
from kvferry.types import BlockId, OwnerId

__all__ = ["BlockSource"]


class BlockSource(Protocol):
    """Allocates and releases blocks in a daemon's pool. Every method may raise PeerUnavailableError."""

    def acquire(
        self, owner: OwnerId, namespace: Namespace, keys: Sequence[BlockKey], blocks: int, *, skip_peer_fetch: bool = False
    ) -> Future[Acquired]:
        """Allocate ``blocks`` blocks in total, reusing the longest cached prefix of ``keys``, which belong to ``namespace``.

        The future is already complete unless cached blocks must be fetched from another tier or peer. It may fail with
        OutOfBlocksError or PeerUnavailableError. ``skip_peer_fetch`` limits reuse to this host, and is passed only if set.
        """

    def extend(self, owner: OwnerId, blocks: int) -> tuple[BlockId, ...]:
        """Allocate ``blocks`` more blocks for ``owner``. Raises OutOfBlocksError if the pool is full."""

    def seal(self, owner: OwnerId, blocks: Sequence[BlockId], keys: Sequence[BlockKey]) -> None:
        """Publish fully written blocks to the prefix cache under ``keys``. Idempotent."""

    def release(self, owner: OwnerId) -> None:
        """Release all blocks that ``owner`` holds, if any."""
