"""What both direct paths share: a rank's memory as its peers address it, and the checks of its holds and reports."""

from __future__ import annotations

import re

import numpy as np

from kvferry.layout import Axis
from kvferry.types import DevicePath, Path
from tests.sim.data_net import Violation
from tests.sim.handoff.plan import Health
from tests.sim.loop import Life, current

_CAP = re.compile("an earlier direct transfer from this peer has not ended|direct transfers (hold|are writing)")
_PATHS = {DevicePath.RDMA: Path.RDMA_DIRECT, DevicePath.NIXL: Path.NIXL}
_MAX_UNFLUSHED_SECONDS = 0.2
# The grace before a hold, vLLM's pause after a prefill's crash, the last use of the blocks, and the gap between idle steps.
_MAX_REPORT_SECONDS = 4.0


class DirectMemory:
    """The allocations of ``rank``'s cache map, by address. Every write is checked against what the rank is loading."""

    def __init__(self, rank, cache):
        self._rank = rank
        self._process = current()
        self._allocations = [(each.ctypes.data, each) for each in cache.allocations]
        self._unflushed = []

    def read(self, addresses, sizes):
        located = map(self._locate, addresses.tolist(), sizes.tolist())
        return [memory[start:end].copy() for memory, start, end in located]

    def write(self, addresses, payload, health, actor):
        rank = self._rank
        blocks = set()
        if health is Health.DROPS or self._process.life is Life.DEAD:
            return
        stride = rank.layout.strides[Axis.BLOCK]
        for address, data in zip(addresses.tolist(), payload, strict=True):
            memory, start, end = self._locate(address, len(data))
            if self.is_spare(address):
                Violation(f"{actor} writes the spare block of {rank.name}")
            blocks.update(page % rank.layout.blocks for page in range(start // stride, -(-end // stride)))
            memory[start:end] = np.roll(data, 1) + 1 if health is Health.GARBLES else data
        rank.require_blocks(blocks, actor, is_write=True)
        if any(rank.in_use[block] for block in blocks):
            Violation(f"{actor} writes blocks of {rank.name} that a kernel still uses")

    def post(self, addresses, payload, health):
        """Accept an RDMA write, which reaches the memory only at the next flush, or by itself some time later."""
        world = self._rank.world
        self._unflushed.append(write := (addresses, payload, health, "an RDMA write"))
        world.control.at(world.loop.time() + world.data.chance.random() * _MAX_UNFLUSHED_SECONDS, None, self._drain, write)

    def is_spare(self, address):
        return self._locate(int(address), 1)[0] is self._allocations[-1][1]

    def flush(self):
        if self._unflushed:
            self._drain(self._unflushed[-1])

    def _drain(self, last):
        while any(write is last for write in self._unflushed):
            self.write(*self._unflushed.pop(0))

    def _locate(self, address, size):
        for base, memory in self._allocations:
            if base <= address <= base + len(memory) - size:
                return memory, address - base, address - base + size
        raise Violation(f"a direct transfer accesses memory that {self._rank.name} has not registered")


def find_health(path, source, target, addresses):
    """Return how a transfer from the ``addresses`` of rank ``source`` behaves."""
    health = Health.combine(source.get_health(path), target.get_health(path))
    if health is Health.BREAKS:
        return Health.WORKS if source.direct_memory.is_spare(addresses[0]) else Health.FAILS
    return health


def check_holds(rank, holds):
    """One load may be of any size. Several hold at most half of the cache."""
    if len(holds.loads) > 1 and 2 * sum(load.num_blocks for load in holds.loads) > rank.layout.blocks:
        Violation(f"the holds of {rank.name} exceed their cap")


def expect_report(rank, load):
    """Require that the engine soon learns of a load that has just failed, unless the engine is frozen meanwhile."""
    process = current()
    since = rank.loop.time()
    request = re.match(r"r\d+", load.name)[0] + "-decode"

    def check():
        if request in rank.loading and process.woken_at < since:
            Violation(f"the failure of {request} was not reported on {rank.name}")

    rank.loop.call_later(_MAX_REPORT_SECONDS, check)


def check_path(plan, source, target, report):
    """Check that a report from engine ``source`` to ``target`` names the best path, or says why it does not."""
    if target.device_path is DevicePath.STAGED or not report.bytes:
        return
    best = _find_best_path(source, target) if plan.is_healthy else None
    if plan.size_classes and target.device_path is DevicePath.AUTO:
        return  # Any path may be on trial. test_fastest_path.py checks these choices.
    if report.path in _PATHS.values():
        if best is DevicePath.RDMA and report.path is not Path.RDMA_DIRECT:
            Violation(f"{report.request} took the path {report.path.value} although RDMA works")
        if report.path is not _PATHS.get(target.device_path, report.path):
            Violation(f"{report.request} took the path {report.path.value} although another is required")
    elif "staged, because" not in report.detail:
        Violation(f"the staging of {report.request} was not reported")
    elif not _CAP.search(report.detail):
        if target.device_path is not DevicePath.AUTO:
            Violation(f"{report.request} was staged although its path is required")
        elif best is not None:
            Violation(f"{report.request} was staged although a direct path works: {report.detail}")


def may_fail(source, target):
    """Return whether ``target`` requires a broken path, or a path may break after one of several sources has released its KV."""
    if target.device_path in _PATHS:
        return _find_best_path(source, target) is None
    return source.num_ranks > 1 and any(spec.get_health(path) is Health.BREAKS for spec in (source, target) for path in _PATHS)


def _find_best_path(source, target):
    return next((path for path in _PATHS if source.get_health(path) is target.get_health(path) is Health.WORKS), None)
