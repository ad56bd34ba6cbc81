"""The event loop of the cluster simulation. Each process has its host's clock, and TCP works as in asyncio.

aiohttp's server and the router's HTTP client run on it unchanged. No connection leaves the simulation.
"""

from __future__ import annotations

import asyncio
import socket
from contextlib import AbstractContextManager
from functools import partial
from types import SimpleNamespace

from tests.sim.channels import TcpSocket
from tests.sim.loop import Life, Process, SimLoop, current
from tests.sim.store.threads import ThreadLoop

_ROUNDING_SECONDS = 1e-9  # A timer must not fire before its time on the process's own clock.
_SYN_RETRY_SECONDS = 1.0
_MAX_CANCELLATIONS = 30


class Program(Process):
    """A process whose clock reads ``start + rate * t`` at the true time ``t``. ``on_sigterm`` is its signal handler."""

    is_released = False  # The store's machine can also run clients of an earlier release.
    on_sigterm = None

    def __init__(self, name, loop, start=0.0, rate=1.0):
        super().__init__(name, loop)
        self.clock_start = start
        self.clock_rate = rate


class Listener(AbstractContextManager):
    """A listening socket, whose connections pass through the ``ControlNet`` ``net``."""

    family = socket.AF_INET

    def __init__(self, net, host, port):
        self.net = net
        self.process = current()
        self.create_protocol = None
        self._address = host, port

    def __exit__(self, *_):
        self.close()

    def getsockname(self):
        return self._address

    def close(self):
        self.create_protocol = None

    async def wait_closed(self):
        pass


class _Transport(asyncio.Transport):
    """One end of a connection. All messages fit into the kernel's buffers."""

    def __init__(self, loop, sock, protocol):
        super().__init__()
        self._loop = loop
        self._socket = sock
        self._protocol = protocol
        self._is_closing = False
        protocol.connection_made(self)
        self.resume_reading()

    def get_protocol(self):
        return self._protocol

    def get_write_buffer_size(self):
        return 0

    def is_closing(self):
        return self._is_closing

    def pause_reading(self):
        self._loop.remove_reader(self._socket)

    def resume_reading(self):
        if not self._is_closing:
            self._loop.add_reader(self._socket, self._read)

    def write(self, data):
        try:
            if data:
                self._socket.send(data)
        except BrokenPipeError:
            self.close()

    def close(self):
        if not self._is_closing:
            self._is_closing = True
            self.pause_reading()
            self._socket.close()
            self._loop.call_soon(self._protocol.connection_lost, None)

    abort = close

    def _read(self):
        if data := self._socket.recv(1 << 16):
            self._protocol.data_received(data)
        else:
            self.close()


class ClusterLoop(ThreadLoop):
    """Runs :class:`Program` objects.

    Attributes:
        true: This loop with the true time, for the networks between the processes.
        connections: The listener and the client's socket of every connection so far.
    """

    def __init__(self, random):
        super().__init__(random)
        self.true = SimpleNamespace(
            time=partial(SimLoop.time, self),
            call_at=partial(SimLoop.call_at, self),
            call_later=self.call_later,
            create_future=self.create_future,
        )
        self.connections = []
        self._listeners = {}

    def time(self):
        process = current()
        return self._now if process is None else process.clock_start + process.clock_rate * self._now

    def call_later(self, delay, callback, *args, context=None):
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(self, when, callback, *args, context=None):
        if process := current():
            when = (when - process.clock_start) / process.clock_rate + _ROUNDING_SECONDS
        return SimLoop.call_at(self, when, callback, *args, context=context)

    def add_signal_handler(self, _number, callback):
        current().on_sigterm = callback

    async def create_server(self, create_protocol, *, sock, **_):
        sock.create_protocol = create_protocol
        self._listeners[sock.getsockname()] = sock
        return sock

    async def create_connection(self, create_protocol, host, port):
        if (listener := self._listeners.get((host, port))) is None:
            raise ConnectionRefusedError
        net = listener.net
        while net.loses(current(), listener.process) or net.loses(listener.process, current()):  # noqa: ASYNC110
            await asyncio.sleep(_SYN_RETRY_SECONDS)
        await asyncio.sleep(net.latency())
        accept = listener.create_protocol
        if accept is None or listener.process.life is Life.DEAD:
            raise ConnectionRefusedError
        ours = TcpSocket(net, current())
        theirs = ours.pair(listener.process)
        self.connections.append((listener, ours))
        net.later(listener.process, lambda: _Transport(self, theirs, accept()))
        protocol = create_protocol()
        return _Transport(self, ours, protocol), protocol

    def afterlife(self, seconds):
        """Also end aiohttp's tasks, which it creates without the loop, and those that a cancelled task starts."""

        async def cancel_all():
            for _ in range(_MAX_CANCELLATIONS):
                if not (tasks := asyncio.all_tasks() - {asyncio.current_task()}):
                    return
                for task in tasks:
                    task.cancel()
                await asyncio.wait(tasks, timeout=seconds / _MAX_CANCELLATIONS)

        self.set_exception_handler(lambda *_: None)
        self._is_over = True
        for process in self.processes:
            self.catch_up(process)
        try:
            self.run_until_complete(cancel_all())
            self.run_until_complete(self.shutdown_asyncgens())
        finally:
            self.close()
