"""Shares the reports of features between the processes of one engine on one host.

The reports matter most when kvferry's patches do not fit, so they use nothing of the engine. The engine's first process creates a
memfd, whose path the others inherit in their environment. Each appends its changes as JSON lines. A reader thus never waits for a
busy scheduler, all API servers give the same answer, and nothing outlives the engine.
"""

from __future__ import annotations

import logging
import multiprocessing
import os
import sys
import threading
import uuid
from pathlib import Path

import msgspec

from kvferry.common.memfd import create_memfd
from kvferry.common.protocol.features import FeatureOff

log = logging.getLogger(__name__)

_VARIABLE = "_KVFERRY_FEATURE_JOURNAL"


class _Change(msgspec.Struct):
    """The new state of a feature in the process ``pid``, which writes to the journal with the name ``journal``."""

    journal: str
    pid: int
    feature: str
    off: FeatureOff | None


_decoder = msgspec.json.Decoder(_Change)


class Journal:
    """One process's access to the shared log of feature reports at ``path``, which has the unique ``name``. Thread-safe."""

    def __init__(self, name: str, path: str) -> None:
        self._name = name
        self._fd = os.open(path, os.O_RDWR | os.O_APPEND)
        self._lock = threading.Lock()
        self._own: dict[str, FeatureOff | None] = {}
        self._unexported: dict[str, str] = {}  # This has the process's latest report of each feature, until it is exported.
        self._latest: dict[tuple[str, int, str], _Change] = {}
        self._num_bytes_read = 0

    def record(self, feature: str, off: FeatureOff | None) -> bool:
        """Set the state of a feature in this process, and return whether that has changed it."""
        with self._lock:
            if self._own.get(feature) == off:
                return False
            self._own[feature] = off
            line = msgspec.json.encode(_Change(self._name, os.getpid(), feature, off)).decode()
            self._unexported[feature] = line
            self._append(line)
        return True

    def export_changes(self) -> list[str]:
        """Return this process's changes since the last call, for :meth:`import_change` in an API server on any host."""
        if not self._unexported:  # The common case takes no lock, because it runs twice in every engine step.
            return []
        with self._lock:
            lines = list(self._unexported.values())
            self._unexported.clear()
        return lines

    def import_change(self, line: str) -> None:
        if _decoder.decode(line).journal != self._name:
            self._append(line)

    def list_off(self) -> list[FeatureOff]:
        """Return the features that are off in any process, without duplicates."""
        with self._lock:
            unread = os.pread(self._fd, os.fstat(self._fd).st_size - self._num_bytes_read, self._num_bytes_read)
            lines = unread[: unread.rfind(b"\n") + 1]
            self._num_bytes_read += len(lines)
            for change in _decoder.decode_lines(lines):
                self._latest[change.journal, change.pid, change.feature] = change
            return sorted({each.off for each in self._latest.values() if each.off and not self._has_exited(each)})

    def _append(self, line: str) -> None:
        os.write(self._fd, f"{line}\n".encode())

    def _has_exited(self, change: _Change) -> bool:
        return change.journal == self._name and not Path(f"/proc/{change.pid}").exists()


_journals: dict[int, Journal] = {}  # Journals are keyed by process ID, because a fork must not repeat its parent's reports.


def find_journal() -> Journal | None:
    """Return the journal if this process has opened it."""
    return _journals.get(os.getpid())


def open_journal() -> Journal:
    """Return the journal of this process's engine. Its first process must call this before it starts the others."""
    return find_journal() or _journals.setdefault(os.getpid(), _inherit_or_create())


def _inherit_or_create() -> Journal:
    # Both engines start their processes with multiprocessing. Any other child, such as a trainer's server, is another engine.
    is_child = multiprocessing.parent_process() is not None or "--multiprocessing-fork" in sys.orig_argv
    if is_child and _VARIABLE in os.environ:
        name, _, path = os.environ[_VARIABLE].partition(" ")
        try:
            if name in str(Path(path).readlink()):  # The process ID in the path may have been reused.
                return Journal(name, path)
        except OSError as error:
            log.warning("routers may not see which features are off in this process: %s", error)
    name = f"kvferry-features-{uuid.uuid4().hex}"
    fd = create_memfd(name)
    os.environ[_VARIABLE] = f"{name} /proc/{os.getpid()}/fd/{fd}"
    return Journal(name, f"/proc/self/fd/{fd}")
