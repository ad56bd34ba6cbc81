"""Applies bulk deletions, such as that of a tenant's data, to the object store.

Sidecars share the list of these deletions through one object in the bucket, the *ledger*.

Finding the objects to delete takes a request per object, so only one sidecar does it. It claims the job by writing its name into
the ledger, and is replaced if it stops renewing that claim. The claim only saves requests: it is safe for two sidecars to delete
at once.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import deque
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace

from kvferry.common.waiting import wait_for_event
from kvferry.errors import KvferryError, PeerUnavailableError
from kvferry.kvstore.daemon.erasing.eraser import Eraser
from kvferry.kvstore.daemon.order.state import Order
from kvferry.kvstore.disk.dead_records import Cutoffs
from kvferry.kvstore.objects.bucket import Bucket, BucketOperation
from kvferry.kvstore.objects.ledger import LEDGER_NAME, Ledger
from kvferry.kvstore.objects.runs import REFRESH_SECONDS, Origin
from kvferry.kvstore.objects.sweep import BucketSweep
from kvferry.kvstore.order.floors import Floor, Scope
from kvferry.kvstore.order.stamps import SECOND

# How often the list of erases is read from the bucket. These reads also keep the object store's access token fresh, so that a
# cache lookup seldom waits for the identity provider.
_SYNC_SECONDS = 5.0
_RETRY_SECONDS = 1.0
_START_SECONDS = 2.0
_CURRENT_SECONDS = 60.0
# A sidecar that has claimed the job of deleting the bucket's erased objects waits this long and checks again. If several claim it
# at once, only the last writer goes on.
_SETTLE_SECONDS = 0.3
_CLAIM_SECONDS = 15.0
# How long a sidecar remembers its uploads, so that it can delete those covered by an erase that it learns of late. This is twice
# as long as it may keep uploading without rereading the bucket's list of erases.
_RECENT_SECONDS = 2 * _CURRENT_SECONDS
_MAX_RECENT = 1 << 16
_SLICE = 1024


@dataclass(slots=True)
class _Upload:
    name: str
    origin: Origin
    started_at: float
    is_finished: bool = False


class BucketFloors:
    """Deletes the data of erased tenants and models from an object storage ``bucket``, for all pools of a sidecar.

    A sidecar claims that job by writing its ``name`` to the bucket, so the name must be unique among sidecars. Use this class
    only on the event loop.
    """

    def __init__(self, order: Order, bucket: Bucket, name: str) -> None:
        self.order = order
        self.bucket = bucket
        self._name = name
        self._now = asyncio.get_running_loop().time
        self._eraser = Eraser("object store", order, self._sweep)
        self._ledger = Ledger()
        self._started_at = self._now()
        self._changed_at = self._now()
        self._read_at = -math.inf
        self._swept: dict[Scope, int] = {}
        self._syncing = asyncio.Lock()
        self._has_tried = asyncio.Event()
        self._is_sweeping = False
        self._uploads: deque[_Upload] = deque(maxlen=_MAX_RECENT)
        self._folders_without_values: set[str] = set()

    @property
    def is_current(self) -> bool:
        """Whether the bucket's list of bulk deletions (erases) was read recently enough to allow uploads and downloads.

        With an outdated list, the sidecar could upload or serve data that has been erased.
        """
        return self._now() - self._read_at < _CURRENT_SECONDS

    async def run(self) -> None:
        """Keep the object store free of data that was asked to be erased, until cancelled.

        This periodically merges the sidecar's list of erase requests with the shared list in the bucket, and deletes the objects
        that those requests cover.
        """
        if self.order.storage is not None:
            await self.order.storage.wait_until_loaded()
        async with asyncio.TaskGroup() as group:
            group.create_task(self._eraser.run())
            while True:
                with contextlib.suppress(KvferryError):  # The bucket client has logged the error, and the next round retries.
                    await self._sync()
                self._has_tried.set()
                await asyncio.sleep(_SYNC_SECONDS if self.is_current else _RETRY_SECONDS)

    async def wait_for_start(self) -> None:
        """Wait briefly for the first attempt to read the bucket's list of erases. Call this before caching any blocks.

        When a sidecar learns of an erase, it drops all blocks of that tenant or model that it has cached so far, because even a
        new block may be a copy of erased data. If it read an old erase from the bucket only after it had begun caching, it would
        drop valid blocks.
        """
        await wait_for_event(self._has_tried, max(0.0, self._started_at + _START_SECONDS - self._now()))

    async def catch_up(self, seconds: float) -> bool:
        """Read the bucket's list of erases unless that was done recently, and return whether the local copy is now current."""
        if not self.is_current:
            with contextlib.suppress(KvferryError, TimeoutError):
                async with asyncio.timeout(seconds), self._syncing:
                    if not self.is_current:
                        await self._read()
        return self.is_current

    @contextlib.contextmanager
    def uploading(self, name: str, origin: Origin) -> Iterator[None]:
        """Remember an upload, so that this sidecar can delete the object if it later learns of an erase that covers it.

        Normally one sidecar scans the bucket and deletes erased objects for the whole fleet. That scan can miss an object whose
        upload is still in flight.
        """
        upload = _Upload(name, origin, self._now())
        while self._uploads and self._uploads[0].started_at < upload.started_at - _RECENT_SECONDS:
            self._uploads.popleft()
        self._uploads.append(upload)
        try:
            yield
        finally:
            upload.is_finished = True

    async def _read(self) -> Ledger:
        ledger = Ledger.decode(await self.bucket.read_small(LEDGER_NAME))
        self._read_at = self._now()
        if ledger != self._ledger:
            self._ledger = ledger
            self._changed_at = self._now()
            self._note_swept(ledger.swept)
            for scope, stamp in ledger.floors.items():
                self.order.learn(Floor(scope, stamp))
        return ledger

    async def _sync(self) -> bool:
        """Add this sidecar's erase requests to the bucket's shared list, and return whether it should carry them out.

        Only one sidecar at a time deletes erased objects. It claims that job by writing its name into the list. This call claims
        the job if there is something to delete, and otherwise gives it up. It never overrides another sidecar's unexpired claim.
        """
        async with self._syncing:
            found = await self._read()
            sweeper = found.sweeper
            if sweeper in ("", self._name) or self._now() - self._changed_at > _CLAIM_SECONDS:
                sweeper = self._name if self._is_sweeping else ""
            floors = {floor.scope: floor.stamp for floor in self.order.floors if not floor.scope.marker}
            merged = Ledger(floors, dict(self._swept), sweeper, found.stamp)
            stamp = self.order.clock.stamp()
            may_expire = bool(floors) and stamp - found.stamp > REFRESH_SECONDS * SECOND
            if merged != found or sweeper == self._name or may_expire:
                await self.bucket.write(LEDGER_NAME, [replace(merged, stamp=stamp).encode()])
            return sweeper == self._name

    async def _sweep(self, cutoffs: Cutoffs) -> None:
        erases = {floor: cutoff for floor, cutoff in cutoffs.items() if not floor.scope.marker}
        own = BucketSweep(self.bucket, {floor.scope: cutoff for floor, cutoff in erases.items()}, self._eraser.count)
        try:
            if erases:
                await self._sweep_in_turn({floor.scope: floor.stamp for floor in erases})
                await self._sweep_uploads(own)
            if len(erases) < len(cutoffs):
                await own.remove_values(self._folders_without_values)
        except PeerUnavailableError as error:
            if self.bucket.works(BucketOperation.LIST):
                raise
            raise PeerUnavailableError(error.what, why=f"it cannot be listed (s3:ListBucket): {error.why}") from None

    async def _sweep_in_turn(self, floors: Mapping[Scope, int]) -> None:
        """Delete erased data from the bucket, or wait until another sidecar has done so.

        ``floors`` maps each erased scope, such as a tenant or model, to the timestamp before which its data must be deleted.
        """

        def find_pending() -> dict[Scope, int]:
            return {scope: stamp for scope, stamp in floors.items() if self._swept.get(scope, 0) < stamp}

        self._eraser.left.clear()
        self._is_sweeping = bool(find_pending())
        try:
            while find_pending():
                has_claim = await self._sync()
                await asyncio.sleep(_SETTLE_SECONDS if has_claim else _RETRY_SECONDS)
                if has_claim and await self._sync() and (pending := find_pending()):
                    sweep = BucketSweep(self.bucket, pending, self._eraser.count)
                    await sweep.sweep_all(await self._measure_clock_lead())
                    self._eraser.left = sweep.left
                    self._note_swept(pending)
        except KvferryError:
            self._is_sweeping = False
            # One sidecar at a time claims the job of deleting erased objects from the bucket. This one has failed, so release the
            # claim. Another sidecar may have the permissions or connectivity that this one lacks.
            await self._sync()
            raise
        self._is_sweeping = False
        await self._sync()

    async def _sweep_uploads(self, sweep: BucketSweep) -> None:
        dead = []
        for number, upload in enumerate(list(self._uploads)):
            if upload.origin.stamp < sweep.find_stamp(upload.name, upload.origin.tenant):
                dead.append(upload)
            if not number % _SLICE:
                await asyncio.sleep(0)
        while not all(upload.is_finished for upload in dead):  # noqa: ASYNC110 - each has a timeout
            await asyncio.sleep(_SETTLE_SECONDS)
        await sweep.sweep_names(list({upload.name: None for upload in dead}))

    async def _measure_clock_lead(self) -> int | None:
        # Read the object store's clock from the modification time of the object that lists erase requests. This sidecar has just
        # written that object, so the time is current.
        found = await self.bucket.inspect(LEDGER_NAME)
        return None if found is None else self.order.clock.stamp() - int(found.modified_at * SECOND)

    def _note_swept(self, swept: Mapping[Scope, int]) -> None:
        for scope, stamp in swept.items():
            self._swept[scope] = max(stamp, self._swept.get(scope, 0))
