"""Applies :mod:`.speeds` to the loads of a rank with ``auto``: cuts their trials, times them, and shares the results.

A load runs its *trials* first, one after another. Each sends a few of its blocks over one path.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from functools import partial

from msgspec import Struct, field

from kvferry.common import logs
from kvferry.common.protocol.links import format_rate
from kvferry.transfer.exchange import messages as m
from kvferry.types import DevicePath
from kvferry.workers.handoff.credits import BlockCredits, Credit, Head, PartlyDirectCredits
from kvferry.workers.handoff.direct.attempt import (
    identify_peers,
    name_peers,
)
from kvferry.workers.handoff.direct.paths import DirectPaths
from kvferry.workers.handoff.direct.speeds import PathSpeeds, Trial, is_representative, is_timed
from kvferry.workers.handoff.direct.timing import LoadTimer
from kvferry.workers.handoff.direct.transfers import DirectTransfers
from kvferry.workers.handoff.link import Outbox
from kvferry.workers.handoff.receiver import Incoming

log = logging.getLogger(__name__)

# A path gets no trials while this many test patterns are in flight on it, because each one that hangs delays or fails a load.
_MAX_TRIAL_PROBES = 2


class Survey(Struct, eq=False):
    """The trials of a load of ``num_bytes``. ``failed`` has the paths whose trial gave no rate."""

    load: Incoming
    plan: BlockCredits | PartlyDirectCredits
    source: str
    num_bytes: int
    tried: list[DevicePath] = field(default_factory=list)
    failed: set[DevicePath] = field(default_factory=set)
    timings: list[m.Timing] = field(default_factory=list)


class Trials:
    """Plans and records a rank's trials. The caller runs them, and makes every call through ``outbox.serial.run``."""

    def __init__(
        self, speeds: PathSpeeds, paths: DirectPaths, transfers: DirectTransfers, outbox: Outbox, now: Callable[[], float]
    ) -> None:
        self._speeds = speeds
        self._paths = paths
        self._transfers = transfers
        self._outbox = outbox
        self._now = now

    def borrow_timings(self, message: m.Timings) -> None:
        for each in message.timings:
            self._speeds.borrow(each.source, each.load_bytes, Trial(each.path, each.num_bytes), each.rate)

    def create_survey(self, load: Incoming, plan: BlockCredits | PartlyDirectCredits, whole: Sequence[Credit]) -> Survey:
        return Survey(load, plan, name_peers(whole[0]), self._count_missing_bytes(whole))

    def plan_next(self, survey: Survey, whole: Sequence[Credit]) -> tuple[DevicePath, Head] | None:
        """Return the path and blocks of a load's next trial.

        If it has none, order the paths for its remaining blocks ``whole``, and have their transfer timed.
        """
        load = survey.load
        first = whole[0]
        peers = identify_peers(first)
        direct = self._transfers.choosers[first.view].list_usable(peers, first.num_slots, self._now())
        usable = [*direct, DevicePath.STAGED]
        probed = self._transfers.list_probed_paths(peers)
        candidates = [path for path in usable if path not in survey.failed and probed.count(path) < _MAX_TRIAL_PROBES]
        trial = self._speeds.choose_trial(survey.source, survey.num_bytes, candidates, first.sources[0][1].name, survey.tried)
        load.order = self._speeds.choose_order(survey.source, survey.num_bytes, usable)
        if trial is not None:
            num_blocks = math.ceil(trial.num_bytes / self._get_block_bytes(first))
            if (head := survey.plan.cut_head(num_blocks)) is not None:
                survey.tried.append(trial.path)
                return trial.path, head
            load.order = tuple(sorted(load.order, key=lambda path: path is not trial.path))
        if direct and is_timed(survey.num_bytes):
            if is_representative(self._count_missing_bytes(whole), survey.num_bytes):
                self.start_timer(load)
            load.on_end = partial(self._record_speed, survey, len(load.reports), load.on_end)
        return None

    def record(self, survey: Survey, path: DevicePath, part: Incoming) -> None:
        """Record a trial that has ended without an error. If it has no reports, it has found its path broken."""
        if part.reports and isinstance(survey.plan, BlockCredits) and isinstance(part.plan, BlockCredits):
            survey.plan.skip_head(part.plan)
        if part.timer is not None and (measured := part.timer.measure(part.reports)):
            _, rate = measured
            num_bytes = min(survey.num_bytes, sum(report.bytes for report in part.reports))
            self._speeds.add_trial(survey.source, survey.num_bytes, Trial(path, num_bytes), rate)
            survey.timings.append(m.Timing(survey.source, survey.num_bytes, path, num_bytes, rate))
        else:
            survey.failed.add(path)

    def start_timer(self, load: Incoming) -> None:
        assert load.after is not None  # noqa: S101 - other loads are staged
        timer = load.timer = LoadTimer(self._now)
        self._paths.copier.wait(load.after).add_done_callback(lambda _: timer.note_writable())

    def _record_speed(self, survey: Survey, first_report: int, on_end: Callable[[Incoming], None], load: Incoming) -> None:
        if load.error is None and load.timer is not None and (measured := load.timer.measure(load.reports[first_report:])):
            path, rate = measured
            if self._speeds.add(survey.source, survey.num_bytes, path, rate):
                fields = logs.shown(path=path.value, source=survey.source, bytes=survey.num_bytes, rate=format_rate(rate))
                log.info("switching to a faster path for loads of this size: %s", fields)
            survey.timings.append(m.Timing(survey.source, survey.num_bytes, path, survey.num_bytes, rate))
        if survey.tried:
            self._outbox.post(m.Timings(tuple(survey.timings)))
        on_end(load)

    def _count_missing_bytes(self, whole: Sequence[Credit]) -> int:
        return sum(each.num_slots * self._get_block_bytes(each) for each in whole)

    def _get_block_bytes(self, credit: Credit) -> int:
        return self._paths.caches[credit.view].layout.block_bytes
