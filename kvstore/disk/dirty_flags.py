"""Records that a format's files have unsynced writes, so that a power failure is known afterwards.

A power failure can leave a slot with the record of one block and the bytes of another. Reads detect that by the checksum, but an
erase reads only the records, and would keep such a *torn* slot even if it holds erased bytes. Reading every slot takes minutes,
so an erase does that only if the files were still open when the host last went down. A killed process tears nothing.

A flag is an empty file whose name has the kernel's boot ID. Everything here blocks on the disk, and raises OSError.
"""

from __future__ import annotations

import itertools
import os
from pathlib import Path

_PREFIX = "dirty-"
# Each opening has its own flag, because a drive that has hung may close the files after they have been opened again.
_numbers = itertools.count()


def read_boot_id() -> str:
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()


def set_flag(folder: Path) -> Path:
    """Durably flag the files in ``folder``, before their first write. The caller deletes the flag after their last sync."""
    boot_id = read_boot_id()
    flag = folder / f"{_PREFIX}{boot_id}-{next(_numbers)}"
    flag.touch(0o600)
    fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)
    for other in list_flags(folder):
        if other != flag and boot_id in other.name:
            other.unlink(missing_ok=True)
    return flag


def list_flags(folder: Path) -> list[Path]:
    return [path for path in folder.iterdir() if path.name.startswith(_PREFIX)]


def may_be_torn(folder: Path) -> bool:
    return bool(_list_earlier_flags(folder))


def mark_intact(folder: Path) -> None:
    """Record that the torn slots in ``folder`` have been zeroed."""
    for flag in _list_earlier_flags(folder):
        flag.unlink(missing_ok=True)


def _list_earlier_flags(folder: Path) -> list[Path]:
    boot_id = read_boot_id()
    return [flag for flag in list_flags(folder) if boot_id not in flag.name]
