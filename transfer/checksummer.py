"""Compute page checksums on a background thread, so that transfer and control threads never block on them."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Protocol

from kvferry.handoff import Grant
from kvferry.layout import Layout
from kvferry.logs import shown
from kvferry.transfer import native
from kvferry.transfer.checksums import checksummed
from kvferry.transfer.plan import Blocks
from kvferry.transfer.regions import Regions

__all__ = ["Checks", "ChecksumCallback", "Checksummer"]

log = logging.getLogger(__name__)

ChecksumCallback = Callable[[Sequence[int]], None]
"""Callback that receives checksums in the order of the grant's checked blocks."""


class Checks(Protocol):
    """Interface for asynchronous checksum computation, used by both the sender and the receiver of a hand-off."""

    def start(self, blocks: Blocks, target: Layout, grant: Grant, told: ChecksumCallback, pool: Layout | None = None) -> None:
        """Start computing the checksums that ``grant`` requires.

        Args:
            blocks: Local blocks that hold the grant's tokens, in token order.
            target: Layout of the pool that issued the grant.
            grant: Selects the blocks to checksum.
            told: Receives the checksums. It is never called synchronously, or after :meth:`close`.
            pool: Overrides the layout of the local pool.
        """

    def close(self) -> None:
        """Wait for the running computation to finish. No page is read after this returns."""


class Checksummer:
    """Thread-safe implementation of :class:`Checks` for one pool.

    The pool has ``layout`` and starts at offset 0 of ``region``; the caller keeps ownership of ``regions``. One worker thread,
    started on first use, has about the same throughput as a copy thread.
    """

    def __init__(self, layout: Layout, regions: Regions, region: int) -> None:
        self._layout = layout
        self._regions = regions
        self._region = region
        self._executor = ThreadPoolExecutor(1, "kvferry-checksums")

    def start(self, blocks: Blocks, target: Layout, grant: Grant, told: ChecksumCallback, pool: Layout | None = None) -> None:
        def run() -> None:
            try:
                ranges = checksummed(pool or self._layout, blocks, target, grant)
                told(native.checksums(self._regions.memory(self._region), *ranges))
            except Exception:  # The executor would swallow the error. The hand-off fails at its deadline.
                log.exception("checksum computation failed %s", shown(request=grant.request, grant=grant.grant))

        try:
            self._executor.submit(run)
        except RuntimeError as error:  # Closed, or no thread could be started. The hand-off fails at its deadline.
            log.info("could not schedule checksum computation %s", shown(request=grant.request, grant=grant.grant, why=error))

    def close(self) -> None:
        self._executor.shutdown(cancel_futures=True)
