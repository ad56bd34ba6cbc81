"""Starts prefill and decode ranks that use NIXL, and measures hand-offs between them."""

from __future__ import annotations

import contextlib
import itertools
import os
import time
from collections.abc import Sequence
from pathlib import Path as FilePath

from kvferry.bench.handoff.drivers.nixl_rank import NixlSpec, run_nixl_rank
from kvferry.bench.handoff.pools import BlockTables
from kvferry.bench.handoff.ranks import RankGroup
from kvferry.bench.handoff.samples import SETTLE_SECONDS, Sample
from kvferry.bench.transfer.memory import Region
from kvferry.bench.transfer.processes import Children
from kvferry.layout import Layout
from kvferry.types import Path

PAUSES = {"nixl-tuned": 0.0, "nixl-paced": 0.001}
"""The seconds between polls of each contender. Busy polling is the fastest. An idle vLLM polls once per millisecond."""

_LEAD_SECONDS = 0.001  # per rank, for the order to reach both ends


class NixlInstances(Children):
    """One process for each of the prefill and decode ``caches``. Methods raise PairError if one fails."""

    def __init__(self, path: Path, layout: Layout, caches: Sequence[Sequence[Region]], directory: FilePath) -> None:
        super().__init__()
        self._path = path
        self._numbers = itertools.count()
        with contextlib.ExitStack() as on_failure:
            on_failure.callback(self.close)
            self._prefill, self._decode = (self._start_ranks(layout, each, directory / "nixl.log") for each in caches)
            for child, peer in zip(self._decode.children, self._prefill.call("locate"), strict=True):
                child.ask(("connect", *peer))
            on_failure.pop_all()

    def measure(self, batch: Sequence[BlockTables], pause: float) -> Sample:
        """Run hand-offs one by one."""
        ranks = RankGroup([*self._prefill.children, *self._decode.children])
        before = ranks.read_usage()
        seconds = tuple(self._hand_off(tables, pause) for tables in batch)
        return Sample(seconds, ranks.read_usage().since(before))

    def _start_ranks(self, layout: Layout, caches: Sequence[Region], log: FilePath) -> RankGroup:
        specs = [NixlSpec(f"kvferry-bench-{cache.fd}", self._path, layout, (os.getpid(), cache.fd), log) for cache in caches]
        return RankGroup([self.start(run_nixl_rank, spec) for spec in specs])

    def _hand_off(self, tables: BlockTables, pause: float) -> float:
        name = f"bench-{next(self._numbers)}"
        source = tables.source.tolist()
        target = tables.target.tolist()
        start = time.monotonic() + _LEAD_SECONDS * len(self._decode.children)
        self._decode.send("load", name, target, source, start, pause)
        self._prefill.send("wait_until_sent", name, start, pause)
        started, ended = zip(*self._decode.collect(), strict=True)
        self._prefill.collect()
        time.sleep(SETTLE_SECONDS)
        return float(max(ended) - min(started))
