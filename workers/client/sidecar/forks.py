"""Keeps the client's use of gRPC from harming forked children, such as the workers of a torch DataLoader.

By default, gRPC's fork handlers restart its threads in every forked child. Those threads fail the calls inherited from the parent
and try to wake grpc.aio's polling thread, which does not exist in the child, and that aborts the process. This module therefore
turns the handlers off. The price is that a child forked after gRPC has started cannot create a client of its own.
"""

from __future__ import annotations

import importlib
import logging
import os
from contextlib import suppress
from pathlib import Path

from kvferry.errors import InvalidRequestError

log = logging.getLogger(__name__)

_VARIABLE = "GRPC_ENABLE_FORK_SUPPORT"
_OFF = ("0", "f", "false", "n", "no")
_GRPC_THREAD = b"event_engine"


class ForkGuard:
    """Turns off gRPC's fork handlers, which can crash a forked child such as a torch DataLoader worker.

    Without them, a child that was forked after gRPC started cannot use gRPC, so this class refuses to let it create a client.
    """

    def __init__(self) -> None:
        self._has_client = False
        self._has_started_grpc = False
        self._is_grpc_inherited = False
        self._hazard = ""  # If gRPC's fork handlers may still be on, this says why.

    def admit_client(self) -> None:
        """Prepare this process for a new client by turning off gRPC's fork handlers, which can crash forked children.

        Raises InvalidRequestError if this process was forked after its parent had started gRPC, which does not survive a fork.
        """
        if self._is_grpc_inherited:
            raise InvalidRequestError(
                "cannot create a client in this forked process",
                why="its parent had started gRPC, which does not survive a fork",
                hint='Use the start method "spawn" or "forkserver", or fork before creating the first client.',
            )
        if self._has_client:
            return
        self._has_client = True
        os.register_at_fork(before=self._prepare_fork, after_in_parent=self._warn, after_in_child=self._enter_child)
        if _VARIABLE not in os.environ:
            self._hazard = "gRPC was running before the first client was created" if _is_grpc_running() else ""
            os.environ[_VARIABLE] = "0"
            # gRPC cached its fork-support variable when it was imported, so make it read the new value. That takes effect only if
            # gRPC has not started yet.
            getattr(importlib.import_module("grpc._cython.cygrpc"), "reset_grpc_config_vars", lambda: None)()
        elif os.environ[_VARIABLE].lower() not in _OFF:
            self._hazard = f"{_VARIABLE} is on"

    def record_grpc_use(self) -> None:
        self._has_started_grpc = True

    def _prepare_fork(self) -> None:
        self._has_started_grpc = self._has_started_grpc or _is_grpc_running()

    def _warn(self) -> None:
        if self._hazard and self._has_started_grpc:
            log.warning("forked processes may crash, because %s. Start this process with %s=0.", self._hazard, _VARIABLE)
            self._hazard = ""

    def _enter_child(self) -> None:
        self._is_grpc_inherited = self._has_started_grpc
        self._hazard = ""


def _is_grpc_running() -> bool:
    for thread in Path("/proc/self/task").glob("*/comm"):
        with suppress(OSError):  # The thread may have exited since /proc was listed.
            if thread.read_bytes().strip() == _GRPC_THREAD:
                return True
    return False


FORK_GUARD = ForkGuard()
