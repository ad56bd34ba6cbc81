"""Stream sockets between simulated processes, on which the product's own channels run."""

from __future__ import annotations

from contextvars import copy_context

from tests.sim.control_net import TICK
from tests.sim.loop import SimLoop, current


class SocketLoop(SimLoop):
    """An event loop whose descriptors are :class:`Socket` objects."""

    def add_reader(self, sock, callback):
        sock.reader = callback, copy_context()
        sock.wake()

    def remove_reader(self, sock):
        sock.reader = None

    def remove_writer(self, sock):
        pass


class Socket:
    """One end of a connection. A local write can be read at once, but its reader may wake up late.

    ``transform`` returns what the network makes of the bytes of a write.
    """

    def __init__(self, net, process, *, is_local, transform=bytes):
        self.peer = None
        self.reader = None
        self._net = net
        self._is_local = is_local
        self._transform = transform
        self._buffer = bytearray()
        self._is_shut = self._has_eof = self._is_waking = False
        self._last_arrival = 0.0
        process.at_end(self.close)

    def pair(self, process):
        """Return the other end, which belongs to ``process``."""
        self.peer = Socket(self._net, process, is_local=self._is_local, transform=self._transform)
        self.peer.peer = self
        return self.peer

    def fileno(self):
        return self

    def setblocking(self, _):
        pass

    def send(self, data, _=0):
        if self._is_shut:
            raise BrokenPipeError
        self._transmit(self._transform(data))
        return len(data)

    def recv(self, size):
        if not (self._buffer or self._has_eof):
            raise BlockingIOError
        data = bytes(self._buffer[:size])
        del self._buffer[:size]
        return data

    def shutdown(self, _=0):
        if not self._is_shut:
            self._is_shut = True
            self._arrive(b"")
            if self.peer is not None:
                self._transmit(b"")

    close = shutdown

    def wake(self):
        if self.reader is not None and not self._is_waking and (self._buffer or self._has_eof):
            self._is_waking = True
            self._net.loop.call_later(self._net.latency() if self._is_local else 0, self._read, context=self.reader[1])

    def _read(self):
        self._is_waking = False
        if self._is_local and current().woken_at == self._net.loop.time() and self._net.latency() < 0.001:
            self.wake()  # After a freeze, the process's other threads may run first.
        elif self.reader is not None:
            self.reader[0]()
            self.wake()

    def _transmit(self, data):
        if self._is_local:
            self.peer._arrive(data)
        else:
            self._last_arrival = max(self._last_arrival + TICK, self._net.loop.time() + self._net.latency())
            self._net.at(self._last_arrival, None, self.peer._arrive, data)

    def _arrive(self, data):
        if not self._has_eof:
            self._buffer += data
            self._has_eof = not data
            self.wake()
