"""Tracks KV that a vLLM instance keeps for a hand-off, so that it is released if the decode instance never takes it."""

from __future__ import annotations

import asyncio
import secrets
from enum import Enum, auto
from typing import Any

from kvferry.router.backends.vllm.backend import VllmBackend
from kvferry.router.backends.vllm.monitor import Monitor

# How long an abandoned prefill may still respond, if nothing else can name the KV that it leaves behind.
_LINGER_SECONDS = 1.0


class _State(Enum):
    WANTED = auto()
    DELIVERED = auto()  # A report has confirmed the hand-off, so there is nothing to release.
    ABANDONED = auto()  # The attempt has ended, so KV is released as soon as it is named.
    CLOSED = auto()  # The attempt has ended, and the hand-off is confirmed.


class KvClaim:
    """An attempt's claim on the KV of one prefill request.

    The prefill response, the report of the hand-off and the end of the attempt may come in any order.

    Attributes:
        params: The transfer parameters that name the KV, while the instance may still hold it.
    """

    def __init__(self, backend: VllmBackend) -> None:
        self.params: dict[str, Any] | None = None
        self._backend = backend
        self._state = _State.WANTED

    @property
    def has_ended(self) -> bool:
        return self._state is _State.ABANDONED or self._state is _State.CLOSED

    def name(self, params: dict[str, Any] | None) -> None:
        """Name the KV, first as the router has requested it and then as the instance's response does."""
        self.params = params
        if self._state is _State.ABANDONED:
            self._release()

    def note_consumed(self) -> None:
        """Record that the decode instance has dealt with the KV that is named so far."""
        self.params = None

    def note_delivered(self) -> None:
        self._state = _State.CLOSED if self.has_ended else _State.DELIVERED

    def end(self) -> None:
        """Release the KV unless it has been delivered. Idempotent."""
        if self._state is _State.DELIVERED:
            self._state = _State.CLOSED
        elif self._state is _State.WANTED:
            self._state = _State.ABANDONED
            self._release()

    def _release(self) -> None:
        params = self.params
        self.params = None
        if params:
            self._backend.release(params)


def name_transfer(monitor: Monitor) -> dict[str, Any] | None:
    """Return parameters that can release the prompt's KV even if the prefill response is lost, or None if none are known."""
    addresses = [address for each in monitor.connectors for address in each]
    if node := monitor.instance.node:
        addresses = [node.control, *addresses]
    if not addresses:
        return None
    name = secrets.token_hex(12)
    (host, _, port) = addresses[0].rpartition(":")
    place = {"remote_host": host, "remote_port": port, "remote_other_ranks": addresses[1:]}
    return {"transfer_id": name, "remote_request_id": name, "is_sequential": True, **place}


def abandon_prefill(backend: VllmBackend, sending: asyncio.Task[dict[str, Any]], *, is_named: bool) -> None:
    """End a prefill request that has not responded. Unless the router has named its KV, it gets a moment to do so itself."""
    if is_named:
        sending.cancel()
    else:
        _ = backend.spawn(_linger(sending))


async def _linger(sending: asyncio.Task[dict[str, Any]]) -> None:
    await asyncio.wait({sending}, timeout=_LINGER_SECONDS)
    sending.cancel()
