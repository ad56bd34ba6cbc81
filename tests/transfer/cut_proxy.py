"""A TCP proxy in this process that cuts single connections or damages their bytes, as a network does."""

from __future__ import annotations

import select
import socket
import threading
from collections.abc import Callable

from kvferry.transfer.protocol.sockets import hang_up

_NOTICE_SECONDS = 0.05


class CutProxy:
    """Forwards connections to ``host:port``. ``address`` is its own; ``accepting`` may be set to False: nobody gets through."""

    def __init__(self, target: str) -> None:
        host, _, port = target.rpartition(":")
        self._target = (host, int(port))
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.accepting = True
        self.transform: Callable[[bytes], bytes] = bytes
        """Returns what the network makes of each piece that it forwards, in either direction."""
        self.forwarded: list[int] = []
        """Bytes forwarded from the initiator, by connection."""
        self.sources: list[str] = []
        self._held: dict[int, threading.Event] = {}
        self._pairs: list[tuple[socket.socket, socket.socket]] = []
        self._threads: list[threading.Thread] = []
        self._start(self._accept)

    def cut(self, connection: int) -> None:
        """Break the ``connection``-th that was made, both ways."""
        for sock in self._pairs[connection]:
            hang_up(sock)

    def hold(self, connection: int) -> None:
        """What the initiator sends by it from now on stays in the network."""
        noticed = self._held[connection] = threading.Event()
        noticed.wait()

    def close(self) -> None:
        hang_up(self._listener)
        self._threads[0].join()  # a connection that it is taking is to be cut too
        for connection in range(len(self._pairs)):
            self.cut(connection)
        for thread in self._threads:
            thread.join()
        self._listener.close()

    def _start(self, work: object, *args: object) -> None:
        thread = threading.Thread(target=work, args=args)  # type: ignore[arg-type]
        self._threads.append(thread)
        thread.start()

    def _accept(self) -> None:
        while True:
            try:
                near, (source, _) = self._listener.accept()
            except OSError:  # closed
                return
            if not self.accepting:
                near.close()
                continue
            try:
                far = socket.create_connection(self._target)
            except OSError:  # The target has stopped, and its peer is reconnecting.
                near.close()
                continue
            self._pairs.append((near, far))
            self.sources.append(source)
            self.forwarded.append(0)
            self._start(self._forward, len(self._pairs) - 1, near, far)

    def _forward(self, connection: int, near: socket.socket, far: socket.socket) -> None:
        with near, far:
            while True:
                held = self._held.get(connection)
                if held is not None:
                    held.set()
                for sock in select.select([far] if held else [near, far], [], [], _NOTICE_SECONDS)[0]:
                    try:
                        data = sock.recv(1 << 16)
                        (far if sock is near else near).sendall(self.transform(data))
                    except OSError:
                        data = b""
                    if not data:
                        return
                    if sock is near:
                        self.forwarded[connection] += len(data)
