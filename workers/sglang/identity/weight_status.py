"""Tells SGLang's HTTP process whether ``weight_version`` describes the loaded weights, without waiting for a busy scheduler.

If a weight update leaves the version unchanged, the scheduler flags that version as stale.
"""

from __future__ import annotations

from kvferry.workers.sglang.constants import NAME_THE_WEIGHTS
from kvferry.workers.sglang.server_flags import ServerFlag


class WeightStatus:
    """Lets SGLang's scheduler tell its HTTP process that ``weight_version`` no longer identifies the loaded weights.

    ``host`` and ``port`` identify the SGLang server to which both processes belong.
    """

    def __init__(self, host: str, port: int) -> None:
        self._flag = ServerFlag("unidentified", host, port)

    def publish(self, stale_version: str | None, *, in_session: bool) -> None:
        """Tell the HTTP process that the weight version ``stale_version`` no longer describes the loaded weights.

        ``in_session`` means that a multi-step weight update is in progress, during which no version describes them.
        """
        if in_session or stale_version is not None:
            self._flag.set(None if in_session else stale_version)
        else:
            self._flag.clear()

    def explain(self, version: str) -> str | None:
        """Return why the weight version ``version`` cannot be trusted to describe the loaded weights, or None if it can."""
        if self._flag.is_set(None):
            return "a weight update has begun and not ended"
        if self._flag.is_set(version):
            return f"the weight_version {version!r} does not identify the loaded weights. {NAME_THE_WEIGHTS}"
        return None
