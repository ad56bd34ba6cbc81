"""Gives a stopping pool's disk and object tiers the time to store the blocks that they lack.

A write-back disk can lack most of a terabyte, so the wait is bounded by its progress and not by a deadline.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import TYPE_CHECKING

from kvferry.kvstore.daemon.tiers.disk import DiskTier
from kvferry.types import NodeAddress

if TYPE_CHECKING:
    from kvferry.kvstore.daemon.tiers.objects import ObjectTier

log = logging.getLogger(__name__)


async def flush_tiers(
    address: NodeAddress, disk: DiskTier | None, objects: ObjectTier | None, seconds: float, may_go_on: Callable[[str], bool]
) -> None:
    """Wait until the tiers have all blocks, or have failed. Their background tasks must still be running.

    After every ``seconds``, the wait goes on only if the tiers have made progress and ``may_go_on``, which gets a description of
    that progress, returns True. It also gets one when the wait begins.
    """
    flushing = asyncio.gather(*(tier.flush() for tier in (disk, objects) if tier))
    try:
        progress = _describe_progress(address, disk, objects)
        may_go_on(progress)
        while (await asyncio.wait([flushing], timeout=seconds))[1]:
            before = progress
            progress = _describe_progress(address, disk, objects)
            if progress == before or not may_go_on(progress):
                why = f"it has made no progress for {seconds:g} s" if progress == before else "the sidecar cannot wait"
                log.warning("%s stops with blocks that its disk or object store has not taken: %s", address, why)
                return
        flushing.result()
    finally:
        flushing.cancel()
        await asyncio.gather(flushing, return_exceptions=True)


def _describe_progress(address: NodeAddress, disk: DiskTier | None, objects: ObjectTier | None) -> str:
    parts = []
    if disk and (use := disk.use()):
        parts.append(f"{use.written} blocks are written to disk")
    if objects:
        parts.append(f"{objects.count_pending()} objects are left to upload")
    return f"{address} is saving its blocks: {', '.join(parts)}"
