"""The interface of a contender: an initiator and a target, each in its own process.

The target listens and the initiator connects to it. Both sides prepare a measurement's batches in advance, and only the calls
returned by the initiator's ``prepare`` are timed.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path as FilePath
from typing import Protocol

from kvferry.bench.transfer.devices import RdmaPort
from kvferry.bench.transfer.memory import Region
from kvferry.bench.transfer.workload import Pages
from kvferry.types import Path

Move = Callable[[], None]
"""Transfers one batch and returns once the initiator sees it complete. It can be called repeatedly."""


@dataclass(frozen=True, slots=True)
class Setup:
    """The resources and settings of one side of a contender.

    Attributes:
        mine: The local region.
        theirs: The remote region, mapped into this process.
        end: The RDMA port to open, or None on other paths.
    """

    path: Path
    mine: Region
    theirs: Region
    directory: FilePath
    threads: int
    streams: int
    end: RdmaPort | None = None


class Initiator(Protocol):
    """The side that starts transfers and whose calls are timed."""

    def connect(self, address: bytes) -> None:
        """Connect to the ``address`` that the target's ``listen`` returned."""

    def prepare(self, number: int, batches: Sequence[Pages]) -> list[Move]:
        """Return one call per batch, and invalidate the previous ones. ``number`` is a unique task ID shared by both sides."""

    def close(self) -> None:
        """Close the connection."""


class Target(Protocol):
    """The passive side of a transfer. It serves requests from its own threads or from ``step``."""

    spins: bool
    """Whether a dedicated thread must call ``step`` in a loop."""

    def listen(self) -> bytes:
        """Start listening for one initiator and return the address."""

    def prepare(self, number: int, batches: Sequence[Pages], turns: int) -> None:
        """Prepare to serve ``batches`` in order, ``turns`` times."""

    def step(self) -> None:
        """Poll briefly for pending work."""

    def close(self) -> None:
        """Stop listening and release resources."""
