"""What the LMCache adapter and the Mooncake API share: finding the sidecar, and logging the failures that callers ignore."""

from __future__ import annotations

import logging
import os

from kvferry.config import DEFAULT_SOCKET_DIR
from kvferry.errors import DeadlineExceededError, PeerUnavailableError
from kvferry.workers.client import Client

_ATTACH_SECONDS = 120.0


class ProblemLog:
    """Warns of a problem once for as long as it lasts."""

    def __init__(self, log: logging.Logger) -> None:
        self._log = log
        self._problem = ""

    def report(self, problem: str) -> None:
        """Record the outcome of a call. ``problem`` is empty if it succeeded."""
        if problem and problem != self._problem:
            self._log.warning("a call to the KV store failed: %s", problem)
        self._problem = problem


def find_socket_dir() -> str:
    return os.environ.get("KVFERRY_SOCKET_DIR") or str(DEFAULT_SOCKET_DIR)


def wait_for_store(client: Client, problems: ProblemLog, retention_seconds: float = 0.0) -> bool:
    """Attach, or return False if the sidecar does not appear. Raises KvferryError if it or ``retention_seconds`` is unusable."""
    try:
        client.get_values([], retention_seconds=retention_seconds, timeout=_ATTACH_SECONDS)
    except (PeerUnavailableError, DeadlineExceededError) as error:
        problems.report(str(error))
        return False
    return True
