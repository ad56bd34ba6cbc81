"""What the contenders measure."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

from kvferry.bench.handoff.drivers.meter import Usage

KVFERRY = "kvferry"
BASELINE = "baseline"
SETTLE_SECONDS = 0.005
"""The pause after each hand-off, so that the next one finds all threads asleep, as it would at a real request rate."""


class Contender(NamedTuple):
    """An implementation and where its KV cache is. ``direct_path`` is the value of a direct DevicePath, if it uses one."""

    impl: str
    is_staged: bool = False
    direct_path: str = ""

    @property
    def has_device_cache(self) -> bool:
        return self.is_staged or bool(self.direct_path)

    def __str__(self) -> str:
        return f"{self.impl} {self.direct_path or 'staged'}" if self.has_device_cache else self.impl


class Dispatch(Enum):
    """When the decode engine requests the KV."""

    SEQUENTIAL = "sequential"
    """After the prefill. Timing starts with the request, so it includes every control message."""
    CONCURRENT = "concurrent"
    """During the prefill, whose layers become ready all at once. Timing starts then."""
    LAYERWISE = "layerwise"
    """During the prefill, whose layers become ready one by one. Timing starts with the last."""


@dataclass(frozen=True, slots=True)
class Sample:
    """One batch of hand-offs. Pairs are (sending sidecar, receiving sidecar), and are empty without sidecars.

    Attributes:
        seconds: The elapsed time of each hand-off, until the last rank is notified.
        usage: The batch's total over all processes.
        cpu_seconds: The batch's total per sidecar, as is ``gil_seconds``.
        notify_seconds: From the batch's last arrival until the last rank was notified. None if no sidecar sees it.
    """

    seconds: tuple[float, ...]
    usage: Usage
    cpu_seconds: tuple[float, ...] = ()
    gil_seconds: tuple[float, ...] = ()
    notify_seconds: float | None = 0.0
