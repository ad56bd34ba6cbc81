"""Lets an engine's thread read its sidecar's messages while it has nothing to do but wait for a load.

Otherwise each message would wake the event loop, which would then wake the engine's thread.

The socket is in two epoll sets, both with EPOLLEXCLUSIVE. Linux wakes the first set if a thread is waiting in it. If none is, it
goes on to the second, which the event loop watches. A kernel that wakes both only costs time, because reads take a lock.
"""

from __future__ import annotations

import asyncio
import os
import select
import socket
import time
import weakref
from collections.abc import Callable

from kvferry.transfer.exchange.channel import Channel
from kvferry.transfer.exchange.messages import ToRank
from kvferry.transfer.exchange.serial import Serial

_EPOLLEXCLUSIVE = 1 << 28  # From linux/eventpoll.h. Portable builds of Python lack this constant.


class _Waiter:
    """The epoll set in which the engine's thread waits. Its descriptors stay open for as long as any thread refers to it."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._epoll = _watch(fd)
        self._wakeup = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        weakref.finalize(self, os.close, self._wakeup)
        self._epoll.register(self._wakeup, select.EPOLLIN | select.EPOLLET)  # Each write is an edge, so it is never read.

    def wait(self, seconds: float) -> bool:
        """Wait until the socket is readable or :meth:`wake` is called, and return whether it is readable."""
        return self._fd in dict(self._epoll.poll(seconds, 2))

    def wake(self) -> None:
        os.eventfd_write(self._wakeup, 1)


class SharedChannel(Channel):
    """A rank's channel, which the event loop reads unless another thread is in :meth:`read_until`.

    Both read under the lock of ``serial``, which keeps the messages in order. Hold that lock to call :meth:`close`.
    """

    def __init__(
        self, sock: socket.socket, on_messages: Callable[[list[ToRank]], None], on_close: Callable[[], None], serial: Serial
    ) -> None:
        self._waiter: _Waiter | None = _Waiter(sock.fileno())
        self._standby = _watch(sock.fileno())
        self._serial = serial
        self._is_waiting = False
        super().__init__(sock, ToRank, on_messages, on_close)
        loop = asyncio.get_running_loop()
        loop.remove_reader(sock.fileno())
        loop.add_reader(self._standby.fileno(), serial.run, self._read_once)

    def read_until(self, is_done: Callable[[], object], seconds: float) -> bool:
        """Handle the sidecar's messages on this thread, until ``is_done()`` or for ``seconds``. One thread at a time may call it.

        Another thread that makes ``is_done`` true must then call :meth:`wake`. Return False at once if the channel is closed.
        """
        if (waiter := self._waiter) is None:
            return False
        deadline = time.monotonic() + seconds
        self._is_waiting = True
        while self._waiter is not None and not is_done() and (remaining := deadline - time.monotonic()) > 0:
            if waiter.wait(remaining):
                self._is_waiting = False
                self._serial.run(self._read_once)
                self._is_waiting = True
        self._is_waiting = False
        if self._waiter is not None and waiter.wait(0):  # The event loop was not woken for bytes that arrived during the wait.
            self._loop.call_soon_threadsafe(self._serial.run, self._read_all)
        return True

    def wake(self) -> None:
        """Make a thread in :meth:`read_until` check its condition. Any thread may call this."""
        if self._is_waiting and (waiter := self._waiter) is not None:
            waiter.wake()

    def abort(self) -> None:
        """Stop reading, and have the event loop close the socket and call ``on_close``. Any reading thread may call this."""
        self._waiter = None
        self._loop.call_soon_threadsafe(self._serial.run, super().abort)

    def close(self) -> None:
        waiter = self._waiter
        self._waiter = None
        if waiter is not None:
            waiter.wake()
        if not self._standby.closed:
            self._loop.remove_reader(self._standby.fileno())
            self._standby.close()
        super().close()

    def _read_once(self) -> bool:
        return self._waiter is not None and self.read()

    def _read_all(self) -> None:
        while self._read_once():
            pass


def _watch(fd: int) -> select.epoll:
    epoll = select.epoll()
    epoll.register(fd, select.EPOLLIN | _EPOLLEXCLUSIVE)
    return epoll
