"""Presents the disk files of one model and KV layout in several directories as one array of block slots.

Slot numbers alternate between the directories in stripes, so that consecutive batches go to different drives. The numbering
exists only in memory: each directory is a complete tier, and may be opened alone or beside any others.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from types import MappingProxyType
from typing import TypeVar

import numpy as np

from kvferry.kvstore.disk import dirty_flags
from kvferry.kvstore.disk.files import Bytes, DiskFiles, measure_slot
from kvferry.kvstore.disk.formats import FormatSpace
from kvferry.kvstore.disk.records import RECORD_BYTES, Record
from kvferry.kvstore.disk.rows import CHUNK_SLOTS, Rows, Slots

T = TypeVar("T")

# The current model's files grow in steps, at the expense of earlier models' files. Each step takes this fraction of a directory's
# space, but at most _MAX_GROWTH_BYTES.
_GROWTH_FRACTION = 1 / 64
_MAX_GROWTH_BYTES = 256 << 20


class DirectoryError(OSError):
    """An I/O failure in one ``directory`` of the disk tier. It has the errno and message of its ``cause``."""

    def __init__(self, directory: Path, cause: Exception) -> None:
        super().__init__(*((cause.errno, cause.strerror) if isinstance(cause, OSError) and cause.errno else (str(cause),)))
        self.directory = directory


class Drive:
    """Runs the I/O of one disk directory. This base class runs it on the calling thread, without a timeout."""

    def run(self, work: Callable[[], T], *, is_slow: bool = False, undo: Callable[[T], object] | None = None) -> T:
        """Run the I/O function ``work`` for this drive and return its result. A subclass may give up with a TimeoutError.

        Args:
            is_slow: The work may take a healthy drive many seconds, as allocating a large file does.
            undo: Called with the result if ``work`` finishes after the timeout, for example to close a file that it opened.
        """
        return work()

    def close(self, close: Callable[[], object]) -> None:
        """Call the clean-up function ``close`` once this drive's pending I/O has finished, and ignore its OSError."""
        with contextlib.suppress(OSError):
            close()


class StripedFiles:
    """Reads and writes KV blocks that are striped over ``directories``, using up to ``nbytes`` of space in each.

    The caller must have locked the directories. Methods raise DirectoryError if a disk fails. After an I/O timeout, every call
    fails, because the abandoned I/O may still write into its buffer.

    Attributes:
        slots: The full capacity, in blocks. Files of previously served models may still take up part of that space, so use only
            the slots that :meth:`scan_allocated` yields.
        paths: Where the current model's files are, within each of ``directories``.
    """

    def __init__(
        self,
        directories: Sequence[Path],
        description: bytes,
        block_bytes: int,
        nbytes: int,
        stripe_slots: int,
        drives: Mapping[Path, Drive] = MappingProxyType({}),
    ) -> None:
        self.directories = tuple(directories)
        self.slot_bytes = measure_slot(block_bytes)
        self._slots_each = nbytes // (self.slot_bytes + RECORD_BYTES)
        self.slots = self._slots_each * len(directories)
        self._stripe_slots = stripe_slots
        self._spaces: list[FormatSpace] = []
        self._files: list[DiskFiles] = []
        self._drives = [drives.get(directory, Drive()) for directory in directories]
        self._timeout: tuple[Path, TimeoutError] | None = None
        try:
            for number, directory in enumerate(directories):
                self._spaces.append(
                    space := self._run(number, partial(FormatSpace, directory, description, nbytes), is_slow=True)
                )
                open_files = partial(_open_files, space, description, block_bytes)
                self._files.append(self._run(number, open_files, is_slow=True, undo=DiskFiles.close))
        except OSError:
            self.close()
            raise
        self.paths = tuple(space.path for space in self._spaces)
        self.direct = all(files.direct for files in self._files)
        self.checksum = self._files[0].checksum

    def close(self) -> None:
        for drive, space, files in zip(self._drives, self._spaces, self._files, strict=False):
            drive.close(space.touch)
            drive.close(files.close)

    def check(self) -> None:
        for number, files in enumerate(self._files):
            self._run(number, files.check)

    @property
    def can_grow(self) -> bool:
        """Whether the current model's disk files can still grow, by taking space from those of earlier models or KV layouts."""
        return any(files.slots < self._slots_each for files in self._files)

    def scan_allocated(self) -> Iterator[Slots]:
        """Yield, in chunks, the numbers of all block slots for which the disk files have allocated space so far."""
        for number, files in enumerate(self._files):
            for first in range(0, files.slots, CHUNK_SLOTS):
                yield self._join(number, np.arange(first, min(first + CHUNK_SLOTS, files.slots)))

    def grow(self) -> list[int]:
        """Enlarge the block files in each disk directory by one increment, and return the numbers of the new block slots.

        The space is reclaimed from files that were left by previously served models or KV layouts.
        """
        step = max(1, min(int(self._slots_each * _GROWTH_FRACTION), _MAX_GROWTH_BYTES // self.slot_bytes))
        added: list[int] = []
        for number, (space, files) in enumerate(zip(self._spaces, self._files, strict=True)):
            before = files.slots
            nbytes = min(before + step, self._slots_each) * (self.slot_bytes + RECORD_BYTES)
            self._run(number, partial(_grow, space, files, nbytes), is_slow=True)
            added += self._join(number, np.arange(before, files.slots)).tolist()
        return added

    def scan(self) -> Iterator[tuple[Slots, Rows]]:
        """Yield the valid entries of the on-disk block index in chunks.

        It alternates between the drives' directories, because a prefix's blocks are striped over all of them.
        """
        for first in range(0, self._slots_each, CHUNK_SLOTS):
            for number, files in enumerate(self._files):
                slots, rows = self._run(number, partial(files.read_rows, first, CHUNK_SLOTS))
                yield self._join(number, slots), rows

    def records(self) -> Iterator[Record]:
        for slots, rows in self.scan():
            yield from (Record.unpack(slot, row.tobytes()) for slot, row in zip(slots.tolist(), rows, strict=True))

    def forget(self, records: Sequence[Record]) -> None:
        for number, blocks in self._split(list(enumerate(records))).items():
            self._run(number, partial(self._files[number].forget, [record for _, record in blocks]))

    def forget_slots(self, slots: Slots) -> None:
        for number, own in self._split_slots(slots):
            self._run(number, partial(self._files[number].forget_slots, own))

    def sync(self) -> None:
        for number, files in enumerate(self._files):
            self._run(number, files.sync, is_slow=True)

    def zero(self, slots: Slots) -> None:
        for number, own in self._split_slots(slots):
            self._run(number, partial(self._files[number].zero, own), is_slow=True)

    def sync_contents(self) -> None:
        for number, files in enumerate(self._files):
            self._run(number, files.sync_contents, is_slow=True)

    def may_be_torn(self) -> bool:
        """Return whether a power failure may have left slots whose bytes do not belong to their records."""
        return any(self._run(number, partial(dirty_flags.may_be_torn, path)) for number, path in enumerate(self.paths))

    def mark_intact(self) -> None:
        for number, path in enumerate(self.paths):
            self._run(number, partial(dirty_flags.mark_intact, path))

    def find_directory(self, slot: int) -> Path:
        return self.directories[self._locate(slot)[0]]

    def write_contents(self, memory: Bytes, blocks: Sequence[tuple[int, Record]]) -> None:
        for number, own in self._split(blocks).items():
            self._run(number, partial(self._files[number].write_contents, memory, own))

    def write_records(self, records: Sequence[Record]) -> None:
        for number, blocks in self._split(list(enumerate(records))).items():
            self._run(number, partial(self._files[number].write_records, [record for _, record in blocks]))

    def read_contents(self, memory: Bytes, blocks: Sequence[tuple[int, Record]]) -> None:
        for number, own in self._split(blocks).items():
            self._run(number, partial(self._files[number].read_contents, memory, own))

    def read_into(self, memory: Bytes, blocks: Sequence[tuple[int, Record]]) -> list[int]:
        failed = []
        for number, own in self._split(blocks).items():
            failed += self._run(number, partial(self._files[number].read_into, memory, own))
        return failed

    def _run(self, number: int, work: Callable[[], T], *, is_slow: bool = False, undo: Callable[[T], object] | None = None) -> T:
        """Run the I/O function ``work`` on the drive of ``directories[number]``, and raise its OSError as a DirectoryError."""
        if self._timeout is not None:
            raise DirectoryError(*self._timeout)
        try:
            return self._drives[number].run(work, is_slow=is_slow, undo=undo)
        except OSError as error:
            if isinstance(error, TimeoutError):
                self._timeout = self.directories[number], error
            raise DirectoryError(self.directories[number], error) from error

    def _split(self, blocks: Sequence[tuple[int, Record]]) -> dict[int, list[tuple[int, Record]]]:
        """Group blocks by the disk directory that holds them, and convert their slots to that directory's own numbering."""
        if len(self._files) == 1 and blocks:
            return {0: list(blocks)}
        groups: dict[int, list[tuple[int, Record]]] = {}
        for place, record in blocks:
            number, slot = self._locate(record.slot)
            groups.setdefault(number, []).append((place, _move(record, slot)))
        return groups

    def _split_slots(self, slots: Slots) -> Iterator[tuple[int, Slots]]:
        """Yield the index of each directory that has any of ``slots``, and their numbers there."""
        rows, within = np.divmod(slots, self._stripe_slots * len(self._files))
        firsts = rows * self._stripe_slots
        numbers, offsets = np.divmod(within, np.minimum(self._stripe_slots, self._slots_each - firsts))
        for number in np.unique(numbers).tolist():
            yield number, (firsts + offsets)[numbers == number]

    def _locate(self, slot: int) -> tuple[int, int]:
        """Return the index of a slot's directory, and the slot's number there."""
        row, within = divmod(slot, self._stripe_slots * len(self._files))
        first = row * self._stripe_slots
        number, offset = divmod(within, self._measure_stripe(first))
        return number, first + offset

    def _join(self, number: int, slots: Slots) -> Slots:
        """Convert one directory's own slot numbers into slot numbers of the whole disk tier."""
        if len(self._files) == 1:
            return slots
        firsts = slots // self._stripe_slots * self._stripe_slots
        lengths: Slots = np.minimum(self._stripe_slots, self._slots_each - firsts)
        return slots + firsts * (len(self._files) - 1) + number * lengths

    def _measure_stripe(self, first: int) -> int:
        """Return the length of the stripe that starts at a directory's slot ``first``. The last one may be short."""
        return min(self._stripe_slots, self._slots_each - first)


def _open_files(space: FormatSpace, description: bytes, block_bytes: int) -> DiskFiles:
    return DiskFiles(space.path, description, block_bytes, space.free_bytes)


def _grow(space: FormatSpace, files: DiskFiles, nbytes: int) -> None:
    space.reclaim(nbytes)
    files.grow(space.free_bytes)


def _move(record: Record, slot: int) -> Record:
    return record if slot == record.slot else Record(slot, record.key, record.parent, record.checksum, record.turn, record.tenant)
