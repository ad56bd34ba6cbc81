"""Receives KV straight into a decode rank's cache by RDMA or NIXL, or passes the load on to be staged in host memory.

If the cache has several *views*, which are sets of arrays with one layout, a load runs one transfer per view concurrently.
Whatever those transfers cannot carry is staged afterwards.

With ``auto``, a load may first run :mod:`.trials`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial

from msgspec.structs import replace

from kvferry.errors import ConfigError, KvferryError
from kvferry.transfer.exchange import messages as m
from kvferry.transfer.exchange.reading import WHERE
from kvferry.types import DevicePath, RequestId
from kvferry.workers.handoff.credits import BlockCredits, Credit, Head, PartlyDirectCredits
from kvferry.workers.handoff.direct.attempt import (
    identify_peers,
)
from kvferry.workers.handoff.direct.choice import Choice
from kvferry.workers.handoff.direct.paths import DirectPaths
from kvferry.workers.handoff.direct.speeds import PathSpeeds
from kvferry.workers.handoff.direct.transfers import DirectTransfers
from kvferry.workers.handoff.direct.trials import Survey, Trials
from kvferry.workers.handoff.link import Outbox
from kvferry.workers.handoff.receiver import Incoming, Receiver


class _Part(Incoming):
    """One GPU-to-GPU transfer of a KV load. A load has one for each set of cache arrays that share a layout.

    If neither RDMA nor NIXL can carry it, its KV goes through host memory after the load's other transfers have ended.
    """


class DirectReceiver:
    """Receives KV straight into the engine's cache by RDMA or NIXL, where that is possible.

    Otherwise it delegates to ``staged``, which has the same interface and receives through host memory.

    Calls must not overlap, so make every call through ``outbox.serial.run``, which runs them one at a time.
    """

    def __init__(self, paths: DirectPaths, staged: Receiver, outbox: Outbox, loop: asyncio.AbstractEventLoop) -> None:
        self._paths = paths
        self._staged = staged
        self._outbox = outbox
        self._loop = loop
        speeds = PathSpeeds()
        self._transfers = DirectTransfers(paths, outbox, loop, stage=self._stage, on_restart=speeds.forget)
        self._trials = Trials(speeds, paths, self._transfers, outbox, loop.time)
        # If a KV cache's tensors differ in cache group or layout, a load needs one transfer for each kind. This maps each such
        # load to its unfinished transfers, and any load to its running trial.
        self._parts: dict[Incoming, set[Incoming]] = {}

    def start_session(self) -> list[m.Exposed]:
        return self._transfers.start_session()

    def add_exports(self) -> list[m.Exposed]:
        return self._transfers.add_exports()

    def borrow_timings(self, message: m.Timings) -> None:
        self._trials.borrow_timings(message)

    def load(self, load: Incoming) -> None:
        plan = load.plan
        if plan is None or plan.is_spent or load.after is None or load.error or load.has_ended or self._outbox.link is None:
            self._staged.load(load)
        elif load.is_staged:
            self._stage(load, Choice(DevicePath.STAGED, why="the receiver asked for it"))
        elif isinstance(plan, BlockCredits | PartlyDirectCredits):
            whole = _list_whole(plan)
            if self._paths.is_required or not self._paths.caches or not whole:
                self._send(load, whole)
            else:
                self._continue_survey(self._trials.create_survey(load, plan, whole), whole)
        else:
            self._stage(load, self._transfers.choosers[0].fall_back("a resharded hand-off is packed in host memory"))

    def abort(self, load: Incoming, error: KvferryError) -> None:
        if load in self._parts:
            load.error = load.error or error
            for part in list(self._parts[load]):
                if self._transfers.is_running(part) or not isinstance(part, _Part):
                    self.abort(part, error)
        elif self._transfers.is_running(load):
            self._transfers.abort(load, error)
        else:
            self._staged.abort(load, error)

    def abort_all(self, error: KvferryError) -> None:
        """Fail all loads, because the sidecar session has ended."""
        self._transfers.abort_all(error)
        self._staged.abort_all(error)

    def handle(self, message: m.Answer | m.Arrived) -> None:
        if isinstance(message, m.Answer) and self._transfers.expects(message):
            self._transfers.handle(message)
        else:
            self._staged.handle(message)

    def _continue_survey(self, survey: Survey, whole: Sequence[Credit]) -> None:
        """Start a load's next trial, or else send its remaining blocks ``whole``."""
        if (trial := self._trials.plan_next(survey, whole)) is not None:
            self._start_trial(survey, *trial)
            return
        if DevicePath.STAGED in survey.tried:
            whole = [_mark_after_trial(each) for each in whole]
        self._send(survey.load, whole)

    def _start_trial(self, survey: Survey, path: DevicePath, head: Head) -> None:
        load = survey.load
        kind = Incoming if path is DevicePath.STAGED else _Part
        part = kind(
            RequestId(f"{load.name}#t{len(survey.tried)}"),
            head,
            load.watched,
            load.after,
            on_end=partial(self._end_trial, survey, path),
            on_held=partial(self._hold_part, load),
            checks_size=load.checks_size,
            order=(path, DevicePath.STAGED),
        )
        self._parts[load] = {part}
        self._trials.start_timer(part)
        if path is DevicePath.STAGED:
            self._staged.load(part)
        else:
            self._transfers.start(part, head.get_whole())

    def _end_trial(self, survey: Survey, path: DevicePath, part: Incoming) -> None:
        load = survey.load
        del self._parts[load]
        load.error = load.error or part.error
        load.reports += part.reports
        if load.error is not None:
            self._staged.load(load)
            return
        self._trials.record(survey, path, part)
        self._continue_survey(survey, _list_whole(survey.plan))

    def _send(self, load: Incoming, whole: Sequence[Credit]) -> None:
        if isinstance(load.plan, BlockCredits):
            self._transfers.start(load, whole[0])
        else:
            self._split(load, whole)

    def _split(self, load: Incoming, whole: Sequence[Credit]) -> None:
        """Split a KV load into concurrent GPU-to-GPU transfers, one for each set of cache arrays that share a layout.

        ``whole`` describes the blocks to receive for each set. If the first set can use neither RDMA nor NIXL, the load goes
        through host memory unsplit, so that it can overlap with the prefill. A split load would start its transfers through host
        memory only after all its GPU-to-GPU transfers had ended.
        """
        choice = Choice(DevicePath.STAGED, why="none of its arrays can take a direct path")
        for first in whole[:1]:
            chooser = self._transfers.choosers[first.view]
            choice = chooser.choose(identify_peers(first), first.num_slots, self._loop.time(), load.order)
        if choice.path is None or choice.path is DevicePath.STAGED:
            self._stage(load, choice)
            return
        make_part = partial(
            _Part, plan=load.plan, watched=load.watched, after=load.after, checks_size=load.checks_size, order=load.order
        )
        on_end = partial(self._end_part, load)
        on_held = partial(self._hold_part, load)
        parts = {make_part(RequestId(f"{load.name}#v{each.view}"), on_end=on_end, on_held=on_held): each for each in whole}
        self._parts[load] = set(parts)
        for part, credit in parts.items():
            if load.error is None:
                self._transfers.start(part, credit)
            else:
                on_end(part)

    def _stage(self, load: Incoming, choice: Choice) -> None:
        if choice.path is None:
            what = f"device_path is {self._paths.setting.value}, which cannot be used"
            hint = "With auto, it would be staged."
            load.error = ConfigError(what, where=WHERE, why=choice.why, hint=hint)
        elif choice.why and isinstance(load.plan, BlockCredits | PartlyDirectCredits):
            load.plan.explain(f"staged, because {choice.why}"[: m.MAX_DETAIL])
        if isinstance(load, _Part):
            load.on_end(load)
        else:
            self._staged.load(load)

    def _hold_part(self, load: Incoming, part: Incoming) -> None:
        assert part.error is not None  # noqa: S101 - only a failed load is held
        self.abort(load, part.error)
        on_held = load.on_held
        load.on_held = None
        if on_held is not None:
            on_held(load)

    def _end_part(self, load: Incoming, part: Incoming) -> None:
        """Handle the end of ``part``, one of the concurrent GPU-to-GPU transfers that make up the KV load ``load``.

        Once all of them have succeeded, any KV that they did not cover is fetched through host memory.
        """
        if part.error is not None and load.error is None:
            self.abort(load, part.error)
        load.reports += part.reports
        self._parts[load].remove(part)
        if not self._parts[load]:
            del self._parts[load]
            self._staged.load(load)


def _list_whole(plan: BlockCredits | PartlyDirectCredits) -> list[Credit]:
    return [plan.get_whole()] if isinstance(plan, BlockCredits) else plan.list_whole()


def _mark_after_trial(credit: Credit) -> Credit:
    sources = tuple((address, replace(request, follows_trial=True)) for address, request in credit.sources)
    return replace(credit, sources=sources)
