"""A TCP link between two loopback addresses, whose flows the kernel paces as a cloud would."""

import contextlib
import itertools
import socket
import time

import numpy as np

from kvferry.native.status import Status
from kvferry.transfer.protocol.wire import Identity
from kvferry.transfer.transport import Batch, Op, Scope
from kvferry.transfer.transports.tcp import TcpOptions, TcpTransport
from tests.transfer.transports.target_rig import FINGERPRINT, LAYOUT, PATIENCE, address
from tests.transfer.transports.transport_rig import RealEnds, offsets

SO_MAX_PACING_RATE = 47
WRITE_BYTES = 4 << 20
NUM_WRITES = 4


class SkippingClock:
    skipped = 0.0

    def now(self):
        return time.monotonic() + self.skipped


class PacedLink(contextlib.ExitStack):
    def __init__(self, directory, flow_rate, max_streams=32, sources=("127.0.0.2",), congestion=None, min_streams=2):
        super().__init__()
        self.sockets = []
        self.clock = SkippingClock()
        self.nbytes = 0
        self._ids = itertools.count(1)
        self._pending = {}
        self._ends = RealEnds(NUM_WRITES * WRITE_BYTES, directory, "tcp", listen="127.0.0.1")
        self.callback(self._ends.close)
        self._ends.open_window(1, 1, offsets(0), offsets(NUM_WRITES * WRITE_BYTES))

        def pace(_, sock):
            if congestion:
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, congestion.encode())
            sock.setsockopt(socket.SOL_SOCKET, SO_MAX_PACING_RATE, int(flow_rate))
            self.sockets.append(self.enter_context(sock.dup()))

        options = TcpOptions(min_streams, sources=sources, on_connect=pace, max_streams=max_streams)
        transport = TcpTransport(Identity(address("source"), LAYOUT, FINGERPRINT), self._ends.ours, options, self.clock)
        self.callback(transport.close)
        self.link = transport.connect(self._ends.peer.endpoint, address("target"), PATIENCE)

    def write(self, start, num_bytes):
        batch = next(self._ids)
        written = self._pending[batch] = slice(start, start + num_bytes)
        self._ends.far[written] = 0
        extent = (offsets(start), offsets(start), offsets(num_bytes))
        assert self.link.submit(Batch(batch, Op.WRITE, *extent, Scope(1, 1), batch.to_bytes(16, "little")))

    def send_until(self, condition):
        """Keep the link busy, and verify each write."""

        def refill():
            for start in set(range(0, NUM_WRITES * WRITE_BYTES, WRITE_BYTES)) - {each.start for each in self._pending.values()}:
                self.write(start, WRITE_BYTES)
            return condition()

        self.poll_until(refill)

    def poll_until(self, condition):
        deadline = time.monotonic() + PATIENCE
        while not condition():
            assert time.monotonic() < deadline, self.link.left()
            for done in self.link.poll(0.01):
                assert done.status is Status.OK
                written = self._pending.pop(done.batch)
                assert np.array_equal(self._ends.near[written], self._ends.far[written])
                self.nbytes += written.stop - written.start

    def drain(self):
        self.poll_until(lambda: not self._pending)
