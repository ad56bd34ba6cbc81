"""Delays packets in user space, because not every kernel has netem."""

from __future__ import annotations

import fcntl
import os
import select
import struct
import threading
import time
from collections import deque

_TUNSETIFF = 0x400454CA
_IFF_TUN = 0x1
_IFF_NO_PI = 0x1000
_MAX_PACKET_BYTES = 1 << 16
_IDLE_SECONDS = 0.05


class DelayLine:
    """A TUN device in the caller's network namespace. A packet that is routed into it comes back out ``seconds`` later."""

    def __init__(self, name: str, seconds: float) -> None:
        self._seconds = seconds
        self._is_closed = False
        self._fd = os.open("/dev/net/tun", os.O_RDWR)
        fcntl.ioctl(self._fd, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _IFF_TUN | _IFF_NO_PI))
        self._thread = threading.Thread(target=self._relay, daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._is_closed = True
        self._thread.join()
        os.close(self._fd)

    def _relay(self) -> None:
        held: deque[tuple[float, bytes]] = deque()
        while not self._is_closed:
            timeout = held[0][0] - time.monotonic() if held else _IDLE_SECONDS
            if timeout <= 0:
                _, packet = held.popleft()
                os.write(self._fd, packet)
            elif select.select([self._fd], [], [], timeout)[0]:
                packet = os.read(self._fd, _MAX_PACKET_BYTES)
                held.append((time.monotonic() + self._seconds, packet))
