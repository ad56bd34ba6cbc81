"""A world whose paths have the speeds of GPU hosts. The rates are assumptions, in GB/s for one rank."""

from __future__ import annotations

import asyncio
import re
from collections import Counter, defaultdict
from dataclasses import dataclass
from unittest import mock

from kvferry.types import DevicePath, Path
from kvferry.workers.device.slots import Purpose
from kvferry.workers.handoff.memory import StagedMemory
from tests.sim.data_net import SimLink
from tests.sim.handoff import world
from tests.sim.handoff.plan import EngineSpec, Plan

# A simulated byte stands for this many, so that the time of a transfer outweighs that of its messages.
_SCALE = 2e7
_COPY_RATE = 50
_NAMES = {Path.RDMA_DIRECT: "rdma", Path.NIXL: "nixl"}


@dataclass(frozen=True)
class Rates:
    """``staged`` is the rate between the two staging pools, without the copies."""

    staged: float
    rdma: float
    nixl: float


NVLINK_HOST = Rates(staged=40, rdma=45, nixl=270)
TWO_HGX_HOSTS = Rates(staged=45, rdma=45, nixl=40)
SUPER_NODE = Rates(staged=45, rdma=45, nixl=600)
PCIE_SWITCH = Rates(staged=20, rdma=12, nixl=25)
PCIE_ACROSS_SOCKETS = Rates(staged=20, rdma=3, nixl=5)


def make_engine(name, **fields):
    return EngineSpec(name, **{"num_slots": 64, "device_path": DevicePath.AUTO, **fields})


class HostWorld(world.World):
    """Serves one request at a time. ``find_rates(source, target, number)`` describes two ranks during a request.

    Attributes:
        taken: The path of each request, by the names of the prefill engine and the decode rank.
        num_prefetches: By request, the copies to host memory that no reader had asked for.
    """

    def __init__(self, engines, find_rates, num_requests=14, **fields):
        fields = {"prompt_tokens": (13, 16), "cached": 0.0, "arrival_seconds": 0.0, "size_classes": (1,), **fields}
        super().__init__(Plan(0, tuple(engines), num_requests=num_requests, **fields))
        self.taken = defaultdict(dict)
        self.details = set()
        self.num_bytes = Counter()
        self.num_prefetches = Counter()
        self.number = 0
        self._find_rates = find_rates
        self._turn = asyncio.Lock()

    def list_paths(self, source="prefill", target="decode.0"):
        return list(self.taken[source, target].values())

    def time_transfer(self, path, source, target, num_bytes):
        rate = getattr(self._find_rates(source, target, self.number), path.value)
        return float(num_bytes) * _SCALE / (rate * 1e9)

    def time_copy(self, rank, num_blocks, random):
        return num_blocks * rank.layout.block_bytes * _SCALE / (_COPY_RATE * 1e9)

    def is_copy_instant(self, random):
        return False

    def check_reports(self, spec, reports):
        for report in sorted(reports, key=lambda report: "#t" not in report.request):  # Trials come first.
            number = int(re.match(r"r(\d+)", report.request)[1])
            self.taken[self._find_spec(report.source).name, report.target.node][number] = _NAMES.get(report.path, "staged")
            self.num_bytes[_NAMES.get(report.path, "staged")] += report.bytes
            self.details.add(report.detail)

    def run(self, max_failures=0):
        def send(link, write, original=SimLink._send):
            seconds = self.time_transfer(DevicePath.STAGED, link.source.rank, link.target.rank, write.nbytes)
            link._last_arrival = max(link._last_arrival, self.loop.time()) + seconds
            original(link, write)

        def lease(memory, purpose, *arguments, original=StagedMemory.lease):
            self.num_prefetches[self.number] += purpose is Purpose.PREFETCH
            return original(memory, purpose, *arguments)

        with (
            mock.patch.object(SimLink, "_send", send),
            mock.patch.object(StagedMemory, "lease", lease),
            mock.patch.object(world, "_HEALTHY_SECONDS", 5.0 * self.plan.num_requests),
        ):
            super().run()
        assert not self.violations
        assert sum(not outcome for outcome in self.outcomes.values()) <= max_failures
        return self

    async def _route(self, number, **options):
        async with self._turn:
            self.number = number
            return await super()._route(number, **options)
