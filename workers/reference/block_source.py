"""What the engine asks of the pool that its cache's blocks are of."""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import Future
from typing import Protocol

from kvferry.control import Acquired
from kvferry.keys import BlockKey, Namespace
from kvferry.types import BlockId, OwnerId

__all__ = ["BlockSource"]


class BlockSource(Protocol):
    """Each method may raise PeerUnavailableError."""

    def acquire(self, owner: OwnerId, namespace: Namespace, keys: Sequence[BlockKey], blocks: int) -> Future[Acquired]:
        """Hold ``blocks`` blocks, the longest known prefix of ``keys``, made for ``namespace``, among them.

        Done on return, unless what is known has to be brought in first. It may raise OutOfBlocksError, PeerUnavailableError.
        """

    def extend(self, owner: OwnerId, blocks: int) -> tuple[BlockId, ...]:
        """Hold that many more. Raises OutOfBlocksError."""

    def seal(self, owner: OwnerId, blocks: Sequence[BlockId], keys: Sequence[BlockKey]) -> None:
        """These blocks are written and may be found by their keys. Sealing a block again changes nothing."""

    def release(self, owner: OwnerId) -> None:
        """Let go of all that ``owner`` holds, also where that is nothing."""
