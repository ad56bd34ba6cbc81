"""Keeps the directory informed: renews a node's entry, which expires after TTL_SECONDS, and reports its cached blocks."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import cast

from kvferry.common.backoff import double_delay
from kvferry.common.waiting import wait_for_event
from kvferry.errors import KvferryError, OverloadedError
from kvferry.kvstore.daemon.pools.store import Store
from kvferry.kvstore.directory import Directory, EmbeddedDirectory
from kvferry.kvstore.directory.inventory import Inventory
from kvferry.kvstore.disk.tiers import Tiers
from kvferry.node import NodeInfo
from kvferry.types import NodeAddress

__all__ = ["ANNOUNCE_SECONDS", "CHECK_SECONDS", "TTL_SECONDS", "Announcer", "Reporter"]

log = logging.getLogger(__name__)

ANNOUNCE_SECONDS = 2.0
TTL_SECONDS = 5.0
_FIRST_RETRY_SECONDS = 0.1
_WITHDRAW_SECONDS = 0.5

CHECK_SECONDS = 10.0
"""Interval at which an unchanged inventory is compared with the directory's digest."""

_REPORT_SECONDS = 1.0
# A sidecar's own directory serves only its other pools, and takes more memory per block than the disk index does.
_MAX_SLOTS_IN_OWN_DIRECTORY = 1 << 18


class Announcer:
    """Announces the result of ``describe`` periodically, and immediately when the event ``changed`` is set.

    An unreachable directory is logged once and retried indefinitely. Serving does not depend on it.
    """

    def __init__(self, directory: Directory, describe: Callable[[], NodeInfo], changed: asyncio.Event | None = None) -> None:
        self._directory = directory
        self._describe = describe
        self._changed = changed or asyncio.Event()

    def changed(self) -> None:
        """Request an immediate announcement. Call this on the event loop."""
        self._changed.set()

    async def run(self) -> None:
        """Announce until cancelled."""
        pause = ANNOUNCE_SECONDS
        failing = False
        while True:
            self._changed.clear()
            try:
                await self._directory.announce(self._describe(), TTL_SECONDS)
            except KvferryError as error:
                if not failing:
                    log.warning("cannot announce this node, retrying: %s", error)
                pause = double_delay(pause if failing else 0, _FIRST_RETRY_SECONDS, ANNOUNCE_SECONDS)
                failing = True
            else:
                if failing:
                    log.info("announced again")
                pause, failing = ANNOUNCE_SECONDS, False
            await wait_for_event(self._changed, pause)

    async def withdraw(self) -> None:
        """Remove the node's entry. If the directory is unreachable, the entry expires instead."""
        try:
            async with asyncio.timeout(_WITHDRAW_SECONDS):
                await self._directory.withdraw(self._describe().address)
        except (KvferryError, TimeoutError) as error:
            log.info("cannot withdraw the directory entry, which will expire: %s", error)


class Reporter:
    """Reports the blocks of ``content()``, which returns None while there is no pool generation.

    An unreachable directory is logged once and retried indefinitely. A new generation or a digest mismatch causes a full resync.
    """

    def __init__(self, directory: Directory, address: NodeAddress, content: Callable[[], Store | Tiers | None]) -> None:
        self._directory = directory
        self._address = address
        self._content = content
        self._followed: Store | Tiers | None = None
        self._inventory = Inventory(address)

    async def run(self) -> None:
        """Report until cancelled."""
        failing = False
        idle_seconds = 0.0
        while True:
            self._apply_journal(is_failing=failing)
            if failing or idle_seconds >= CHECK_SECONDS or not self._inventory.is_told:
                idle_seconds = 0.0
                try:
                    await self._sync()
                except KvferryError as error:
                    if not failing:
                        log.warning("cannot report the block inventory, retrying: %s", error)
                    failing = True
                    if isinstance(error, OverloadedError):  # The directory is full, so back off.
                        await asyncio.sleep(CHECK_SECONDS)
                else:
                    if failing:
                        log.info("inventory reporting resumed")
                    failing = False
            await asyncio.sleep(_REPORT_SECONDS)
            idle_seconds += _REPORT_SECONDS

    def _apply_journal(self, *, is_failing: bool) -> None:
        content = self._content()
        if content is None:
            return
        if isinstance(content, Tiers):
            content.is_listing = not is_failing
            if isinstance(self._directory, EmbeddedDirectory) and len(content.disk.slots) > _MAX_SLOTS_IN_OWN_DIRECTORY:
                content = cast("Store", content.pool)
        if content is not self._followed:
            reported = content.disk.reported if isinstance(content, Tiers) else None
            self._followed, self._inventory = content, Inventory(self._address, reported)
        self._inventory.follow(content.changes(self._inventory.position))

    async def _sync(self) -> None:
        """Send reports until the directory is in sync, or ignores a full resync because it does not list this node yet."""
        while True:
            report = self._inventory.report()
            agrees = self._inventory.answered(report, await self._directory.report(report))
            if self._inventory.is_told or (report.anew and not agrees):
                return
