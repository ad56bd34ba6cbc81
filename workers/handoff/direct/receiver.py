"""Receives KV straight into a decode rank's cache by RDMA or NIXL, or passes the load on to be staged in host memory.

A transfer into the cache cannot always be stopped, so a load ends only on proof that no more writes can land. For RDMA, the proof
is that the sidecar has responded or has deregistered the cache. For NIXL, it is that every read has ended. Until then a failed
load is *held*: its blocks must not be reused.

If the cache has several *views*, which are sets of arrays with one layout, a load runs one transfer per view concurrently.
Whatever those transfers cannot carry is staged afterwards.

With ``auto``, a load may first run *trials*, one after another, each of which sends a few of its blocks over one path.
"""

from __future__ import annotations

import asyncio
import logging
import math
import secrets
from collections.abc import Callable, Hashable, Sequence
from functools import partial

from msgspec import Struct, field
from msgspec.structs import replace

from kvferry.common import logs
from kvferry.common.protocol.links import format_rate
from kvferry.control import Receive
from kvferry.errors import ConfigError, InternalError, KvferryError, ProtocolError, Stage
from kvferry.transfer.exchange import messages as m
from kvferry.transfer.exchange.direct import UNREACHABLE_SECONDS, is_path_failure, is_rdma_unreachable, make_path_error
from kvferry.transfer.exchange.reading import WHERE
from kvferry.types import BlockId, DevicePath, RequestId
from kvferry.workers.handoff.credits import BlockCredits, Credit, Head, PartlyDirectCredits, Sources
from kvferry.workers.handoff.direct.choice import Choice, PathChooser
from kvferry.workers.handoff.direct.dmabufs import Export
from kvferry.workers.handoff.direct.loans import Lenders
from kvferry.workers.handoff.direct.paths import DirectPaths
from kvferry.workers.handoff.direct.speeds import PathSpeeds, Trial, is_representative, is_timed
from kvferry.workers.handoff.direct.timing import LoadTimer
from kvferry.workers.handoff.link import Link, Outbox
from kvferry.workers.handoff.memory import Copies, when_copied
from kvferry.workers.handoff.receiver import Incoming, Receiver
from kvferry.workers.handoff.sender import new_key

__all__ = ["DirectReceiver"]

log = logging.getLogger(__name__)

_MIN_PROBE_SECONDS = 3.0
_MAX_PROBE_SECONDS = 10.0
_STALLED_SECONDS = 0.5
# If an aborted RDMA or NIXL transfer is still running after this long, the engine is told that its destination blocks cannot be
# reused yet. Most aborts end sooner, within a round trip.
_GRACE_SECONDS = 0.1
# The maximum number of device-to-device transfers for one KV load. RDMA and NIXL may each need three: one that fails because the
# peer has restarted, one of known bytes to test the path again, and one for the KV.
_MAX_ATTEMPTS = 6
# A path gets no trials while this many test patterns are in flight on it, because each one that hangs delays or fails a load.
_MAX_TRIAL_PROBES = 2


class _Part(Incoming):
    """One GPU-to-GPU transfer of a KV load. A load has one for each set of cache arrays that share a layout.

    If neither RDMA nor NIXL can carry it, its KV goes through host memory after the load's other transfers have ended.
    """


class _Survey(Struct, eq=False):
    """The trials of a load of ``num_bytes``. ``failed`` has the paths whose trial gave no rate."""

    load: Incoming
    plan: BlockCredits | PartlyDirectCredits
    source: str
    num_bytes: int
    tried: list[DevicePath] = field(default_factory=list)
    failed: set[DevicePath] = field(default_factory=set)
    timings: list[m.Timing] = field(default_factory=list)


class _Attempt(Struct, eq=False):
    """One RDMA or NIXL transfer into a decode rank's cache.

    It carries either a request's KV, or known bytes that test the transfer path. A test writes to the first block that the KV
    will later fill.
    """

    load: Incoming
    credit: Credit
    chooser: PathChooser
    peers: Hashable
    path: DevicePath
    # The random ID of each prefill rank's registered KV cache. A changed ID reveals that the rank has restarted. The IDs are
    # learned from the probe transfer that tests the RDMA or NIXL path, so this is None for the probe itself.
    tokens: tuple[int, ...] | None
    number: int
    # Whether this RDMA or NIXL path passed a test transfer just before this attempt. If the path then fails anyway, it is
    # suspended instead of being tested again.
    is_verified: bool
    # Templates for the requests for KV to the prefill ranks. Before a request is sent, the transport (RDMA or NIXL) and the ID of
    # the prefill rank's registered KV cache are filled in.
    requests: Sources = ()
    sources: Sources = ()
    blocks: tuple[BlockId, ...] = ()
    num_cached: int = 0
    copies: Copies = field(default_factory=list)
    fill: int = 0
    posted_at: float = 0.0
    reads: dict[int, Callable[[], object]] = field(default_factory=dict)
    num_read: int = 0
    # If the sidecar connection is lost during the transfer, this is the KV cache's RDMA registration with that sidecar. The
    # attempt cannot end until the sidecar has dropped it, because RDMA writes may land until then.
    export: Export | None = None
    answer: m.Answer | None = None
    is_held: bool = False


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
        self._run = outbox.serial.run
        caches = paths.caches
        self._choosers = {
            view: PathChooser(caches[view].spare if caches else 0, is_required=paths.is_required) for view in paths.views
        }
        self._speeds = PathSpeeds()
        self._sharing_link: Link | None = None  # The latest link whose sidecar accepts timings.
        self._lenders = {view: Lenders(cache) for view, cache in caches.items()}
        self._exports: dict[int, Export] = {}
        # If a KV cache's tensors differ in cache group or layout, a load needs one transfer for each kind. This maps each such
        # load to its unfinished transfers, and any load to its running trial.
        self._parts: dict[Incoming, set[Incoming]] = {}
        self._has_session = False
        self._attempts: dict[Incoming, _Attempt] = {}
        self._fills: dict[int, _Attempt] = {}

    def start_session(self, *, has_sidecar: bool) -> list[m.Exposed]:
        """Reset which GPU-to-GPU transports count as usable, because this rank has newly connected to its sidecar.

        Return the messages that tell the sidecar how peers can read this rank's KV cache.
        """
        paths = self._paths
        old = "the rank does not hand off through a sidecar of this release"
        self._exports = dict(paths.exports)
        self._has_session = True
        for chooser in self._choosers.values():
            chooser.reset({path: obstacle if has_sidecar else old for path, obstacle in paths.obstacles.items()})
        if has_sidecar and any(attempt.is_held for attempt in self._attempts.values()):
            self._post_holds()
        return paths.describe() if has_sidecar else []

    def add_exports(self) -> list[m.Exposed]:
        """Start using RDMA for a cache that could be exported to the sidecar only after the rank had attached.

        Returns the messages that tell the sidecar how peers can now read the cache.
        """
        paths = self._paths
        self._exports = paths.exports | self._exports
        for chooser in self._choosers.values():
            chooser.reset(dict(paths.obstacles))
        return paths.describe()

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
                num_bytes = self._count_missing_bytes(whole)
                self._continue_survey(_Survey(load, plan, _name_peers(whole[0]), num_bytes), whole)
        else:
            self._stage(load, self._choosers[0].fall_back("a resharded hand-off is packed in host memory"))

    def abort(self, load: Incoming, error: KvferryError) -> None:
        if load in self._parts:
            load.error = load.error or error
            for part in list(self._parts[load]):
                if part in self._attempts or not isinstance(part, _Part):
                    self.abort(part, error)
        elif (attempt := self._attempts.get(load)) is None:
            self._staged.abort(load, error)
        elif load.error is None:
            load.error = error
            if attempt.fill:
                self._suspect_stall(attempt)
                self._outbox.post(m.Cancel(attempt.fill))
            # Do not wait for the sidecar to confirm the cancellation of a NIXL transfer. Only this rank's own READs write the
            # blocks, so it knows by itself when they have stopped.
            if attempt.path is DevicePath.NIXL:
                self._forget_fill(attempt)
            for cancel in [*(copy.cancel for copy in attempt.copies), *attempt.reads.values()]:
                cancel()
            if attempt.fill or attempt.reads:
                self._loop.call_soon_threadsafe(self._loop.call_later, _GRACE_SECONDS, self._run, self._hold, attempt)
            self._settle(attempt)

    def abort_all(self, error: KvferryError) -> None:
        """Fail all loads, because the sidecar session has ended.

        The sidecar may be frozen and not dead, in which case peers can still write the KV cache through its RDMA registration. A
        load with an RDMA transfer in flight therefore keeps its blocks until the sidecar has dropped that registration or has
        died.
        """
        exports = self._exports
        self._exports = {}
        self._has_session = False
        for attempt in list(self._attempts.values()):
            self.abort(attempt.load, error)
            if attempt.fill and (export := exports.get(attempt.credit.view)) is not None:
                self._forget_fill(attempt)
                attempt.export = export
                export.close().add_done_callback(partial(self._run, self._end_export, attempt))
        self._staged.abort_all(error)

    def handle(self, message: m.Answer | m.Opened | m.Arrived) -> None:
        if not isinstance(message, m.Answer) or (attempt := self._fills.get(message.id)) is None:
            self._staged.handle(message)
        elif message.loan is not None:
            self._read(attempt, message.loan)
        else:
            self._forget_fill(attempt)
            attempt.answer = message
            # If the sidecar's final response arrives while NIXL reads are still running, the KV is incomplete. The load then
            # fails even if the response reports success.
            if attempt.reads:
                error = message.error or ProtocolError("the peer confirmed an unfinished read", where=WHERE)
                if attempt.load.error is None and is_path_failure(error):
                    self._distrust(attempt, error, blames_path=message.blames_path)
                self.abort(attempt.load, error)
            self._settle(attempt)

    # --- Timing the paths ---

    def borrow_timings(self, message: m.Timings) -> None:
        self._sharing_link = self._outbox.link
        for each in message.timings:
            self._speeds.borrow(each.source, each.load_bytes, Trial(each.path, each.num_bytes), each.rate)

    def _continue_survey(self, survey: _Survey, whole: Sequence[Credit]) -> None:
        """Start a load's next trial, or else send its remaining blocks ``whole`` over the fastest path, and time that."""
        load = survey.load
        first = whole[0]
        peers = _identify_peers(first)
        direct = self._choosers[first.view].list_usable(peers, first.num_slots, self._loop.time())
        usable = [*direct, DevicePath.STAGED]
        probed = [each.path for each in self._attempts.values() if each.tokens is None and each.peers == peers]
        candidates = [path for path in usable if path not in survey.failed and probed.count(path) < _MAX_TRIAL_PROBES]
        trial = self._speeds.choose_trial(survey.source, survey.num_bytes, candidates, first.sources[0][1].name, survey.tried)
        load.order = self._speeds.choose_order(survey.source, survey.num_bytes, usable)
        if trial is not None:
            num_blocks = math.ceil(trial.num_bytes / self._get_block_bytes(first))
            if (head := survey.plan.cut_head(num_blocks)) is not None:
                self._start_trial(survey, trial.path, head)
                return
            load.order = tuple(sorted(load.order, key=lambda path: path is not trial.path))
        if direct and is_timed(survey.num_bytes):
            if is_representative(self._count_missing_bytes(whole), survey.num_bytes):
                self._start_timer(load)
            load.on_end = partial(self._record_speed, survey, len(load.reports), load.on_end)
        if DevicePath.STAGED in survey.tried:
            whole = [_mark_after_trial(each) for each in whole]
        self._send(load, whole)

    def _start_trial(self, survey: _Survey, path: DevicePath, head: Head) -> None:
        load = survey.load
        survey.tried.append(path)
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
        self._start_timer(part)
        if path is DevicePath.STAGED:
            self._staged.load(part)
        else:
            credit = head.get_whole()
            self._route(part, credit, _identify_peers(credit), 0)

    def _end_trial(self, survey: _Survey, path: DevicePath, part: Incoming) -> None:
        """Record a trial's rate, and continue its load. A trial without an error or reports has found its path broken."""
        load = survey.load
        del self._parts[load]
        load.error = load.error or part.error
        load.reports += part.reports
        if load.error is not None:
            self._staged.load(load)
            return
        if part.reports and isinstance(survey.plan, BlockCredits) and isinstance(part.plan, BlockCredits):
            survey.plan.skip_head(part.plan)
        if part.timer is not None and (measured := part.timer.measure(part.reports)):
            _, rate = measured
            num_bytes = min(survey.num_bytes, sum(report.bytes for report in part.reports))
            self._speeds.add_trial(survey.source, survey.num_bytes, Trial(path, num_bytes), rate)
            survey.timings.append(m.Timing(survey.source, survey.num_bytes, path, num_bytes, rate))
        else:
            survey.failed.add(path)
        self._continue_survey(survey, _list_whole(survey.plan))

    def _start_timer(self, load: Incoming) -> None:
        assert load.after is not None  # noqa: S101 - other loads are staged
        timer = load.timer = LoadTimer(self._loop.time)
        self._paths.copier.wait(load.after).add_done_callback(lambda _: timer.note_writable())

    def _record_speed(self, survey: _Survey, first_report: int, on_end: Callable[[Incoming], None], load: Incoming) -> None:
        if load.error is None and load.timer is not None and (measured := load.timer.measure(load.reports[first_report:])):
            path, rate = measured
            if self._speeds.add(survey.source, survey.num_bytes, path, rate):
                fields = logs.shown(path=path.value, source=survey.source, bytes=survey.num_bytes, rate=format_rate(rate))
                log.info("switching to a faster path for loads of this size: %s", fields)
            survey.timings.append(m.Timing(survey.source, survey.num_bytes, path, survey.num_bytes, rate))
        if survey.tried and self._outbox.link is self._sharing_link:
            self._outbox.post(m.Timings(tuple(survey.timings)))
        on_end(load)

    def _count_missing_bytes(self, whole: Sequence[Credit]) -> int:
        return sum(each.num_slots * self._get_block_bytes(each) for each in whole)

    def _get_block_bytes(self, credit: Credit) -> int:
        return self._paths.caches[credit.view].layout.block_bytes

    # --- Choosing a load's path and starting its transfer ---

    def _send(self, load: Incoming, whole: Sequence[Credit]) -> None:
        if isinstance(load.plan, BlockCredits):
            self._route(load, whole[0], _identify_peers(whole[0]), 0)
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
            choice = self._choosers[first.view].choose(_identify_peers(first), first.num_slots, self._loop.time(), load.order)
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
                self._route(part, credit, _identify_peers(credit), 0)
            else:
                on_end(part)

    def _route(self, load: Incoming, credit: Credit, peers: Hashable, number: int, verified: DevicePath | None = None) -> None:
        chooser = self._choosers[credit.view]
        choice = chooser.choose(peers, credit.num_slots, self._loop.time(), load.order)
        if number >= _MAX_ATTEMPTS:
            choice = chooser.fall_back("every direct attempt has failed")
        if choice.path is None or choice.path is DevicePath.STAGED:
            self._stage(load, choice)
            return
        attempt = self._attempts[load] = _Attempt(
            load, credit, chooser, peers, choice.path, choice.tokens, number, verified is choice.path
        )
        chooser.count(peers, num_exposed=credit.num_slots)
        missing = _to_tuple(credit.cargo)
        assert load.after is not None  # noqa: S101 - other loads are staged
        if choice.tokens is None:
            attempt.blocks = missing[:1]
            attempt.copies = [self._paths.patterns[credit.view].clear(missing[0], load.after)]
        else:
            granted = credit.with_offset() if chooser.allows_offset(peers, choice.path) else credit
            attempt.blocks = _to_tuple(granted.before) + missing
            attempt.num_cached = len(granted.before)
            attempt.requests = granted.sources
            attempt.copies = [self._paths.copier.wait(load.after)]
        when_copied(attempt.copies, partial(self._run, self._post, attempt))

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

    def _post(self, attempt: _Attempt, error: KvferryError | None) -> None:
        """Ask the prefill ranks, through the sidecar, to start an RDMA or NIXL transfer, unless the load has failed meanwhile.

        This is called once the kernels that last used the destination blocks have finished.
        """
        load = attempt.load
        cache = self._paths.caches[attempt.credit.view]
        attempt.copies = []
        load.error = load.error or error
        if load.error is not None:
            self._settle(attempt)
            return
        attempt.fill = new_key()
        attempt.posted_at = self._loop.time()
        name = RequestId(f"{load.name}#d{attempt.number}") if attempt.number else load.name
        size = cache.layout.block_tokens
        attempt.sources = _make_probes(attempt) if attempt.tokens is None else _make_requests(attempt, attempt.tokens)
        num_tokens = len(attempt.blocks) * size
        seconds = attempt.sources[0][1].seconds
        wanted = Receive(name, num_tokens, attempt.blocks, attempt.num_cached * size, seconds)
        self._fills[attempt.fill] = attempt
        num_bytes = self._count_bytes(attempt) * load.checks_size
        is_first = not (attempt.number or attempt.credit.view)
        self._outbox.post(m.Fill(attempt.fill, attempt.sources, wanted, num_bytes, is_first, path=attempt.path))

    def _count_bytes(self, attempt: _Attempt) -> int:
        return (len(attempt.blocks) - attempt.num_cached) * self._get_block_bytes(attempt.credit)

    # --- Reading the prefill ranks' blocks through NIXL ---

    def _read(self, attempt: _Attempt, loan: m.Loan) -> None:
        reader = self._paths.reader
        lenders = self._lenders[attempt.credit.view]
        assert reader  # noqa: S101 - the sidecar passes on loans only for this path
        try:
            read = lenders.plan_read(loan, attempt.blocks, attempt.num_cached)
        except KvferryError as error:
            self._return(attempt, loan, m.Returned(loan.number), error)
            return
        key = new_key()
        done = m.Returned(loan.number, int(read.sizes.sum()), read.num_pages)
        on_end = partial(self._run, self._end_read, attempt, key, loan, done)
        attempt.reads[key] = reader.read(loan.token, read.metadata, read.remote, read.local, read.sizes, on_end)

    def _end_read(self, attempt: _Attempt, key: int, loan: m.Loan, done: m.Returned, error: KvferryError | None) -> None:
        del attempt.reads[key]
        if attempt.fill:
            self._return(attempt, loan, done, error)
        self._settle(attempt)

    def _return(self, attempt: _Attempt, loan: m.Loan, done: m.Returned, error: KvferryError | None) -> None:
        if error is None:
            attempt.num_read += done.num_bytes
        else:
            done = m.Returned(loan.number, failure=str(error)[: m.MAX_DETAIL])
        address, asked = attempt.sources[loan.source]
        request = m.Request(asked.name, m.Action.RETURN, asked.local_rank, asked.rank, asked.dp_rank, asked.part, early=True)
        self._outbox.post(m.Fill(new_key(), ((address, replace(request, returned=done)),)))

    # --- Finishing, retrying and failing transfers ---

    def _forget_fill(self, attempt: _Attempt) -> None:
        self._fills.pop(attempt.fill, None)
        attempt.fill = 0

    def _end_export(self, attempt: _Attempt, _: object) -> None:
        attempt.export = None
        self._settle(attempt)

    def _settle(self, attempt: _Attempt) -> None:
        """Finish, verify or retry a GPU-to-GPU transfer. Do nothing while its destination blocks may still be written."""
        load = attempt.load
        answer = attempt.answer
        if attempt.fill or attempt.reads or attempt.copies or attempt.export or self._attempts.get(load) is not attempt:
            return
        # RDMA writes are flushed after a failure too, or they could land after the next write to the same blocks.
        if attempt.path is DevicePath.RDMA and attempt.sources:
            try:
                self._paths.copier.device.flush_remote_writes()
            except RuntimeError as error:
                load.error = load.error or InternalError("cannot flush RDMA writes to the device", where=WHERE, why=str(error))
        if load.error is not None or answer is None:
            self._end(attempt)
        elif answer.error is not None:
            self._recover(attempt, answer.error, may_retry=answer.may_retry, blames_path=answer.blames_path)
        elif attempt.path is DevicePath.NIXL and attempt.num_read < self._count_bytes(attempt):
            why = f"the sources lent {attempt.num_read} of {self._count_bytes(attempt)} bytes"
            self._recover(attempt, make_path_error(attempt.path, why), may_retry=False, blames_path=True)
        elif attempt.tokens is None and load.after is not None:
            download, count_wrong = self._paths.patterns[attempt.credit.view].read(attempt.blocks[0], load.after)
            attempt.copies = [download]
            when_copied(attempt.copies, partial(self._run, self._check_pattern, attempt, answer.tokens, count_wrong))
        else:
            attempt.chooser.succeed(attempt.peers, attempt.path)
            load.reports += answer.reports
            load.metadata = answer.metadata
            if isinstance(load.plan, PartlyDirectCredits):
                load.plan.skip_whole(attempt.credit)
            self._end(attempt)

    def _check_pattern(
        self, attempt: _Attempt, tokens: tuple[int, ...], count_wrong: Callable[[], int], error: KvferryError | None
    ) -> None:
        load = attempt.load
        attempt.copies = []
        load.error = load.error or error
        if load.error is not None:
            self._end(attempt)
        elif (num_wrong := count_wrong()) or len(tokens) != len(attempt.sources):
            why = f"{num_wrong} of {self._count_bytes(attempt)} bytes of the test pattern were wrong"
            self._recover(attempt, make_path_error(attempt.path, why), may_retry=True, blames_path=True)
        else:
            allows_offset = attempt.answer is not None and attempt.answer.allows_offset
            # The address may now belong to other GPUs.
            if attempt.chooser.has_restarted(attempt.peers, tokens):
                self._speeds.forget(_name_peers(attempt.credit))
            attempt.chooser.trust(attempt.peers, attempt.path, tokens, allows_offset=allows_offset)
            self._remove(attempt)
            self._route(load, attempt.credit, attempt.peers, attempt.number + 1, attempt.path)

    def _recover(self, attempt: _Attempt, error: KvferryError, *, may_retry: bool, blames_path: bool) -> None:
        """Retry a KV load whose RDMA or NIXL transfer has failed, possibly over another transport, or else fail the load.

        A retry requires that the prefill ranks still have the KV. They do if ``may_retry`` is set, or if the transport failed
        while it was being tested, before any KV was sent.
        """
        blames_path |= may_retry
        # An unreachable prefill rank does not show that the transport (RDMA or NIXL) is broken. Keep the transport enabled, but
        # require a test transfer before its next use.
        if error.where.stage is Stage.CONNECT and not blames_path:
            attempt.chooser.trust(attempt.peers, attempt.path, None)
        elif is_path_failure(error):
            self._distrust(attempt, error, blames_path=blames_path)
            may_retry |= attempt.tokens is None
        if may_retry:
            self._remove(attempt)
            self._route(attempt.load, attempt.credit, attempt.peers, attempt.number + 1)
        else:
            attempt.load.error = error
            self._end(attempt)

    def _distrust(self, attempt: _Attempt, error: KvferryError, *, blames_path: bool) -> None:
        """After a failed GPU-to-GPU transfer, require the transport (RDMA or NIXL) to pass a self-test before its next use.

        If the self-test itself failed, or the transport caused a failure right after passing it, suspend the transport instead.
        Either step applies only to the peers of the failed transfer.
        """
        now = self._loop.time()
        if attempt.tokens is None and now - attempt.posted_at >= _MIN_PROBE_SECONDS:
            attempt.chooser.pause_trials(attempt.peers, attempt.path, now)
        max_seconds = UNREACHABLE_SECONDS if is_rdma_unreachable(error) else math.inf
        if attempt.tokens is not None and not (attempt.is_verified and blames_path):
            attempt.chooser.trust(attempt.peers, attempt.path, None)
        elif attempt.chooser.fail(attempt.peers, attempt.path, error.why or error.what, now, max_seconds):
            fields = logs.shown(path=attempt.path.value, source=_name_peers(attempt.credit), why=error)
            log.warning("a direct path is suspended for this source: %s", fields)

    def _suspect_stall(self, attempt: _Attempt) -> None:
        """If an aborted RDMA or NIXL transfer had been running for long, have its path tested again or suspended.

        A stalled path is normally detected when a transfer times out. A caller with a shorter timeout always aborts before that,
        so without this check every one of its loads would choose the same stalled path.
        """
        seconds = self._loop.time() - attempt.posted_at
        is_needed = attempt.tokens is None and self._paths.is_required
        if seconds >= _STALLED_SECONDS and self._has_session and not is_needed:
            error = make_path_error(attempt.path, f"its transfer had not ended after {seconds:.1f} s")
            self._distrust(attempt, error, blames_path=False)

    def _hold(self, attempt: _Attempt) -> None:
        load = attempt.load
        if self._attempts.get(load) is attempt:
            attempt.is_held = True
            attempt.chooser.count(attempt.peers, num_held=attempt.credit.num_slots)
            fields = logs.shown(
                request=load.name, blocks=attempt.credit.num_slots, source=_name_peers(attempt.credit), why=load.error
            )
            log.warning("holding the blocks of a failed load until its direct transfer has ended: %s", fields)
            self._post_holds()
            if load.on_held is not None:
                load.on_held(load)

    def _remove(self, attempt: _Attempt) -> None:
        del self._attempts[attempt.load]
        num_blocks = attempt.credit.num_slots
        attempt.chooser.count(attempt.peers, num_exposed=-num_blocks, num_held=-num_blocks * attempt.is_held)
        if attempt.is_held:
            self._post_holds()

    def _end(self, attempt: _Attempt) -> None:
        self._remove(attempt)
        attempt.load.has_ended = True
        attempt.load.on_end(attempt.load)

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

    def _post_holds(self) -> None:
        held = [attempt for attempt in self._attempts.values() if attempt.is_held]
        loads = [
            m.HeldLoad(each.load.name, each.credit.num_slots, _name_peers(each.credit), str(each.load.error)) for each in held
        ]
        self._outbox.post(m.Holds(tuple(loads)))


def _list_whole(plan: BlockCredits | PartlyDirectCredits) -> list[Credit]:
    return [plan.get_whole()] if isinstance(plan, BlockCredits) else plan.list_whole()


def _mark_after_trial(credit: Credit) -> Credit:
    sources = tuple((address, replace(request, follows_trial=True)) for address, request in credit.sources)
    return replace(credit, sources=sources)


def _make_probes(attempt: _Attempt) -> Sources:
    """Return the requests that ask the prefill ranks for one block of known bytes, to test an RDMA or NIXL path.

    They get a unique hand-off name, because each decode rank runs its own test.
    """
    name = RequestId(f"{attempt.load.name}#probe-{secrets.token_hex(8)}")
    one_block = {"num_blocks": 1, "num_cached": 0, "num_missing": (), "reader": 0, "num_readers": 1, "note": b"", "digest": b""}
    # The probe, which tests the RDMA or NIXL path, gets about a third of the KV load's timeout. That leaves the rest for
    # transferring the KV itself.
    seconds = min(_MAX_PROBE_SECONDS, max(_MIN_PROBE_SECONDS, attempt.credit.sources[0][1].seconds / 3))
    limits = {"number": 0, "first_block": 0, "num_segments": 0, "seconds": seconds, "transfer_seconds": seconds}
    return tuple(
        (address, replace(request, name=name, early=True, path=attempt.path, is_probe=True, **one_block, **limits))
        for address, request in attempt.credit.sources
        if not request.is_redundant
    )


def _make_requests(attempt: _Attempt, tokens: tuple[int, ...]) -> Sources:
    """Return the requests that ask the prefill ranks for KV over RDMA or NIXL.

    They are sent before the prefill has ended, so their timeout includes the wait for the prefill.
    """
    watched = attempt.load.watched
    remaining = iter(tokens)
    seconds = max(attempt.credit.sources[0][1].seconds, watched[0][1].seconds if watched else 0.0)
    return tuple(
        [
            (address, request)
            if request.is_redundant
            else (
                address,
                replace(request, path=attempt.path, token=next(remaining), seconds=seconds, transfer_seconds=request.seconds),
            )
            for address, request in attempt.requests
        ]
    )


def _identify_peers(credit: Credit) -> Hashable:
    return tuple([(at, each.dp_rank, each.rank, each.local_rank) for at, each in credit.sources if not each.is_redundant])


def _to_tuple(blocks: object) -> tuple[BlockId, ...]:
    return tuple(blocks.tolist() if hasattr(blocks, "tolist") else blocks)  # type: ignore[arg-type]


def _name_peers(credit: Credit) -> str:
    return ", ".join(sorted({address for address, request in credit.sources if not request.is_redundant}))
