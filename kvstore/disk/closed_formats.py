"""Removes erased blocks from disk files that no pool has open. Everything here blocks on the disk, and raises OSError."""

from __future__ import annotations

import json
import os
from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import NamedTuple, TypeVar

import numpy as np
import xxhash

from kvferry.keys import Fingerprint
from kvferry.kvstore.disk.dead_records import Cutoffs, select_erased, select_removed_values
from kvferry.kvstore.disk.dirty_flags import mark_intact, may_be_torn
from kvferry.kvstore.disk.files import lock_for_sweep, measure_slot, write_all
from kvferry.kvstore.disk.formats import list_formats, read_header, scan_index
from kvferry.kvstore.disk.records import DESCRIPTION_BYTES, NO_TENANT, RECORD_BYTES, find_newer_format, is_header
from kvferry.kvstore.disk.rows import CHECKSUM, CHUNK_SLOTS, ROW_WORDS, TENANT, TURN, Mask, Rows, Slots, compute_seals
from kvferry.kvstore.disk.stripes import DirectoryError, Drive
from kvferry.kvstore.disk.zeroing import count_zeroed_at_once, find_runs, zero_slots
from kvferry.kvstore.value_heads import VALUES_MODEL
from kvferry.layout import Layout

T = TypeVar("T")

UNKNOWN_WEIGHTS = "unknown"
"""The placeholder for a model's digest, used when a disk file's header does not reveal which model its blocks belong to.

That happens if the model's fingerprint in the header is invalid, or has long values that were shortened to hashes.
"""


@dataclass
class Tally:
    """Counts the blocks that a bulk deletion (an erase) has removed from a disk, and the blocks that remain.

    Attributes:
        erased: The removed blocks, by (digest of the model's weights, tenant ID).
        left: The remaining blocks, by (digest of the model's weights, whether the block's tenant is known).
    """

    erased: Counter[tuple[str, int]] = field(default_factory=Counter)
    left: Counter[tuple[str, bool]] = field(default_factory=Counter)

    def count_left(self, weights: str, tenants: Rows) -> None:
        num_named = int(np.count_nonzero(tenants != NO_TENANT))
        self.left[weights, True] += num_named
        self.left[weights, False] += len(tenants) - num_named


class _Files(NamedTuple):
    """The ``index`` and ``blocks`` files that one disk directory has for one model and KV layout."""

    directory: Path
    path: Path
    drive: Drive

    def run(self, work: Callable[[Path], T]) -> T:
        try:
            return self.drive.run(partial(work, self.path), is_slow=True)
        except OSError as error:
            raise DirectoryError(self.directory, error) from error


def sweep_formats(drives: Mapping[Path, Drive], active: Container[Path], cutoffs: Cutoffs, *, is_whole: bool) -> Tally:
    """Remove erased data from the disk cache files that are not in use, and zero the files' unused block slots.

    Each model and KV layout has its own set of files, called a format. Nothing else may change the files during this call.

    Args:
        active: The paths of the formats that are in use, which are skipped.
        cutoffs: Maps each erase request to a timestamp. The data that it names is removed if it was stored before then.
        is_whole: Whether ``drives`` has all of the pool's directories. If not, a prefix's earlier blocks may be on another drive.

    Raises:
        OSError: A directory or format could not be swept. All others have been.
    """
    errors: list[OSError] = []
    by_header: dict[bytes, list[_Files]] = {}
    for directory, drive in drives.items():
        with _collecting(errors):
            for path in _Files(directory, directory, drive).run(list_formats):
                files = _Files(directory, path, drive)
                with _collecting(errors):
                    if path not in active and files.run(_measure_contents):
                        header = files.run(read_header).rstrip()
                        by_header.setdefault(header, []).append(files)
    is_whole = is_whole and not errors
    tally = Tally()
    for header, parts in by_header.items():
        with _collecting(errors):
            if find_newer_format(header):
                raise OSError(f"{parts[0].path} was written by a newer kvferry release")
            if is_header(header):
                _sweep_format(header, parts, cutoffs, tally, is_whole=is_whole)
            else:
                # With a corrupt header, it is unknown whether the erase covers these blocks, so delete them all. A pool that
                # opened the directory would discard them anyway.
                for files in parts:
                    files.run(lambda path: os.truncate(path / "blocks", 0))
    if errors:
        raise errors[0]
    return tally


@contextmanager
def _collecting(errors: list[OSError]) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        errors.append(error)


def redate_records(directory: Path, cutoffs: Cutoffs, stamp: int, swept_at: int) -> None:
    """Fix the timestamps of disk blocks that an older kvferry release wrote, so that they are not deleted by mistake.

    An erase (a bulk deletion) covers the blocks whose timestamps precede it. After a downgrade, the older release writes small
    counters in place of timestamps, so even its new blocks appear to be covered.

    Args:
        directory: The disk tier's directory.
        cutoffs: The timestamps of the erases. Only blocks that they appear to cover are changed.
        stamp: The first new timestamp to assign.
        swept_at: A time by which all erased blocks had been removed. Only index files modified since then are changed.
    """
    if (lock := lock_for_sweep(directory)) is None:
        return
    try:
        for path in list_formats(directory):
            header = read_header(path)
            if is_header(header) and not find_newer_format(header) and (path / "index").stat().st_mtime_ns > swept_at:
                _redate_format(path, json.loads(header)["fingerprint"], cutoffs, stamp)
    finally:
        os.close(lock)


def _redate_format(path: Path, fields: Mapping[str, object], cutoffs: Cutoffs, stamp: int) -> None:
    slots, rows = _join_chunks(scan_index(path))
    numbers = np.arange(len(rows))
    is_below = select_erased(rows, numbers, cutoffs, _find_weights(fields))
    if str(fields.get("model")).startswith(VALUES_MODEL):
        is_below |= select_removed_values(rows, numbers, cutoffs, is_whole=True)
    if not is_below.any():
        return
    rows = rows[is_below]
    # Assign the new timestamps in the order of the old ones, because if two records have the same key, loading the index keeps
    # the one with the later timestamp.
    _, ranks = np.unique(rows[:, TURN], return_inverse=True)
    rows[:, TURN] = stamp + ranks
    _write_records(path, slots[is_below], np.column_stack((rows, compute_seals(rows))).tobytes())


def _sweep_format(header: bytes, parts: Sequence[_Files], cutoffs: Cutoffs, tally: Tally, *, is_whole: bool) -> None:
    fields = json.loads(header)["fingerprint"]
    weights = _find_weights(fields)
    has_values = str(fields.get("model")).startswith(VALUES_MODEL)
    if not has_values and all(floor.scope.marker for floor in cutoffs):
        return
    records = list(map(_read_records, parts))
    used = [slots for slots, _ in records]
    rows = np.concatenate([each for _, each in records])
    del records
    numbers = np.arange(len(rows))
    is_dead = select_erased(rows, numbers, cutoffs, weights)
    if has_values:
        is_dead |= select_removed_values(rows, numbers, cutoffs, is_whole=is_whole)
    tenants, counts = np.unique(rows[is_dead, TENANT], return_counts=True)
    for tenant, num_blocks in zip(tenants.tolist(), counts.tolist(), strict=True):
        tally.erased[weights, tenant] += num_blocks
    tally.count_left(weights, rows[~is_dead, TENANT])
    checksums = rows[:, CHECKSUM]
    for files, slots in zip(parts, used, strict=True):
        is_dead_here, is_dead = np.split(is_dead, [len(slots)])
        checksums_here, checksums = np.split(checksums, [len(slots)])
        block_bytes = files.run(partial(_find_block_bytes, header=header))
        if files.run(may_be_torn):
            is_dead_here |= _select_torn(files, slots, checksums_here, block_bytes)
        dead = slots[is_dead_here]
        for first in range(0, len(dead) or 1, CHUNK_SLOTS):
            files.run(partial(_erase_records, slots=dead[first : first + CHUNK_SLOTS]))
        _zero_others(files, slots[~is_dead_here], measure_slot(block_bytes))
        files.run(mark_intact)


def _select_torn(files: _Files, slots: Slots, checksums: Rows, block_bytes: int) -> Mask:
    found = np.zeros_like(checksums)
    step = count_zeroed_at_once(measure_slot(block_bytes))
    for first in range(0, len(slots), step):
        batch = slice(first, first + step)
        found[batch] = files.run(partial(_compute_checksums, slots=slots[batch], block_bytes=block_bytes))
    return np.not_equal(found, checksums)


def _compute_checksums(path: Path, slots: Slots, block_bytes: int) -> Rows:
    offsets = slots * measure_slot(block_bytes)
    with (path / "blocks").open("rb") as file:
        blocks = (os.pread(file.fileno(), block_bytes, offset) for offset in offsets.tolist())
        return np.fromiter(map(xxhash.xxh3_64_intdigest, blocks), np.uint64)


def _find_weights(fields: Mapping[str, object]) -> str:
    if any(str(value).startswith("blake2b:") for value in fields.values()):
        return UNKNOWN_WEIGHTS
    try:
        return Fingerprint.from_json(json.dumps(fields)).digest()
    except (ValueError, TypeError):
        return UNKNOWN_WEIGHTS


def _find_block_bytes(path: Path, header: bytes) -> int:
    try:
        return Layout.from_json(json.dumps(json.loads(header)["layout"])).block_bytes
    # The KV layout cannot be parsed if its long values were replaced by hashes to fit into the header. Divide the size of the
    # block data by the number of index records instead. That includes any padding, so after a power failure padded blocks all
    # count as torn.
    except (ValueError, TypeError):
        num_slots = ((path / "index").stat().st_size - DESCRIPTION_BYTES) // RECORD_BYTES
        return measure_slot(max(1, _measure_contents(path) // max(1, num_slots)))


def _measure_contents(path: Path) -> int:
    try:
        return (path / "blocks").stat().st_size
    except FileNotFoundError:
        return 0


def _read_records(files: _Files) -> tuple[Slots, Rows]:
    """Read an index with one call to the drive for each chunk, because each call has a time limit."""
    chunks = scan_index(files.path)
    return _join_chunks(iter(partial(files.run, lambda _: next(chunks, None)), None))


def _join_chunks(found: Iterable[tuple[Slots, Rows]]) -> tuple[Slots, Rows]:
    chunks = [(np.zeros(0, np.int64), np.zeros((0, ROW_WORDS), np.uint64)), *found]
    return np.concatenate([slots for slots, _ in chunks]), np.concatenate([rows for _, rows in chunks])


def _erase_records(path: Path, slots: Slots) -> None:
    _write_records(path, slots, bytes(len(slots) * RECORD_BYTES))


def _write_records(path: Path, slots: Slots, records: bytes) -> None:
    def write(fd: int) -> None:
        start = 0
        used_at = os.fstat(fd).st_mtime_ns
        for first, count in find_runs(slots):
            end = start + count * RECORD_BYTES
            write_all(fd, records[start:end], DESCRIPTION_BYTES + first * RECORD_BYTES)
            start = end
        # Keep the index file's modification time, which decides which unused model's files are shrunk first when space is needed.
        os.utime(fd, ns=(used_at, used_at))
        os.fdatasync(fd)

    _change(path, "index", write)


def _zero_others(files: _Files, live: Slots, slot_bytes: int) -> None:
    is_free = np.ones(-(-files.run(_measure_contents) // slot_bytes), np.bool_)
    is_free[live[live < len(is_free)]] = False
    free = np.flatnonzero(is_free)
    step = count_zeroed_at_once(slot_bytes)
    for first in range(0, len(free), step):
        zero = partial(zero_slots, slots=free[first : first + step], slot_bytes=slot_bytes)
        files.run(partial(_change, name="blocks", work=zero))
    files.run(partial(_change, name="blocks", work=os.fsync))


def _change(path: Path, name: str, work: Callable[[int], None]) -> None:
    fd = os.open(path / name, os.O_RDWR)
    try:
        work(fd)
    finally:
        os.close(fd)
