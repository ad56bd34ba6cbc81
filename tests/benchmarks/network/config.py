"""Options of ``python -m tests.benchmarks network``."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum

from kvferry.bench.handoff.config import BenchHandoffConfig
from kvferry.bench.transfer.config import BenchPeer
from kvferry.common.options import option, some_of
from kvferry.common.values import parse_rate


class BenchLink(Enum):
    """A kind of shaped link."""

    SHARED = "shared"
    PER_FLOW = "per-flow"
    DELAYED = "delayed"
    INCAST = "incast"


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class BenchNetworkConfig(BenchHandoffConfig):
    """Measure concurrent hand-offs of the first of --models over shaped links. It needs root."""

    links: tuple[BenchLink, ...] = option(
        tuple(BenchLink),
        "TCP links between network namespaces: one limit for all flows, a sixteenth of it for each flow, a round trip of 2 ms, "
        "or four senders.",
        some_of(*BenchLink),
        group="transport",
    )
    link_rate: int = option(
        125_000_000,
        "Rate of the --links, such as 1Gbit or 125MB/s. The hand-offs of a round are sized to fill it for 2 s.",
        parse_rate,
        group="transport",
        metavar="RATE",
        positive=True,
    )

    def warnings(self) -> Iterator[str]:
        yield from self._ignored("on shaped links", "paths", "totals", "compute_ms", *self.get_rdma_options())
        if BenchPeer.NIXL in self.peer:
            yield "--peer nixl has no effect on shaped links; use nixl-tuned"
