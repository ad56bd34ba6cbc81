"""Waits on one thread for all listening sockets of the process, and for the peers of all unfinished handshakes.

A handshake gets a thread from the connection set-up pool only while it has a whole message to process, so a silent or slow peer
occupies none.
"""

from __future__ import annotations

import contextlib
import os
import select
import socket
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, TypeVar

from kvferry.common.supervisor import restarting, surviving
from kvferry.transfer.protocol.steps import Steps, Wait
from kvferry.transfer.setup_threads import INBOUND

T = TypeVar("T")

_SWEEP_SECONDS = 0.1
_CLOSED = select.EPOLLRDHUP | select.EPOLLHUP | select.EPOLLERR


class _Handshake:
    def __init__(self, sock: socket.socket, steps: Steps[Any]) -> None:
        self.sock = sock
        self.steps = steps
        self.wait = Wait(0.0)
        self.future: Future[Any] = Future()
        self.future.set_running_or_notify_cancel()
        self.host = ""
        with contextlib.suppress(OSError):
            self.host = "" if sock.family == socket.AF_UNIX else sock.getpeername()[0]


class _Acceptor:
    """Watches listening sockets and handshakes with epoll, on a thread that exists only while there are any. Thread-safe."""

    def __init__(self) -> None:
        self._reset()
        os.register_at_fork(after_in_child=self._reset)

    def _reset(self) -> None:
        # The lock is also held during accept callbacks, so that none runs after stop_listening() has returned.
        self._lock = threading.RLock()
        self._epoll: select.epoll | None = None
        self._wake = -1
        self._listeners: dict[int, Callable[[], None]] = {}
        self._waiting: dict[int, _Handshake] = {}

    def listen(self, listener: socket.socket, accept: Callable[[], None]) -> None:
        """Call ``accept`` whenever the non-blocking ``listener`` has a connection. Raises OSError if resources run out."""
        with self._lock:
            self._register(listener, select.EPOLLIN)
            self._listeners[listener.fileno()] = accept

    def stop_listening(self, listener: socket.socket) -> None:
        with self._lock:
            if self._listeners.pop(listener.fileno(), None) and self._epoll is not None:
                self._epoll.unregister(listener)
                os.eventfd_write(self._wake, 1)

    def shake_hands(self, sock: socket.socket, steps: Steps[T]) -> Future[T]:
        """Run the handshake generator ``steps`` on ``sock``. It runs on the calling thread until it first waits for the peer.

        A wait that times out raises TimeoutError in ``steps``. Shut the socket down to interrupt it.
        """
        handshake = _Handshake(sock, steps)
        self._advance(handshake, None)
        return handshake.future

    def _advance(self, handshake: _Handshake, error: BaseException | None) -> None:
        try:
            handshake.wait = handshake.steps.throw(error) if error else next(handshake.steps)
        except StopIteration as end:
            handshake.future.set_result(end.value)
        except Exception as failure:  # noqa: BLE001 - passed to the future
            handshake.future.set_exception(failure)
        else:
            self._park(handshake)

    def _park(self, handshake: _Handshake) -> None:
        try:
            with self._lock:
                # Wake the thread only when new bytes arrive, because the unread bytes of a partial message keep a socket
                # readable.
                self._register(handshake.sock, select.EPOLLIN | select.EPOLLRDHUP | select.EPOLLET)
                if not self._waiting:
                    os.eventfd_write(self._wake, 1)  # Wake the epoll thread, so that it starts checking this handshake's timeout.
                self._waiting[handshake.sock.fileno()] = handshake
        except OSError as error:
            self._advance(handshake, error)

    def _resume(self, epoll: select.epoll, fd: int, error: OSError | None = None) -> None:
        handshake = self._waiting.pop(fd)
        epoll.unregister(fd)
        if (job := INBOUND.submit(handshake.host, lambda: self._advance(handshake, error))).done() and job.exception():
            self._advance(handshake, job.exception())

    def _register(self, sock: socket.socket, events: int) -> None:
        if self._epoll is None:
            with contextlib.ExitStack() as stack:
                epoll = stack.enter_context(select.epoll())
                stack.callback(os.close, wake := os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK))
                epoll.register(wake, select.EPOLLIN | select.EPOLLET)
                try:
                    threading.Thread(target=self._run, args=(epoll,), name="kvferry-accept", daemon=True).start()
                except RuntimeError as error:
                    raise OSError(f"{error}; raise the process limit") from error
                stack.pop_all()
            self._epoll = epoll
            self._wake = wake
        self._epoll.register(sock, events)

    @restarting("the accepting of links")
    def _run(self, epoll: select.epoll) -> None:
        ready: list[tuple[int, int]] = []
        swept_at = 0.0
        while True:
            with self._lock:
                for fd, events in ready:
                    self._handle(epoll, fd, events)
                if (now := time.monotonic()) >= swept_at + _SWEEP_SECONDS:
                    swept_at = now
                    for fd in [fd for fd, each in self._waiting.items() if each.wait.deadline <= now]:
                        self._resume(epoll, fd, TimeoutError("timed out waiting for the peer's next message"))
                if not (self._listeners or self._waiting):
                    self._epoll = None
                    epoll.close()
                    os.close(self._wake)
                    return
                seconds = _SWEEP_SECONDS if self._waiting else None
            ready = epoll.poll(seconds)

    def _handle(self, epoll: select.epoll, fd: int, events: int) -> None:
        with surviving("the accepting of links"):
            if accept := self._listeners.get(fd):
                accept()
            elif (each := self._waiting.get(fd)) and (events & _CLOSED or each.wait.has_arrived(each.sock)):
                self._resume(epoll, fd)


ACCEPTOR = _Acceptor()
