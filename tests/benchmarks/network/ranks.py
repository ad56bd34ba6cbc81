"""Ranks with many hand-offs in flight: the interface that all contenders have, and kvferry's implementation."""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Collection, Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple

from kvferry.bench.handoff.drivers.meter import serve_calls
from kvferry.bench.handoff.drivers.rank import Rank
from kvferry.bench.transfer.child import report_failures
from kvferry.types import BlockId, RequestId

POLL_SECONDS = 0.001


class Handoff(NamedTuple):
    """A prompt's blocks on both ends. It is requested from sender number ``sender``, ``arrival`` seconds into the round."""

    name: RequestId
    arrival: float
    sender: int
    source: tuple[BlockId, ...]
    target: tuple[BlockId, ...]


class ConcurrentRank(ABC):
    """A rank of a sender or of the receiver."""

    @abstractmethod
    def locate(self) -> object:
        """Return what the receiver needs to reach this rank."""

    @abstractmethod
    def connect(self, senders: Sequence[Sequence[Any]]) -> None:
        """Give the receiver the result of ``locate`` for each rank of each sender."""

    @abstractmethod
    def offer(self, handoffs: Sequence[Handoff]) -> None:
        """Make a sender's prompts available."""

    @abstractmethod
    def wait_until_sent(self) -> None:
        """Do what a sender's engine thread has to do while the offered prompts are read."""

    @abstractmethod
    def start_load(self, handoff: Handoff) -> None:
        """Request a prompt's KV without waiting for it."""

    @abstractmethod
    def poll_loads(self) -> Collection[str]:
        """Wait for at most ``POLL_SECONDS``, and return the names of the loads that have ended since the last call."""

    def replay(self, handoffs: Sequence[Handoff], start: float) -> list[float]:
        """Request each hand-off at its arrival. Return when each ended, in seconds since the monotonic time ``start``."""
        upcoming = deque(handoffs)
        ends: dict[str, float] = {}
        while len(ends) < len(handoffs):
            if upcoming and time.monotonic() >= start + upcoming[0].arrival:
                self.start_load(upcoming.popleft())
            for name in self.poll_loads():
                ends[name] = time.monotonic() - start
        return [ends[handoff.name] for handoff in handoffs]


class KvferryRank(Rank, ConcurrentRank):
    def connect(self, senders: Sequence[Sequence[tuple[str, int]]]) -> None:
        self._addresses = [tuple(address for address, _ in ranks) for ranks in senders]

    def offer(self, handoffs: Sequence[Handoff]) -> None:
        for handoff in handoffs:
            self.prefill(handoff.name, handoff.source)

    def start_load(self, handoff: Handoff) -> None:
        load = self._create_load(handoff.name, handoff.target, self._addresses[handoff.sender], early=False)
        self._agent.load([load])

    def poll_loads(self) -> Collection[str]:
        time.sleep(POLL_SECONDS)
        finished = self._agent.take_finished([])
        if finished.failed:
            raise RuntimeError("a hand-off failed")
        return finished.received


def run_concurrent_rank(create: Callable[[], ConcurrentRank], log: Path, pipe: Connection) -> None:
    with report_failures(log, pipe):
        serve_calls(create(), pipe)
