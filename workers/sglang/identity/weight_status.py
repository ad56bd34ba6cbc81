"""Tells SGLang's HTTP process whether ``weight_version`` describes the loaded weights, without waiting for a busy scheduler.

If a weight update leaves the version unchanged, the scheduler flags that version as stale by binding an abstract Unix socket
whose name is derived from it. The HTTP process checks a version by connecting to that name: if it can, the version is stale. No
data is sent, so the scheduler need not respond, and the kernel clears the flag when the scheduler exits.
"""

from __future__ import annotations

import hashlib
import socket
from contextlib import suppress

from kvferry.workers.sglang.constants import NAME_THE_WEIGHTS

__all__ = ["WeightStatus"]


class WeightStatus:
    """Lets SGLang's scheduler tell its HTTP process that ``weight_version`` no longer identifies the loaded weights.

    ``host`` and ``port`` identify the SGLang server to which both processes belong.
    """

    def __init__(self, host: str, port: int) -> None:
        self._server = host, port
        self._flag: socket.socket | None = None

    def publish(self, stale_version: str | None, *, in_session: bool) -> None:
        """Tell the HTTP process that the weight version ``stale_version`` no longer describes the loaded weights.

        ``in_session`` means that a multi-step weight update is in progress, during which no version describes them.
        """
        if self._flag is not None:
            self._flag.close()
        if in_session or stale_version is not None:
            self._flag = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
            # The status is published by binding a Unix socket whose name encodes it. That fails harmlessly if another rank of
            # this server has already published the same status.
            with suppress(OSError):
                self._flag.bind(self._get_address(None if in_session else stale_version))

    def explain(self, version: str) -> str | None:
        """Return why the weight version ``version`` cannot be trusted to describe the loaded weights, or None if it can."""
        if self._is_bound(None):
            return "a weight update has begun and not ended"
        if self._is_bound(version):
            return f"the weight_version {version!r} does not identify the loaded weights. {NAME_THE_WEIGHTS}"
        return None

    def _is_bound(self, version: str | None) -> bool:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as probe:
            return probe.connect_ex(self._get_address(version)) == 0

    def _get_address(self, version: str | None) -> str:
        return f"\0kvferry-unidentified-{hashlib.sha256(repr((self._server, version)).encode()).hexdigest()}"
