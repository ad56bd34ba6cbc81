"""Measures the cost of ringing a doorbell and its delivery latency between two processes, as between worker and daemon.

The producer process runs this module with the arguments ``RING_FD EVENT_FD LAYERS`` and inherits both file descriptors.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass

from kvferry.common.installation import build_module_command
from kvferry.transfer.native import Doorbell, create_doorbell
from kvferry.transfer.send.doorbell import Kind, announcements

__all__ = ["DoorbellCost", "measure_doorbell"]

_LAYER_SECONDS = 1e-3
_BURST = 8


@dataclass(frozen=True, slots=True)
class DoorbellCost:
    """Doorbell timings in microseconds, each as (median, 99th percentile), over simulated layers of 1 ms.

    Attributes:
        first: Duration of a layer's first ``ring`` call, when CPU caches are cold from computing.
        next: Duration of each of the seven calls that follow immediately.
        heard: Latency from the start of the first call until ``drain`` returns it in the consumer.
    """

    first: tuple[float, float]
    next: tuple[float, float]
    heard: tuple[float, float]


def measure_doorbell(layers: int = 2000) -> DoorbellCost:
    """Time the doorbell over ``layers`` simulated layers of 1 ms. Raises RuntimeError if the producer process fails."""
    ring_fd, event_fd = create_doorbell()
    try:
        doorbell = Doorbell(ring_fd, event_fd)
        command = build_module_command(__name__, str(ring_fd), str(event_fd), str(layers))
        with subprocess.Popen(command, pass_fds=(ring_fd, event_fd), stdout=subprocess.PIPE, text=True) as producer:
            latency = _consume(doorbell, producer)
            assert producer.stdout is not None  # noqa: S101 - for the type checker
            costs = [[float(field) for field in line.split()] for line in producer.stdout]
    finally:
        os.close(ring_fd)
        os.close(event_fd)
    return DoorbellCost(
        _compute_percentiles([cost[0] for cost in costs]),
        _compute_percentiles([item for cost in costs for item in cost[1:]]),
        latency,
    )


def _consume(doorbell: Doorbell, producer: subprocess.Popen[str]) -> tuple[float, float]:
    """Drain the doorbell and return the median and p99 latency, in microseconds, of each layer's first announcement.

    The producer stores its send time in ``push`` and marks the first announcement with ``first_layer`` 0.
    """
    delays: list[float] = []
    while True:
        received = list(announcements(doorbell.drain(1.0)))
        now = time.monotonic_ns()
        delays += [(now - item.push) / 1e3 for item in received if item.kind == Kind.PAGES and item.first_layer == 0]
        if any(item.kind == Kind.LAST for item in received):
            return _compute_percentiles(delays)
        if not received and producer.poll() is not None:
            raise RuntimeError(f"the doorbell producer exited with status {producer.returncode}")


def _produce(doorbell: Doorbell, layers: int) -> None:
    """Spin for 1 ms per layer and announce the layer for eight sequences, then print each call's duration in microseconds."""
    rows: list[list[float]] = []
    for _ in range(layers):
        until = time.perf_counter() + _LAYER_SECONDS
        while time.perf_counter() < until:
            pass
        row = []
        for sequence in range(_BURST):
            start = time.monotonic_ns()
            doorbell.ring(start, sequence, 1, 0, 512, Kind.PAGES)
            row.append((time.monotonic_ns() - start) / 1e3)
        rows.append(row)
    doorbell.ring(0, 0, 0, 0, 0, Kind.LAST)
    print("\n".join(" ".join(f"{cost:.3f}" for cost in row) for row in rows))


def _compute_percentiles(values: Sequence[float]) -> tuple[float, float]:
    ordered = sorted(values)
    return statistics.median(ordered), ordered[len(ordered) * 99 // 100]


if __name__ == "__main__":
    _produce(Doorbell(int(sys.argv[1]), int(sys.argv[2])), int(sys.argv[3]))
