"""Measures a shaped link with bare sockets, to show that it has the intended limits and that the CPUs can fill it."""

from __future__ import annotations

import contextlib
import itertools
import selectors
import socket
import statistics
import time
from collections.abc import Iterator
from dataclasses import dataclass

from tests.benchmarks.network.network import Network

NUM_FLOWS = 24

_NUM_PINGS = 21
_CHUNK_BYTES = 256 << 10
_TIMEOUT_SECONDS = 10.0


@dataclass(frozen=True, slots=True)
class Calibration:
    """The idle round-trip time, and the shares of the link's rate that one flow and ``NUM_FLOWS`` flows reach."""

    round_trip_ms: float
    one_flow_share: float
    many_flows_share: float


def calibrate(network: Network, rate: int, seconds: float = 1.0) -> Calibration:
    """Measure each throughput for ``seconds``. ``rate`` is in bytes per second."""
    return Calibration(
        round_trip_ms=_measure_round_trip(network) * 1e3,
        one_flow_share=_measure_throughput(network, 1, seconds) / rate,
        many_flows_share=_measure_throughput(network, NUM_FLOWS, seconds) / rate,
    )


def _measure_round_trip(network: Network) -> float:
    samples = []
    with _connect(network, 1) as [(sender, receiver)]:
        for _ in range(_NUM_PINGS):
            started = time.monotonic()
            receiver.send(b"?")
            sender.send(sender.recv(1))
            receiver.recv(1)
            samples.append(time.monotonic() - started)
    return statistics.median(samples)


def _measure_throughput(network: Network, num_flows: int, seconds: float) -> float:
    with _connect(network, num_flows) as flows, selectors.DefaultSelector() as selector:
        for sender, receiver in flows:
            selector.register(sender, selectors.EVENT_WRITE, sender)
            selector.register(receiver, selectors.EVENT_READ, receiver)
        return _stream(selector, seconds)


def _stream(selector: selectors.BaseSelector, seconds: float) -> float:
    """Keep all flows busy, and return the bytes received per second."""
    buffer = bytearray(_CHUNK_BYTES)
    num_bytes = 0
    started = time.monotonic()
    while (elapsed := time.monotonic() - started) < seconds:
        for key, _ in selector.select(seconds - elapsed):
            if key.events == selectors.EVENT_WRITE:
                key.data.send(buffer)
            else:
                num_bytes += key.data.recv_into(buffer)
    return num_bytes / elapsed


@contextlib.contextmanager
def _connect(network: Network, num_flows: int) -> Iterator[list[tuple[socket.socket, socket.socket]]]:
    """Yield the sending and the receiving socket of each flow. The senders take turns."""
    with contextlib.ExitStack() as stack:
        with network.receiver.namespace.entered():
            listener = stack.enter_context(socket.create_server((network.receiver.address, 0)))
        flows = []
        for host in itertools.islice(itertools.cycle(network.senders), num_flows):
            with host.namespace.entered():
                sender = stack.enter_context(socket.create_connection(listener.getsockname(), _TIMEOUT_SECONDS))
            receiver = stack.enter_context(listener.accept()[0])
            flows.append((sender, receiver))
        yield flows
