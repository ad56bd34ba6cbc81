"""Saves a sidecar's log of puts, deletes and erases (bulk deletions), so that it serves no stale data after a restart.

Every directory of the disk tier gets a full copy. Each copy has its own writer thread, so that one failed or hung drive does not
block the others.

The directory of the sidecar's Unix sockets gets a partial copy: the erases, and this sidecar's latest puts and deletes. That copy
reaches the page cache before the client gets its response, so it survives a crash of the process.
"""

from __future__ import annotations

import asyncio
import contextlib
import glob
import logging
import os
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from kvferry.common import logs
from kvferry.common.pacing import pace
from kvferry.common.supervisor import essential
from kvferry.common.waiting import move_on_after, wait_for_event, wait_until
from kvferry.kvstore.daemon.order.state import Order
from kvferry.kvstore.daemon.threads import in_own_thread
from kvferry.kvstore.disk.closed_formats import redate_records
from kvferry.kvstore.disk.files import lock_for_sweep
from kvferry.kvstore.disk.formats import list_formats, read_header
from kvferry.kvstore.order import files
from kvferry.kvstore.order.changes import FROM_EARLIER_RUN, FROM_PEER, STAMP, Rows
from kvferry.kvstore.order.files import IS_DELETE, IS_OWN, LEASE_KEY, LOG_FILE, RECORD_BYTES, STATE_FILE, SavedState
from kvferry.kvstore.order.floors import Floor
from kvferry.kvstore.order.gaps import DiskGaps
from kvferry.kvstore.order.spare import SpareSpace
from kvferry.kvstore.order.stamps import MAX_STAMP, SECOND

log = logging.getLogger(__name__)

_BATCH_SECONDS = 0.5
_RETRY_SECONDS = 1.0
RESPONSE_SECONDS = 0.005  # Work that a call does not need starts this much later, so that it does not delay the response.
_WAIT_SECONDS = 2.0
_FULL_LOG_SECONDS = 10.0
# The state file is rewritten at this interval with the current timestamp, so that a restarted sidecar's clock can resume from it.
_CLOCK_SECONDS = 60
# The sidecar's saved log of clients' puts and deletes is loaded this many records at a time. Each batch blocks the event loop for
# about 2 ms.
_MERGE_ROWS = 2048
_MERGE_ENTRIES = 64  # The same for the floors and the peers' logs in the state file.


@dataclass(eq=False)
class _Copy:
    """Tracks one directory's copy of the records that keep deleted or overwritten data invalid after a restart.

    A log file lists the puts and deletes of single keys. A state file lists bulk erases, such as of a tenant's data.

    Attributes:
        is_ours: Whether the sidecar may write to the directory.
        is_adopted: Whether one of the sidecar's pools uses it. Otherwise it is ours while it has data that no sidecar uses.
        ends: How far the in-memory put log and delete log have each been synced to the log file.
        log_bytes: The size of the log file, or 0 if it must be rewritten from the start.
        lease_end: The time until which the sidecar may acknowledge puts without syncing their records. It is saved, so that after
            a crash the next process knows which records may be lost.
        summary: A snapshot of the state at the last write of the state file, to detect when that file is out of date.
    """

    directory: Path
    changed: asyncio.Event
    is_ours: bool = False
    is_adopted: bool = False
    is_read: bool = False
    error: str = ""
    ends: tuple[int, ...] = (1, 1)
    log_bytes: int = 0
    lease_end: int = 0
    floors_version: int = 0
    summary: object = None
    urgent: asyncio.Event = field(default_factory=asyncio.Event)

    def __post_init__(self) -> None:
        self.spare = SpareSpace(self.directory)


class Storage:
    """Saves and loads a sidecar's history of puts, deletes and erases, so that stale data stays invalid after a restart.

    ``order`` holds that history in memory, and ``disk_dir`` is the disk tier's directory. Use this class only on the event loop.

    Attributes:
        peers: The name of each known sidecar, by its RPC address.
        recent: Logs a client's puts and deletes to a file at once, so that the old values stay invalid if the sidecar crashes.
        started_at: The monotonic time at which this sidecar started.
    """

    def __init__(self, order: Order, socket_dir: Path, disk_dir: Path | None) -> None:
        self.recent = files.RecentChanges(socket_dir / LOG_FILE)
        self.peers: dict[str, str] = {}
        self.started_at = time.monotonic()
        self._order = order
        self._disk_dir = disk_dir
        self._boot_id = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        self._local = _Copy(socket_dir, order.watch(), is_ours=True, is_adopted=True)
        self._copies: dict[Path, _Copy] = {}
        self._unstarted: asyncio.Queue[_Copy] = asyncio.Queue()
        self._progress = asyncio.Event()
        self._has_searched = disk_dir is None
        self._num_merging = 0
        self._merging = asyncio.Lock()
        self._num_pieces = 0  # The pieces of long files that have been read, merged or written.
        self._is_loaded = False
        self._earlier_lease_end = 0
        # From this timestamp on, all puts and deletes of the previous sidecar process are known, even if it crashed. They are in
        # the log file that it left beside its Unix sockets. The value is MAX_STAMP (never) if there is no such file, or if the
        # host has rebooted.
        self._recent_since = MAX_STAMP
        self._swept_version = -1

    @property
    def is_complete(self) -> bool:
        """Whether all records of puts, deletes and erases that earlier sidecar processes saved have been read."""
        return self._has_searched and self._local.is_read and all(copy.is_read for copy in self._copies.values())

    @property
    def may_have_to_save(self) -> bool:
        """Whether :meth:`save` may wait after a new put or delete. It does not if the sidecar has no disk and no new erase."""
        return self._disk_dir is not None or bool(self._copies) or self._local.floors_version < self._order.floors.version

    @essential("the log of deletes and erases")
    async def run(self) -> None:
        """Load the saved records of which data was deleted or erased, and keep saving new ones until cancelled.

        The records keep that data invalid after a restart. Every disk cache directory gets its own copy of them.
        """
        with contextlib.closing(self.recent):
            async with asyncio.TaskGroup() as group:
                group.create_task(self._keep(self._local))
                group.create_task(self._search())
                while True:
                    group.create_task(self._keep(await self._unstarted.get()))

    async def wait_until_loaded(self) -> None:
        """Wait until the saved puts, deletes and erases are loaded, except those on drives that fail or hang."""
        if not self._is_loaded:
            await self._wait_until(lambda: self._has_tried((self._local, *self._copies.values())), _WAIT_SECONDS)
            await self._wait_until(lambda: not self._num_merging, None)
            self._is_loaded = True
            self._take_over_lease()

    def adopt(self, directories: Iterable[Path]) -> None:
        """Start saving this sidecar's history of puts, deletes and erases in each of a pool's disk ``directories``.

        That history keeps stale data on disk from being served after a restart.
        """
        for copy in map(self._ensure_copy, directories):
            copy.is_ours = True
            copy.is_adopted = True
            copy.changed.set()

    async def reopen(self, directories: Sequence[Path], tier_bytes: int) -> None:
        """Load the deletion records from disk cache directories before they are used, so that deleted data is not served.

        This sidecar's own deletion state is also saved to them again, in case a drive was replaced. The tier has
        taken its ``tier_bytes`` in each, so space is now set aside for that state.
        """
        copies = [self._ensure_copy(directory) for directory in directories]
        for copy in copies:
            copy.spare.tier_bytes = tier_bytes
            copy.error = ""
            copy.summary = None
            copy.urgent.set()
            copy.changed.set()
        await self._wait_until(lambda: all(copy.is_read or copy.error for copy in copies), _WAIT_SECONDS)

    def describe_failure(self, directories: Iterable[Path]) -> str:
        """Return why puts, deletes and erases cannot be recorded in one of a disk tier's ``directories``, or ""."""
        for directory in directories:
            if (copy := self._copies.get(directory)) is not None and copy.error:
                return f"deletes and erases cannot be recorded in {directory} ({copy.error})"
        return ""

    def hurry(self) -> None:
        """Start writing the latest records of puts, deletes and erases to disk now, instead of waiting to batch them."""
        for copy in (self._local, *self._copies.values()):
            copy.urgent.set()

    async def save(self) -> str:
        """Wait until the log of all puts, deletes and erases so far is durable on at least one disk.

        Without a disk, the socket directory must have them. Return an error message if that fails or times out, or else "".
        """
        return await self._save([each.end for each in self._order.logs])

    async def save_deletes(self) -> str:
        """Do :meth:`save` without waiting for the puts."""
        return await self._save([0, self._order.deletes.end])

    def describe_unsaved_floors(self) -> str:
        """Return why a restart would forget the latest erase, or "" if it is saved or still being saved."""
        copies = [copy for copy in self._copies.values() if copy.is_ours] or [self._local]
        if all(copy.error and copy.floors_version < self._order.floors.version for copy in copies):
            return f"{copies[0].directory}: {copies[0].error}"
        return ""

    async def _save(self, ends: Sequence[int]) -> str:
        version = self._order.floors.version
        disks = [copy for copy in self._copies.values() if copy.is_ours]

        def has_all(copy: _Copy) -> bool:
            return copy.floors_version >= version and all(saved >= end for saved, end in zip(copy.ends, ends, strict=True))

        def is_settled() -> bool:
            if self._local.floors_version < version and not self._local.error:
                return False
            return any(map(has_all, disks)) or all(copy.error for copy in disks)

        if not disks and is_settled():
            return self.recent.retry()
        if self._local.floors_version >= version and any(map(has_all, disks)):
            return ""
        for copy in disks:
            copy.error = ""
        self.hurry()
        await self._wait_until(is_settled, _WAIT_SECONDS)
        if not disks:
            return self.recent.retry()
        if any(map(has_all, disks)):
            return ""
        return f"{disks[0].directory}: {disks[0].error or 'the disk is not responding'}"

    async def save_removal(self, floor: Floor) -> str:
        """Do :meth:`save` for the floor of a remove_all. Without a disk, it only has to outlast this process."""
        if floor.kept or self._disk_dir is not None or self._copies:
            return await self.save() or self.describe_unsaved_floors()
        self.recent.add([files.encode_removal(floor)], is_delete=True)
        asyncio.get_running_loop().call_later(RESPONSE_SECONDS, self.hurry)
        return self.recent.error

    async def save_last(self, swept_version: int) -> None:
        """Save the sidecar's history of puts, deletes and erases to disk one last time, at a clean shutdown.

        The list of erases is versioned. ``swept_version`` is the version whose erased data has been removed from all disks, or -1
        if there is none. If it is still the current version, the saved state notes that no erased data is left on disk.
        """
        order = self._order
        order.lease.last_put = 0
        if await self.save() or order.is_empty:
            return
        self._swept_version = swept_version
        disks = [copy for copy in self._copies.values() if copy.is_ours]
        for copy in disks:
            self._update_lease(copy)
            copy.summary = None
            copy.changed.set()
        self.hurry()
        await self._wait_until(lambda: all(copy.error or copy.summary == self._summarize() for copy in disks), _RETRY_SECONDS)

    def _has_tried(self, copies: Iterable[_Copy]) -> bool:
        return self._has_searched and all(copy.is_read or copy.error for copy in copies)

    def _update_lease(self, copy: _Copy) -> None:
        order = self._order
        order.lease.update(order.clock.stamp(), are_puts_saved=copy.ends[0] >= order.puts.own_end)

    def _take_over_lease(self) -> None:
        """Determine up to what time the log of client writes may be incomplete, if the previous sidecar process crashed.

        To avoid a disk sync per write, a sidecar saves a *lease*: a time until which it may acknowledge writes without syncing
        the log. A clean shutdown closes the lease. If it was left open, the log entries from that period count as lost, unless
        they survive in the second log that the sidecar keeps beside its Unix sockets.
        """
        order = self._order
        end = self._earlier_lease_end
        order.lease.end = max(order.lease.end, end)
        if order.lease.closed < end < self._recent_since:
            order.lost_until = max(order.lost_until, min(end, order.clock.stamp()))
            order.lease.closed = end

    async def _wait_until(self, condition: Callable[[], bool], seconds: float | None) -> None:
        """Wait until ``condition`` holds, or until ``seconds`` pass in which the work on long files does not advance."""
        while not condition():
            num_pieces = self._num_pieces
            async with move_on_after(seconds):
                await wait_until(condition, self._progress)
            if self._num_pieces == num_pieces and not self._merging.locked():
                return

    def _count_piece(self) -> None:
        self._num_pieces += 1

    def _ensure_copy(self, directory: Path) -> _Copy:
        if directory not in self._copies:
            self._copies[directory] = _Copy(directory, self._order.watch())
            self._unstarted.put_nowait(self._copies[directory])
        return self._copies[directory]

    async def _search(self) -> None:
        """Find the disk directories that earlier sidecar processes left, to load their logs of deleted and erased data.

        This cannot wait until a block pool opens its directory, because that may happen much later, or never.
        """
        if self._disk_dir is not None:
            for directory in await in_own_thread(partial(find_directories, self._disk_dir)):
                self._ensure_copy(directory)
        self._has_searched = True
        self._progress.set()

    @essential("the saving of deletes and erases")
    async def _keep(self, copy: _Copy) -> None:
        has_failed = False
        while True:
            copy.changed.clear()
            copy.urgent.clear()
            try:
                if not copy.is_read:
                    await self._read(copy)
                if not copy.is_adopted:
                    has_unused_data = await in_own_thread(partial(_has_unused_data, copy.directory))
                    copy.is_ours = has_unused_data or copy.is_adopted
                if copy.is_ours:
                    self._update_lease(copy)
                    await self._write_state(copy)
                if copy.is_ours and copy is not self._local:
                    await self._write_log(copy)
                copy.error = ""
            except OSError as error:
                copy.error = error.strerror or str(error)
                copy.log_bytes = 0
                if not has_failed and not self._order.is_empty:
                    log.warning("cannot record deletes and erases: %s", logs.shown(folder=copy.directory, why=copy.error))
            has_failed = bool(copy.error)
            self._progress.set()
            if not has_failed:
                renews_lease = self._order.lease.is_open and copy.is_ours and copy is not self._local
                await wait_for_event(copy.changed, _BATCH_SECONDS if renews_lease else _CLOCK_SECONDS)
            if has_failed or copy is self._local or copy.floors_version == self._order.floors.version:
                await wait_for_event(copy.urgent, _RETRY_SECONDS if has_failed else _BATCH_SECONDS)

    async def _read(self, copy: _Copy) -> None:
        state, data = await in_own_thread(partial(_read_directory, copy.directory, self._count_piece))
        self._num_merging += 1
        async with self._merging:
            if state is not None:
                await self._merge_state(state)
            decode = partial(files.decode_records, data)
            rows, flags, slots = await in_own_thread(decode) if len(data) > files.PIECE_BYTES else decode()
        if copy is self._local and len(rows):
            self.recent.resume(slots)
            for floor in files.list_removals(rows):
                self._order.add_floor(floor, floor.stamp)
            if state is None or state.boot_id == self._boot_id:
                self._recent_since = int(rows[0, STAMP])
            # The in-memory logs of puts and deletes have a fixed size. If they are full, entries that are loaded later overwrite
            # earlier ones. This file has the newest entries, so wait for the disk tier's log files to be loaded first.
            if any(each.horizon for each in self._order.logs):
                await self._wait_until(lambda: self._has_tried(self._copies.values()), _FULL_LOG_SECONDS)
        async with self._merging:
            for first in range(0, len(rows), _MERGE_ROWS):
                self._merge_records(rows[first : first + _MERGE_ROWS], flags[first : first + _MERGE_ROWS])
                await asyncio.sleep(0)
        self._num_merging -= 1
        copy.is_read = True
        if self._is_loaded:
            self._take_over_lease()
        self._progress.set()

    async def _merge_state(self, state: SavedState) -> None:
        order = self._order
        order.clock.observe(state.stamp + self._measure_age(state))
        order.lost_until = max(order.lost_until, state.lost_until)
        order.lease.closed = max(order.lease.closed, state.closed_lease)
        order.log_id = min(filter(None, (order.log_id, state.log_id)), default=0)
        if not state.has_watermarks:
            order.upgraded_at = max(order.upgraded_at, state.stamp)
        self.peers.update(state.peers)
        for changes, marks in zip(order.logs, state.marks, strict=False):
            changes.merge_marks(marks)
        for name, gaps in state.disk_gaps.items():
            order.disk_gaps.setdefault(name, gaps).merge(gaps)
        async for log_id, stamps in pace(state.followed.items(), _MERGE_ENTRIES):
            order.followed.advance(log_id, stamps)
        async for floor, cutoff in pace(state.floors, _MERGE_ENTRIES):
            order.add_floor(floor, cutoff)

    def _merge_records(self, rows: Rows, flags: Rows) -> None:
        order = self._order
        is_change = rows[:, :STAMP].any(axis=1)
        self._earlier_lease_end = int(rows[~is_change, STAMP].max(initial=self._earlier_lease_end))
        for kind in (IS_OWN, IS_OWN | IS_DELETE, 0, IS_DELETE):
            changes = order.deletes if kind & IS_DELETE else order.puts
            horizon = changes.own_horizon if kind & IS_OWN else changes.horizon
            is_wanted = is_change & (flags == kind) & (rows[:, STAMP] > horizon)
            order.merge(changes, rows[is_wanted], FROM_EARLIER_RUN if kind & IS_OWN else FROM_PEER)
            if not self._is_loaded:
                changes.loaded_end = changes.end

    def _measure_age(self, state: SavedState) -> int:
        """Return the nanoseconds since ``state`` was saved to disk.

        After a restart, the sidecar advances the clock that timestamps puts and deletes by this amount. It is measured with the
        monotonic clock, because the wall clock may have been set back. After a reboot only the wall clock is usable, so a minimum
        age is enforced to keep timestamps from going backwards.
        """
        if state.boot_id == self._boot_id and state.uptime <= time.monotonic():
            return int((time.monotonic() - state.uptime) * SECOND)
        elapsed = time.time_ns() - state.wall_time
        # The host has rebooted. The sidecar saves its clock only periodically, so return an age large enough to move the restored
        # clock past any timestamp that was issued after the last save.
        return max(elapsed, 2 * _CLOCK_SECONDS * SECOND)

    def _summarize(self) -> object:
        """Return a summary of the state that tracks deleted data. When the summary changes, that state must be saved again."""
        order = self._order
        stamp = order.clock.stamp()
        clock = (round((stamp - time.time_ns()) / SECOND), stamp // (_CLOCK_SECONDS * SECOND))
        # Puts and deletes are recorded in circular logs, and the state file saves each disk's position in them. If a log
        # overwrote the saved position, a restarted sidecar would assume that the disk had missed changes, and distrust the client
        # data on it. So rewrite the file whenever a log advances by a quarter of its capacity.
        turnover = [(4 * (each.end - 1) // each.capacity, each.missed) for each in order.logs]
        gaps = ([each.misses_all for each in order.disk_gaps.values()], order.lost_until, order.lease.closed, order.log_id)
        return order.floors.version, self._swept_version, dict(self.peers), clock, turnover, gaps

    async def _write_state(self, copy: _Copy) -> None:
        order = self._order
        version = order.floors.version
        summary = self._summarize()
        if summary == copy.summary or (order.is_empty and copy is self._local):
            return
        state = SavedState(
            stamp=order.clock.stamp(),
            wall_time=time.time_ns(),
            marks=[each.marks for each in order.logs],
            floors=order.floors.list_with_cutoffs(),
            peers=dict(self.peers),
            boot_id=self._boot_id,
            uptime=time.monotonic(),
            disk_gaps={name: DiskGaps(gaps.applied, list(gaps.own), list(gaps.fleet)) for name, gaps in order.disk_gaps.items()},
            lost_until=order.lost_until,
            closed_lease=order.lease.closed,
            is_swept=version == self._swept_version and copy is not self._local,
            log_id=order.log_id,
            followed=dict(order.followed.stamps),
        )

        def write() -> None:
            copy.spare.run(partial(files.replace_file, copy.directory / STATE_FILE, [state.encode()], self._count_piece))
            copy.spare.top_up()

        await in_own_thread(write)
        copy.summary = summary
        copy.floors_version = version

    async def _write_log(self, copy: _Copy) -> None:
        order = self._order
        ends = tuple(each.end for each in order.logs)
        self._update_lease(copy)
        lease_end = order.lease.end
        if ends == copy.ends and lease_end == copy.lease_end:
            return
        max_bytes = 2 * RECORD_BYTES * sum(each.capacity for each in order.logs)
        offset = copy.log_bytes if copy.log_bytes < max_bytes else 0
        # The log file is about to be rewritten from the in-memory ring buffers, which have already dropped their oldest puts and
        # deletes. Save the state file first: it has the timestamp of the newest dropped entry, which tells a restarted sidecar
        # how far back the log is complete.
        if not offset and any(each.horizon for each in order.logs):
            copy.summary = None
            await self._write_state(copy)

        def write() -> int:
            pieces = [files.encode_record(LEASE_KEY, lease_end, 0)] if lease_end else []
            for changes, start, end in zip(order.logs, copy.ends, ends, strict=True):
                pieces += files.encode_changes(changes, start if offset else 1, end, IS_DELETE if changes is order.deletes else 0)
            if offset:
                files.write_file(copy.directory / LOG_FILE, pieces, offset, self._count_piece)
            else:
                files.replace_file(copy.directory / LOG_FILE, pieces, self._count_piece)
            return offset + sum(map(len, pieces))

        try:
            copy.log_bytes = await in_own_thread(partial(copy.spare.run, write))
        except FileNotFoundError:  # The log file is gone because the drive was replaced, so write all of it again.
            offset = 0
            copy.log_bytes = await in_own_thread(partial(copy.spare.run, write))
        copy.ends = ends
        copy.lease_end = lease_end
        order.lease.note_saved(lease_end)


def _read_directory(directory: Path, on_progress: Callable[[], None]) -> tuple[SavedState | None, bytes]:
    """Return the state that is saved in a directory, and the content of its log file."""
    data = files.read_file(directory / STATE_FILE, on_progress)
    state = SavedState.decode(data)
    if data and state is None:
        log.warning("ignoring a corrupt record of erases: %s", logs.shown(path=directory / STATE_FILE))
    if state is not None and state.is_swept and state.floors:
        # Ignore a failed write, because the erase records of a read-only drive must still be loaded.
        with contextlib.suppress(OSError):
            redate_records(directory, dict(state.floors), state.stamp, (directory / STATE_FILE).stat().st_mtime_ns)
    return state, files.read_file(directory / LOG_FILE, on_progress)


def _has_unused_data(directory: Path) -> bool:
    """Return whether a directory has a disk tier that no pool has open. A later pool would serve what has been deleted since."""
    if not any(map(read_header, list_formats(directory))):
        return False
    if (lock := lock_for_sweep(directory)) is None:
        return False
    os.close(lock)
    return True


def find_directories(base: Path) -> list[Path]:
    pattern = glob.escape(str(base))
    patterns = [pattern.replace("{rank}", "[0-9]*")] if "{rank}" in pattern else [pattern, f"{pattern}/rank[0-9]*"]
    return [Path(found) for each in patterns for found in sorted(glob.glob(each))]  # noqa: PTH207 - the patterns are absolute
