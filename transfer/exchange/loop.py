"""An event loop that reads hand-off channels and clients' calls as soon as it wakes up.

A sidecar sleeps between the messages of a hand-off, and wakes with cold caches. asyncio's way from the selector to a callback
then takes about as long as the wake-up itself, three times for each hand-off. Everything else still takes that way.
"""

from __future__ import annotations

import asyncio
import os
import select
import selectors
import time
from collections.abc import Callable
from typing import Any

_READABLE = ~select.EPOLLOUT
_WRITABLE = ~select.EPOLLIN


class ChannelLoop(asyncio.SelectorEventLoop):
    """An event loop whose selector can call the reader of a socket itself."""

    time = staticmethod(time.monotonic)  # It is asyncio's clock, without the call of a Python function.

    def __init__(self) -> None:
        self._urgent_readers: dict[int, Callable[[], object]] = {}
        self._idle_readers: dict[int, Callable[[], bool]] = {}
        super().__init__(_Selector(self._urgent_readers, self._idle_readers, self.call_exception_handler))

    def add_urgent_reader(self, fd: int, callback: Callable[[], object]) -> None:
        """Do ``add_reader``, but call ``callback`` ahead of the loop's other work, and without its caller's context variables."""
        self.add_reader(fd, callback)
        self._urgent_readers[fd] = callback

    def remove_reader(self, fd: Any) -> bool:
        self._urgent_readers.pop(fd, None)
        return super().remove_reader(fd)

    def add_idle_reader(self, fd: int, read: Callable[[], bool]) -> None:
        """Let ``read`` stand in for the reader of a transport's socket whenever the loop has no other work.

        It thus never overtakes a callback. If it returns False, the transport reads as usual. Call :meth:`remove_idle_reader`
        before the socket is closed.
        """
        self._idle_readers[fd] = read

    def remove_idle_reader(self, fd: int) -> None:
        del self._idle_readers[fd]


class _Selector(selectors.EpollSelector):
    """Calls the urgent and idle readers of the descriptors that are only readable, and returns all other events."""

    def __init__(
        self,
        urgent_readers: dict[int, Callable[[], object]],
        idle_readers: dict[int, Callable[[], bool]],
        on_error: Callable[[dict[str, Any]], None],
    ) -> None:
        super().__init__()
        self._urgent_readers = urgent_readers
        self._idle_readers = idle_readers
        self._on_error = on_error
        self._epoll = select.epoll.fromfd(os.dup(self.fileno()))

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        is_idle = timeout is None or timeout > 0
        ready = []
        for fd, events in self._epoll.poll(timeout if is_idle else 0):
            try:
                if events == select.EPOLLIN and (read := self._urgent_readers.get(fd)) is not None:
                    read()
                    continue
                if events == select.EPOLLIN and is_idle and (read := self._idle_readers.get(fd)) is not None and read():
                    continue
            except Exception as error:  # noqa: BLE001 - the loop reports it, like that of any callback
                self._on_error({"message": f"Exception in the reader of descriptor {fd}", "exception": error})
                continue
            if (key := self.get_map().get(fd)) is not None:
                # An error or a hang-up counts as both.
                mask = (selectors.EVENT_READ if events & _READABLE else 0) | (selectors.EVENT_WRITE if events & _WRITABLE else 0)
                ready.append((key, mask & key.events))
        return ready

    def close(self) -> None:
        self._epoll.close()
        super().close()
