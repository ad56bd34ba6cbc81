"""Applies bulk deletions, such as that of a tenant's data, to the object store.

Each sidecar deletes its own recent uploads, and looks for copies that listings hide. One of them scans the bucket for the rest,
and saves its position in the *ledger* (``shared_ledger.py``), from where any other can continue.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
from collections import deque
from collections.abc import Awaitable, Collection, Iterator, Mapping
from dataclasses import dataclass, replace

from kvferry.common.pacing import pace
from kvferry.common.supervisor import restarting
from kvferry.common.waiting import wait_for_event
from kvferry.errors import KvferryError, PeerUnavailableError
from kvferry.kvstore.daemon.erasing.eraser import Eraser
from kvferry.kvstore.daemon.erasing.hidden_copies import describe_kept_versions, describe_versioning, remove_interrupted_uploads
from kvferry.kvstore.daemon.erasing.shared_ledger import CURRENT_SECONDS, SharedLedger
from kvferry.kvstore.daemon.order.state import Order
from kvferry.kvstore.disk.dead_records import Cutoffs
from kvferry.kvstore.objects.bucket import Bucket
from kvferry.kvstore.objects.ledger import LEDGER_NAME, KeptVersion
from kvferry.kvstore.objects.retention import describe_soft_delete
from kvferry.kvstore.objects.runs import Origin
from kvferry.kvstore.objects.scan import Failure, Scan
from kvferry.kvstore.objects.scanner import Scanner
from kvferry.kvstore.objects.sweep import BucketSweep
from kvferry.kvstore.order.floors import Floor, Scope
from kvferry.kvstore.order.messages import TierErasure
from kvferry.kvstore.order.stamps import SECOND

# How often the list of erases is read from the bucket. These reads also keep the object store's access token fresh, so that a
# cache lookup seldom waits for the identity provider.
_SYNC_SECONDS = 5.0
_RETRY_SECONDS = 1.0
_START_SECONDS = 2.0
# A sidecar that has claimed the job of deleting the bucket's erased objects waits this long and checks again. If several claim it
# at once, only the last writer goes on.
_SETTLE_SECONDS = 0.3
# How long a sidecar remembers its uploads, so that it can delete those covered by an erase that it learns of late. This is twice
# as long as it may keep uploading without rereading the bucket's list of erases.
_RECENT_SECONDS = 2 * CURRENT_SECONDS
_MAX_RECENT = 1 << 16
_SLICE = 1024


@dataclass(slots=True)
class _Upload:
    name: str
    origin: Origin
    started_at: float
    is_finished: bool = False
    is_swept: bool = False


class _ClaimLostError(Exception):
    """Another sidecar has taken over the scan."""


class BucketFloors:
    """Deletes the data of erased tenants and models from an object storage ``bucket``, for all pools of a sidecar.

    A sidecar claims that job by writing its ``name`` to the bucket, so the name must be unique among sidecars. Use this class
    only on the event loop.
    """

    def __init__(self, order: Order, bucket: Bucket, name: str) -> None:
        self.order = order
        self.bucket = bucket
        self._now = asyncio.get_running_loop().time
        self._eraser = Eraser("object store", order, self._sweep, self._describe_obstacle, self._amend_report)
        self.ledger = SharedLedger(order, bucket, name, self._eraser.clear_problem)
        self._started_at = self._now()
        self._has_tried = asyncio.Event()
        self._awaited: Mapping[Scope, int] = {}  # The erases for which this sidecar has reached the scan.
        self._version_messages: dict[Scope, str] = {}
        self._deleted_versions: dict[Scope, KeptVersion] = {}  # Whether the bucket has kept these is yet to be checked.
        self._uploads: deque[_Upload] = deque(maxlen=_MAX_RECENT)
        self._folders_without_values: set[str] = set()

    @restarting("the polling for the bucket's erases")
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
                    await self.ledger.sync()
                self._has_tried.set()
                await asyncio.sleep(_SYNC_SECONDS if self.ledger.is_current else _RETRY_SECONDS)

    async def wait_for_start(self) -> None:
        """Wait briefly for the first attempt to read the bucket's list of erases. Call this before caching any blocks.

        When a sidecar learns of an erase, it drops all blocks of that tenant or model that it has cached so far, because even a
        new block may be a copy of erased data. If it read an old erase from the bucket only after it had begun caching, it would
        drop valid blocks.
        """
        await wait_for_event(self._has_tried, max(0.0, self._started_at + _START_SECONDS - self._now()))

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

    def _describe_obstacle(self) -> str:
        return f"{self.bucket.url} cannot be read" if self._has_tried.is_set() and not self.ledger.is_current else ""

    def _amend_report(self, floor: Floor, report: TierErasure) -> TierErasure:
        report = replace(report, note=describe_soft_delete(self.bucket))
        if report.is_done:
            problem = self._version_messages.get(floor.scope, "")
            return replace(report, is_done=not problem, problem=problem)
        scan = self.ledger.scan
        if scan and self._awaited.get(floor.scope) == floor.stamp and scan.covers({floor.scope: floor.stamp}):
            problem = scan.problem if self.ledger.select_pending({floor.scope: floor.stamp}) else ""
            return replace(report, num_scanned=scan.num_scanned, problem=report.problem or problem)
        return report

    async def _sweep(self, cutoffs: Cutoffs) -> None:
        """Take every step, even after one has failed, and then raise the first error."""
        erases = {floor: cutoff for floor, cutoff in cutoffs.items() if not floor.scope.marker}
        errors: list[KvferryError] = []
        if erases:
            await _collect_error(self._erase(erases), errors)
        if len(erases) < len(cutoffs):
            sweep = BucketSweep(self.bucket, {}, self._eraser.count)
            await _collect_error(sweep.remove_values(self._folders_without_values), errors)
            await _collect_error(remove_interrupted_uploads(self.bucket), errors)
        if errors:
            raise errors[0]

    async def _erase(self, cutoffs: Cutoffs) -> None:
        floors = {floor.scope: floor.stamp for floor in cutoffs}
        own = BucketSweep(self.bucket, {floor.scope: cutoff for floor, cutoff in cutoffs.items()}, self._eraser.count)
        # An object that fails holds up only the erases that may cover it. Any other error holds up all.
        object_errors: list[KvferryError] = []
        errors: list[KvferryError] = []
        # These come first, because a restart during the scan would forget them.
        failures = await self._sweep_uploads(own)
        self._awaited = floors
        await _collect_error(self._sweep_in_turn(floors), object_errors)
        swept = floors.keys() - self.ledger.select_pending(floors).keys()
        await _collect_error(remove_interrupted_uploads(self.bucket), errors)
        checked = await self._check_versions(swept, object_errors)
        # This also releases the claim. After a failure, another sidecar may have the permissions that this one lacks.
        await _collect_error(self.ledger.sync(), errors)
        uploads = Scan(list(floors.items()), positions={}, failures=failures)
        if failures:
            object_errors.append(PeerUnavailableError(uploads.describe_rest(), why=own.last_error))
        finished = uploads.list_finished().keys() & checked
        for floor in cutoffs:
            if floor.scope in finished and not errors:
                self._eraser.finish(floor)
        if object_errors or errors:
            raise (object_errors or errors)[0]

    async def _sweep_in_turn(self, floors: Mapping[Scope, int]) -> None:
        """Delete erased data from the bucket, or wait until another sidecar has done so.

        ``floors`` maps each erased scope, such as a tenant or model, to the timestamp before which its data must be deleted.
        """
        ledger = self.ledger
        self._eraser.left.clear()
        try:
            while ledger.select_pending(floors):
                ledger.wants_claim = True
                if await self._claim():
                    with contextlib.suppress(_ClaimLostError):
                        await self._scan()
                elif ledger.select_pending(floors):
                    await asyncio.sleep(_RETRY_SECONDS)
        finally:
            ledger.wants_claim = False

    async def _claim(self) -> bool:
        """Return whether it is this sidecar's turn to scan."""
        try:
            if not await self.ledger.sync():
                return False
            await asyncio.sleep(_SETTLE_SECONDS)
            return await self.ledger.sync()
        except KvferryError:  # A bucket that is full refuses writes, but still deletes.
            return not self.ledger.is_claimed_by_peer

    async def _scan(self) -> None:
        """Continue the fleet's scan, or start one if that does not cover all pending erases."""
        ledger = self.ledger
        if not (pending := ledger.select_pending(ledger.list_floors())):
            return
        scan = copy.deepcopy(ledger.scan) if ledger.scan and ledger.scan.covers(pending) else Scan(list(pending.items()))
        sweep = BucketSweep(self.bucket, dict(scan.floors), self._eraser.count, await self._measure_clock_lead())

        def note_progress() -> None:
            if ledger.is_claimed_by_peer:
                raise _ClaimLostError
            ledger.note_scan(scan)

        try:
            await Scanner(self.bucket, sweep, scan, note_progress).run()
        except KvferryError as error:
            scan.problem = str(error)
            ledger.note_scan(scan)
            raise
        finally:
            self._deleted_versions.update(sweep.versions)
            self._eraser.left = scan.count_left()
            ledger.note_swept(scan.list_finished())

    async def _sweep_uploads(self, sweep: BucketSweep) -> list[Failure]:
        unswept = pace([upload for upload in self._uploads if not upload.is_swept], _SLICE)
        dead = [upload async for upload in unswept if upload.origin.stamp < sweep.find_stamp(upload.name, upload.origin.tenant)]
        while not all(upload.is_finished for upload in dead):  # noqa: ASYNC110 - each has a timeout
            await asyncio.sleep(_SETTLE_SECONDS)
        tenants = {upload.name: upload.origin.tenant for upload in dead}
        failed = {failure.name for failure in await sweep.sweep_names(list(tenants))}
        self._deleted_versions.update(sweep.versions)
        for upload in dead:
            upload.is_swept = upload.name not in failed
        return [Failure(name, tenants[name]) for name in sorted(failed)]

    async def _check_versions(self, swept: Collection[Scope], errors: list[KvferryError]) -> set[Scope]:
        """Note which of the scopes remain as versions, and return those for which that could be checked."""
        for scope in list(self._deleted_versions):
            await _collect_error(self._check_deleted_version(scope), errors)
        scopes = [scope for scope in swept if not any(map(scope.overlaps, self._deleted_versions))]
        checked: set[Scope] = set()

        async def check_scope(scope: Scope, versioning: str) -> None:
            self._version_messages[scope] = versioning or await describe_kept_versions(self.bucket, scope, self.ledger.kept)
            checked.add(scope)

        async def check_all() -> None:
            versioning = await describe_versioning(self.bucket)
            for scope in scopes:
                await _collect_error(check_scope(scope, versioning), errors)

        # The check writes an object, so it is not repeated with each retry of an erase that is stuck.
        if scopes:
            await _collect_error(check_all(), errors)
        return checked

    async def _check_deleted_version(self, scope: Scope) -> None:
        deleted = self._deleted_versions[scope]
        if await self.bucket.may_have_version(deleted.name, deleted.version):
            self.ledger.kept[scope] = deleted
        del self._deleted_versions[scope]

    async def _measure_clock_lead(self) -> int | None:
        # Read the object store's clock from the modification time of the object that lists erase requests. This sidecar has just
        # written that object, so the time is current.
        found = await self.bucket.inspect(LEDGER_NAME)
        return None if found is None else self.order.clock.stamp() - int(found.modified_at * SECOND)


async def _collect_error(step: Awaitable[object], errors: list[KvferryError]) -> None:
    try:
        await step
    except KvferryError as error:
        errors.append(error)
