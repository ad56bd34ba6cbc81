"""Keeps a sidecar's erases and their progress equal to the bucket's *ledger*, the object through which sidecars share them.

Finding the objects to delete takes a request per object, so only one sidecar does it. It claims the job by writing its name into
the ledger, and is replaced if it stops renewing that claim. The claim only saves requests: it is safe for two sidecars to delete
at once.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import math
from collections.abc import Callable, Mapping
from dataclasses import replace
from random import Random

from kvferry.errors import KvferryError
from kvferry.kvstore.daemon.order.state import Order
from kvferry.kvstore.objects.bucket import Bucket, is_transient
from kvferry.kvstore.objects.ledger import LEDGER_NAME, KeptVersion, Ledger
from kvferry.kvstore.objects.runs import REFRESH_SECONDS
from kvferry.kvstore.objects.scan import Scan
from kvferry.kvstore.order.floors import Floor, Scope
from kvferry.kvstore.order.stamps import SECOND

CURRENT_SECONDS = 60.0
_CLAIM_SECONDS = 15.0
_RENEW_SECONDS = 3.0
_WRITE_GAP_SECONDS = 1.0  # Google Cloud Storage allows one write to a name per second.
_MAX_WRITE_RETRIES = 4


class SharedLedger:
    """One sidecar's copy of the ledger. Its ``name`` must be unique among sidecars. Event loop only.

    Args:
        on_progress: Called when the scan has advanced, on any sidecar.

    Attributes:
        wants_claim: Whether :meth:`sync` should claim the job of deleting objects, or else release it.
        scan: The latest known state of the scan. Do not change it in place.
        kept: See :class:`Ledger`.
    """

    def __init__(self, order: Order, bucket: Bucket, name: str, on_progress: Callable[[], None]) -> None:
        self.wants_claim = False
        self.scan: Scan | None = None
        self.kept: dict[Scope, KeptVersion] = {}
        self._order = order
        self._bucket = bucket
        self._name = name
        self._on_progress = on_progress
        self._random = Random(name)
        self._now = asyncio.get_running_loop().time
        self._found = Ledger()
        self._changed_at = self._now()
        self._read_at = -math.inf
        self._written_at = -math.inf
        self._swept: dict[Scope, int] = {}
        self._lock = asyncio.Lock()

    @property
    def is_current(self) -> bool:
        """Whether the ledger was read so recently that uploads and downloads cannot be of data that has been erased."""
        return self._now() - self._read_at < CURRENT_SECONDS

    @property
    def is_claimed_by_peer(self) -> bool:
        return self._found.sweeper not in ("", self._name) and self._now() - self._changed_at <= _CLAIM_SECONDS

    def list_floors(self) -> dict[Scope, int]:
        return {floor.scope: floor.stamp for floor in self._order.floors if not floor.scope.marker}

    def select_pending(self, floors: Mapping[Scope, int]) -> dict[Scope, int]:
        """Return those of the erases whose objects have not all been deleted."""
        return {scope: stamp for scope, stamp in floors.items() if self._swept.get(scope, 0) < stamp}

    def note_swept(self, swept: Mapping[Scope, int]) -> None:
        for scope, stamp in swept.items():
            self._swept[scope] = max(stamp, self._swept.get(scope, 0))

    def note_scan(self, scan: Scan) -> None:
        """Keep a copy of this sidecar's scan, for the next :meth:`sync` to save."""
        scan.stamp = max(self._order.clock.stamp(), self.scan.stamp + 1 if self.scan else 0)
        self._adopt(copy.deepcopy(scan))

    async def catch_up(self, seconds: float) -> bool:
        """Read the ledger within ``seconds`` unless that was done recently, and return whether this copy is now current."""
        if not self.is_current:
            with contextlib.suppress(KvferryError, TimeoutError):
                async with asyncio.timeout(seconds), self._lock:
                    if not self.is_current:
                        await self._read()
        return self.is_current

    async def sync(self) -> bool:
        """Read the ledger, add what it lacks, and return whether this sidecar has the claim. Raises KvferryError."""
        num_retries = 0
        while True:
            async with self._lock:
                await self._read()
                try:
                    return await self._write_changes()
                except KvferryError as error:
                    if num_retries == _MAX_WRITE_RETRIES or not is_transient(error):
                        raise
            # Another sidecar has probably just written the same, in which case the next attempt only reads.
            num_retries += 1
            await asyncio.sleep(_WRITE_GAP_SECONDS * self._random.uniform(1, 2))

    async def _read(self) -> None:
        ledger = Ledger.decode(await self._bucket.read_small(LEDGER_NAME))
        self._read_at = self._now()
        if ledger == self._found:
            return
        self._found = ledger
        self._changed_at = self._now()
        self.note_swept(ledger.swept)
        for scope, version in ledger.kept.items():
            self.kept[scope] = max(version, self.kept.get(scope, version))
        if ledger.scan and (self.scan is None or ledger.scan.stamp >= self.scan.stamp):
            self._adopt(ledger.scan)
        for scope, stamp in ledger.floors.items():
            self._order.learn(Floor(scope, stamp), source=self._bucket.url)

    def _adopt(self, scan: Scan) -> None:
        if scan != self.scan and not scan.problem:
            self._on_progress()
        self.scan = scan

    async def _write_changes(self) -> bool:
        found = self._found
        merged = replace(found, floors=self.list_floors(), swept=dict(self._swept), kept=dict(self.kept))
        if not self.is_claimed_by_peer:
            is_unfinished = self.scan is not None and self.select_pending(dict(self.scan.floors))
            claims = self.wants_claim and self.select_pending(merged.floors)
            merged = replace(merged, sweeper=self._name if claims else "", scan=self.scan if is_unfinished else None)
        has_claim = merged.sweeper == self._name
        stamp = self._order.clock.stamp()
        must_renew = has_claim and self._now() - self._written_at > _RENEW_SECONDS
        may_expire = bool(merged.floors) and stamp - found.stamp > REFRESH_SECONDS * SECOND
        if merged != found or must_renew or may_expire:
            await self._bucket.write(LEDGER_NAME, [replace(merged, stamp=stamp).encode()])
            self._written_at = self._now()
        return has_claim
