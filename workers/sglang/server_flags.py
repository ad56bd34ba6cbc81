"""Flags that an SGLang scheduler raises for the server's HTTP processes, which read them without waiting for a busy scheduler.

A flag is an abstract Unix socket, and it is raised if one can connect to it. No data is sent, so the scheduler need not respond,
and the kernel clears the flag when the scheduler exits.
"""

from __future__ import annotations

import hashlib
import socket
from contextlib import suppress


class ServerFlag:
    """The flag ``name`` of the server at ``host`` and ``port``. It has one value at a time, which readers must guess."""

    def __init__(self, name: str, host: str, port: int) -> None:
        self._name = name
        self._server = host, port
        self._socket: socket.socket | None = None

    def set(self, value: str | None = None) -> None:
        self.clear()
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        with suppress(OSError):  # Another rank of this server has already set the same value.
            self._socket.bind(self._get_address(value))

    def clear(self) -> None:
        if self._socket is not None:
            self._socket.close()

    def is_set(self, value: str | None = None) -> bool:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as probe:
            return probe.connect_ex(self._get_address(value)) == 0

    def _get_address(self, value: str | None) -> str:
        return f"\0kvferry-{self._name}-{hashlib.sha256(repr((self._server, value)).encode()).hexdigest()}"
