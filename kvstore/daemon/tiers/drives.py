"""Tracks which of a disk tier's directories work, so that a drive that fails or hangs costs only its own blocks."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from pathlib import Path

from kvferry.common import logs
from kvferry.common.backoff import Backoff
from kvferry.common.supervisor import restarting
from kvferry.errors import ConfigError
from kvferry.kvstore.daemon.threads import in_own_thread
from kvferry.kvstore.daemon.tiers.watched_drive import HANG_SECONDS, NOT_RESPONDING, TimedDrive, WatchedDrive
from kvferry.kvstore.disk.files import DiskFolder
from kvferry.kvstore.disk.stripes import DirectoryError, Drive

log = logging.getLogger(__name__)

# The errors that a dead, detached, full or corrupt file system returns. Other errors at start-up are the operator's to fix.
_DRIVE_ERRORS = (errno.EIO, errno.EROFS, errno.ENODEV, errno.ENXIO, errno.ESTALE, errno.ENOSPC, errno.EUCLEAN)
_SWEEP_POLL_SECONDS = 0.02


async def find_hung(paths: Sequence[Path]) -> list[Path]:
    """Return the directories that cannot be opened in time."""
    if not paths:
        return []
    probes = {asyncio.create_task(_wait_until_usable(path)): path for path in paths}
    _, pending = await asyncio.wait(probes, timeout=HANG_SECONDS)
    for probe in pending:
        probe.cancel()
    return [path for probe, path in probes.items() if probe in pending]


def lock_working_folders(paths: Sequence[Path], hung: Collection[Path] = ()) -> tuple[list[DiskFolder], dict[Path, str]]:
    """Lock the disk directories ``paths``.

    Return the locked ones, and the cause for each one whose drive has failed. Raises ConfigError for any other error, or if all
    directories fail.
    """
    folders = []
    failed = dict.fromkeys(hung, NOT_RESPONDING)
    with contextlib.ExitStack() as stack:
        for path in (each for each in paths if each not in hung):
            try:
                folders.append(stack.enter_context(contextlib.closing(DiskFolder(path))))
            except ConfigError as error:
                failed[path] = error.why
                code = getattr(error.__cause__, "errno", None)
                if code != errno.EBUSY and (code not in _DRIVE_ERRORS or len(failed) == len(paths)):
                    raise
        stack.pop_all()
    return folders, failed


class Drives:
    """Tracks which of a disk tier's directories are in service, and holds their file locks.

    ``folders`` are the directories that work at the start, and ``failed`` maps each of the others to its error message. The last
    working directory is never taken out of service: its failure counts as that of the whole tier.

    Attributes:
        by_directory: Maps each directory to the object that runs its I/O. With only one directory, I/O has no timeout, because no
            other could take over.
    """

    def __init__(self, folders: Sequence[DiskFolder], failed: Mapping[Path, str]) -> None:
        self.directories = (*(each.path for each in folders), *failed)
        self._watched = {path: WatchedDrive() for path in self.directories if len(self.directories) > 1}
        self._only = TimedDrive()
        self.by_directory: Mapping[Path, Drive] = self._watched or {self.directories[0]: self._only}
        self._folders = list(folders)
        self._failed: dict[Path, str] = {}
        self._has_failed = asyncio.Event()
        for path, why in failed.items():
            self.exclude(path, why)

    @property
    def usable(self) -> tuple[Path, ...]:
        return tuple(path for path in self.directories if path not in self._failed)

    @property
    def is_only_drive_hung(self) -> bool:
        return self._only.is_hung

    def describe_failure(self) -> str:
        """Name the directories that are out of service, or return ""."""
        causes = ", ".join(f"{path} ({why})" for path, why in self._failed.items())
        return causes and f"only in {causes}. Its other directories keep serving."

    def require_responsive(self, paths: Sequence[Path]) -> None:
        """Raise DirectoryError if I/O hangs in one of ``paths``, even if the operation that timed out has been cancelled."""
        for path in paths if self._watched else ():
            if self._watched[path].is_hung:
                raise DirectoryError(path, TimeoutError(errno.ETIMEDOUT, NOT_RESPONDING))

    def find_drive(self, path: Path) -> Drive:
        """Return the drive of the innermost disk directory that contains ``path``. One directory may lie inside another."""
        return self.by_directory[next(each for each in path.parents if each in self.by_directory)]

    def exclude(self, path: Path, why: str) -> bool:
        """Take a directory out of service, and return whether that was possible because another one remains."""
        if self.usable == (path,):
            return False
        log.error("disk directory disabled after an I/O error: %s", logs.shown(folder=path, why=why))
        self._failed[path] = why
        self._has_failed.set()
        return True

    @restarting("the checks of failed disks")
    async def readmit(self, check: Callable[[Path], None], min_seconds: float, max_seconds: float) -> None:
        """Until cancelled, return each failed directory to service once ``check``, which runs on a thread, raises no OSError."""
        backoff = Backoff()
        while await self._has_failed.wait():
            await asyncio.sleep(backoff.choose_pause(asyncio.get_running_loop().time(), min_seconds, max_seconds))
            for path in list(self._failed):
                with contextlib.suppress(OSError, ConfigError):
                    await in_own_thread(partial(self._check_locked, check, path))
                    del self._failed[path]
                    log.info("disk directory is back in service: %s", logs.shown(folder=path))
            if not self._failed:
                self._has_failed.clear()

    def lock(self, paths: Sequence[Path], *, afresh: bool) -> None:
        """Lock the disk directories ``paths``, and unlock all others. It blocks on the disk, and raises DirectoryError."""
        if afresh or [each.path for each in self._folders] != list(paths):
            self.unlock()
            for path in paths:
                try:
                    self._folders.append(self._open_folder(path))
                except (OSError, ConfigError) as error:
                    raise DirectoryError(path, error) from error

    def unlock(self) -> None:
        while self._folders:
            folder = self._folders.pop()
            self.by_directory[folder.path].close(folder.close)

    def shutdown(self) -> None:
        """End the drives' threads once their work is done."""
        for drive in self._watched.values():
            drive.shutdown()

    def _open_folder(self, path: Path) -> DiskFolder:
        return self.by_directory[path].run(partial(DiskFolder, path), undo=DiskFolder.close)

    def _check_locked(self, check: Callable[[Path], None], path: Path) -> None:
        folder = self._open_folder(path)
        try:
            check(path)
        finally:
            self.by_directory[path].close(folder.close)


async def _wait_until_usable(path: Path) -> None:
    while await in_own_thread(partial(_is_being_swept, path)):  # noqa: ASYNC110 - another process may be sweeping
        await asyncio.sleep(_SWEEP_POLL_SECONDS)


def _is_being_swept(path: Path) -> bool:
    try:
        DiskFolder(path).close()
    # Locking fails with EBUSY while erased data is being removed from the directory. Ignore other errors here, because they are
    # reported when the pool locks the directory for its own use.
    except (OSError, ConfigError) as error:
        return getattr(error.__cause__, "errno", None) == errno.EBUSY
    return False
