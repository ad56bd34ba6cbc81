"""The state of an attempt's prefill request, which the decode request can overtake under concurrent dispatch::

    UNSENT ─▶ RUNNING ─▶ OVERTAKEN ─▶ OVERDUE
                 └───────────┴───────────┴──▶ KEPT or NOT_KEPT

An attempt on a single instance stays in UNSENT.
"""

from __future__ import annotations

import asyncio
from enum import Enum, auto

from kvferry.common.waiting import wait_for_event

# Decode's usage can overtake the prefill response that carries the number of cached tokens. An API server that renders other
# long prompts can delay that response by seconds.
_USAGE_WAIT_SECONDS = 5.0


class _State(Enum):
    UNSENT = auto()
    RUNNING = auto()
    OVERTAKEN = auto()  # The decode instance has produced output.
    OVERDUE = auto()  # That output has waited for the prefill response in vain, and does not wait again.
    KEPT = auto()  # The instance has responded, and has kept the KV.
    NOT_KEPT = auto()  # It has kept none, or the request has failed or was cancelled.


class PrefillProgress:
    """Tells an attempt's decode step how far its prefill step has got."""

    def __init__(self) -> None:
        self._state = _State.UNSENT
        self._ended: asyncio.Event | None = None  # Exists once output has had to wait.

    @property
    def is_awaited(self) -> bool:
        return self._state is _State.RUNNING or self._state is _State.OVERTAKEN

    @property
    def is_overtaken(self) -> bool:
        return self._state is _State.OVERTAKEN or self._state is _State.OVERDUE

    @property
    def has_kv(self) -> bool:
        return self._state is _State.KEPT

    def start(self) -> None:
        self._state = _State.RUNNING

    def note_decode_output(self) -> None:
        if self._state is _State.RUNNING:
            self._state = _State.OVERTAKEN

    def end(self, *, has_kv: bool) -> None:
        self._state = _State.KEPT if has_kv else _State.NOT_KEPT
        if self._ended:
            self._ended.set()

    async def wait(self) -> None:
        """Wait a limited time for the end of a request that ``is_awaited``."""
        self._ended = asyncio.Event()
        await wait_for_event(self._ended, _USAGE_WAIT_SECONDS)
        if self.is_awaited:
            self._state = _State.OVERDUE
