"""Lends a rank's KV cache to its sidecar as a dma-buf, and tracks where sends must fall back to staging."""

from __future__ import annotations

import logging
import os
import socket
import time
from pathlib import Path

from kvferry import logs
from kvferry.errors import KvferryError
from kvferry.kvstore.device_export import export_to_sidecar
from kvferry.types import NodeAddress
from kvferry.workers.device.base import Device
from kvferry.workers.device.pages import DevicePages

__all__ = ["GpuDirect"]

log = logging.getLogger(__name__)

_BACKOFF_SECONDS = 300.0


class GpuDirect:
    """The export of a KV cache of ``num_blocks`` blocks. The engine thread exports and closes; the event loop does the rest."""

    def __init__(self, device: Device, memory: DevicePages, num_blocks: int) -> None:
        self._device = device
        self._memory = memory
        self._num_blocks = num_blocks
        self._connection: socket.socket | None = None
        self._refusal = "the KV cache is not exported"
        self._failures: dict[NodeAddress, tuple[float, str]] = {}  # the end of each peer's backoff, and its cause

    @property
    def is_healthy(self) -> bool:
        """Whether sends to all peers are expected to bypass staging."""
        return self._connection is not None and not self._failures

    def export(self, socket_dir: Path, session: int) -> None:
        """Have a session's sidecar register the KV cache, or log why it cannot."""
        try:
            fd, offset = self._device.export_dma_buf(self._memory)
            try:
                self._connection = export_to_sidecar(socket_dir, session, fd, offset, self._num_blocks)
            finally:
                os.close(fd)
        except (RuntimeError, OSError) as error:
            self._refusal = str(error)
            log.warning("GPUDirect is unavailable, so sends are staged: %s", error)
        else:
            log.info("sending KV with GPUDirect")

    def explain_fallback(self, peer: NodeAddress) -> str | None:
        """Return why a send to ``peer`` must be staged, or None if it can be direct."""
        if self._connection is None:
            return self._refusal
        now = time.monotonic()
        self._failures = {other: failure for other, failure in self._failures.items() if failure[0] > now}
        return self._failures[peer][1] if peer in self._failures else None

    def record_failure(self, peer: NodeAddress, error: KvferryError) -> None:
        self._failures[peer] = time.monotonic() + _BACKOFF_SECONDS, error.why or error.what
        log.warning("GPUDirect failed, so sends are staged: %s", logs.shown(peer=peer, seconds=_BACKOFF_SECONDS, error=error))

    def close(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()
