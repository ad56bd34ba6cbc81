"""Runs a sidecar process for an engine that starts its own.

All of the engine's ranks on a host compute the same socket directory, so they share one sidecar. The first rank starts it.
"""

from __future__ import annotations

import hashlib
import logging
import multiprocessing
import os
import signal
import threading
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from kvferry.common.supervisor import restarting
from kvferry.workers.session.embedded import SidecarProcess
from kvferry.workers.session.managed_options import EngineFacts, complete_options

log = logging.getLogger(__name__)

_POLL_SECONDS = 0.5


def derive_token(*identity: object) -> str:
    """Hash ``identity`` into a name on which all ``multiprocessing`` descendants of one server process agree.

    The hash is keyed with the random ``authkey`` that they inherit. Two servers with equal settings therefore get different
    names, and other users cannot guess them.
    """
    key = bytes(multiprocessing.current_process().authkey)
    return hashlib.blake2b(repr(identity).encode(), key=key[:64], digest_size=6).hexdigest()


class ManagedSidecar:
    """Runs a sidecar that the engine launches itself. Every rank creates this object, but only one starts the process.

    It also ends the rank's process if the engine's API server exits, so that no orphaned rank keeps the sidecar's memory mapped.

    Args:
        options: Options for the sidecar's command, ``kvferry daemon``. ``KVFERRY_*`` environment variables supply the rest.
        is_owner: Whether this rank starts the sidecar.
        is_temporary: Whether to create ``socket_dir`` and remove it afterwards.

    Raises:
        ConfigError: An option is invalid, or the sidecar cannot start.
    """

    def __init__(
        self, options: Mapping[str, object], socket_dir: Path, engine: EngineFacts, *, is_owner: bool, is_temporary: bool
    ) -> None:
        self._ancestors = _list_ancestors()
        self._closed = threading.Event()
        self._sidecar: SidecarProcess | None = None
        if is_owner:
            completed = complete_options(options, socket_dir, engine, os.environ)
            # Give the sidecar the CPU affinity of the API server, or of the launcher under Ray and torchrun. This rank may be
            # bound to the cores and memory near its GPU, but the sidecar serves all ranks.
            cpus = _find_cpus(self._ancestors[-1] if self._ancestors else os.getppid())
            log.info("starting a sidecar in %s", socket_dir)
            self._sidecar = SidecarProcess(completed, os.environ, socket_dir if is_temporary else None, cpus)
            self._sidecar.launch().result()
        if self._ancestors:
            threading.Thread(target=self._watch_server, name="kvferry-server-watch", daemon=True).start()

    def close(self) -> None:
        self._closed.set()
        if self._sidecar is not None:
            self._sidecar.close()

    @restarting("the watch on the API server")
    def _watch_server(self) -> None:
        """Terminate this rank once an ancestor process has died. vLLM's engine would otherwise outlive a killed API server."""
        while not self._closed.wait(_POLL_SECONDS):
            if _list_ancestors() not in (self._ancestors, []):
                log.error("stopping, because the server's process has exited")
                self.close()
                os.kill(os.getpid(), signal.SIGTERM)


def _find_cpus(pid: int) -> set[int]:
    """Return the CPUs of a process, or all if it is gone or in another PID namespace. The cgroup still limits them."""
    with suppress(OSError):
        if pid:
            return os.sched_getaffinity(pid)
    return set(range(os.sysconf("SC_NPROCESSORS_CONF")))


def _list_ancestors() -> list[int]:
    """Return the IDs of the processes above this one, up to the one that first used ``multiprocessing``."""
    ancestors = []
    pid = os.getpid()
    # multiprocessing's _identity has one entry for each ancestor process.
    for _ in getattr(multiprocessing.current_process(), "_identity", ()):
        try:
            pid = int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[1]) if pid else 0
        except OSError:
            # The error may only be a lack of file descriptors, so it does not prove that an ancestor has exited. Return [] for
            # "unknown". The caller polls this function, and sees a real exit as changed PIDs next time.
            return []
        ancestors.append(pid)
    return ancestors
