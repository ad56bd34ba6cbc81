"""A value that is parsed from files and follows changes to them."""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Generic, TypeVar

from kvferry.errors import ConfigError

log = logging.getLogger(__name__)

T = TypeVar("T")

_CHECK_SECONDS = 1.0
_MAX_ATTEMPTS = 3
_FAILURE = "reload failed, so the previous files stay in use: %s"

_Versions = list[tuple[int, int, int]]  # The size, inode and change time of each file.


class TransientError(ConfigError):
    """Files are unusable now, but may become usable without a change, as a certificate that is not yet valid does."""


class Reloading(Generic[T]):
    """Holds the result of ``parse()``, and calls it again when one of ``paths`` has changed. Thread-safe.

    Symlinks are followed on every check, because Kubernetes updates a mounted Secret by replacing one. If ``parse`` raises
    ConfigError or OSError, the constructor raises ConfigError, while a reload keeps the previous value. Invalid files are not
    parsed again until they change. Only an OSError or a TransientError is retried at the next check.

    Args:
        max_inline_bytes: Larger files are reloaded in a thread, and :meth:`get` returns the previous value meanwhile.

    Attributes:
        error: Why the latest reload failed, or None.
    """

    def __init__(self, paths: Sequence[Path], parse: Callable[[], T], *, max_inline_bytes: float = math.inf) -> None:
        self.error: ConfigError | None = None
        self._paths = paths
        self._names = ", ".join(map(str, paths))
        self._parse = parse
        self._max_inline_bytes = max_inline_bytes
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None
        self._versions: _Versions | None = None  # Of the files behind the value.
        self._invalid: _Versions | None = None  # Of the files behind the error, if only a change can repair them.
        self._value: T
        self._load()
        self._checked_at = time.monotonic()

    def get(self) -> T:
        """Return the current value, which stays the same object until the files change. They are checked once per second."""
        with self._lock:
            now = time.monotonic()
            if now - self._checked_at >= _CHECK_SECONDS and not (self._thread and self._thread.is_alive()):
                self._checked_at = now
                self._check()
            return self._value

    def describe_failure(self) -> str:
        """Check the files as :meth:`get` does, and return why they cannot be reloaded, or "" if the value is current."""
        self.get()
        return _FAILURE % error if (error := self.error) else ""

    def _check(self) -> None:
        try:
            versions = self._stat()
        except OSError:  # The reload reports it.
            versions = []
        if versions == self._invalid:
            return
        if versions != self._versions and sum(size for size, _, _ in versions) > self._max_inline_bytes:
            self._thread = threading.Thread(target=self._reload, name="reload", daemon=True)
            self._thread.start()
        else:
            self._reload()

    def _reload(self) -> None:
        self._invalid = None
        try:
            if self._load():
                log.info("reloaded %s", self._names)
            self.error = None
        except ConfigError as error:
            if str(error) != str(self.error):
                log.warning(_FAILURE, error)
            self.error = error

    def _load(self) -> bool:
        """Parse the files if they have changed, and return whether they had."""
        try:
            for _ in range(_MAX_ATTEMPTS):
                if (versions := self._stat()) == self._versions:
                    return False
                try:
                    value = self._parse()
                except (ConfigError, OSError) as error:
                    if versions != self._stat():
                        continue
                    if not isinstance(error, OSError | TransientError):
                        self._invalid = versions
                    raise
                if versions == self._stat():  # Otherwise the value may mix old and new files.
                    self._value = value
                    self._versions = versions
                    return True
        except OSError as error:
            raise ConfigError(f"cannot read {error.filename or self._names}", why=error.strerror or str(error)) from error
        raise ConfigError(f"cannot read {self._names}", why="the files keep changing")

    def _stat(self) -> _Versions:
        return [(each.st_size, each.st_ino, each.st_ctime_ns) for each in map(Path.stat, self._paths)]
