"""Calls the same method in several rank processes."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from kvferry.bench.handoff.drivers.meter import Usage, sum_usage
from kvferry.bench.transfer.processes import Child


@dataclass(frozen=True, slots=True)
class RankGroup:
    """Processes that run ``serve_calls``. Collecting their results raises PairError if one has failed."""

    children: Sequence[Child]

    def send(self, method: str, *arguments: object) -> None:
        for child in self.children:
            with contextlib.suppress(OSError):  # If the child has exited, reading its reply reports the cause.
                child.orders.send((method, *arguments))

    def collect(self) -> list[Any]:
        return [child.answer() for child in self.children]

    def call(self, method: str, *arguments: object) -> list[Any]:
        self.send(method, *arguments)
        return self.collect()

    def read_usage(self) -> Usage:
        return sum_usage(self.call("read_usage"))
