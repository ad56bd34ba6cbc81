"""Keeps one request from ending more than two engines.

A request that was on an engine when it died is a *suspect*, however that engine died. Suspects run again apart from each other.
One whose crash repeats is ended, and its client's retries are refused.

The protection has these limits:

- Suspects share an instance once they have waited for 10 s, or if a role has fewer instances than there are routers. A second
  crash can then end them all.
- The crash of an instance that is shutting down, or that the request is leaving by a move, does not count. The request can then
  end a third engine.
- Only ``--max-failovers`` stops a stream that crashes engines at unrelated points.
- Copies that a client sends at once, or within about 3 s of the fatal step, can each end an engine before the first crash shows.
- Between routers that share no Redis or secret, a retry counts as a new request.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from dataclasses import dataclass, field
from typing import Protocol

from kvferry.clock import Clock
from kvferry.common.metrics import Metrics
from kvferry.common.supervisor import Spawn
from kvferry.errors import KvferryError, Stage, Where
from kvferry.router.admission.peers import Peers
from kvferry.router.fleet.instances import Pair
from kvferry.router.fleet.records import Record
from kvferry.router.fleet.registry import Registry
from kvferry.router.request.abandonment import hold_retry, watch_instance
from kvferry.router.request.crashes import FatalRequestError, Point, Work, has_repeat, is_critical
from kvferry.router.request.lifecycle import Attempts
from kvferry.router.request.position import Position
from kvferry.router.request.steps import Part
from kvferry.router.request.trials import MAX_WAIT_SECONDS, Trials
from kvferry.router.request.visits import Engine, Fate, Visit
from kvferry.router.scheduling.candidates import has_alternative
from kvferry.router.scheduling.demand import Demand, Failures
from kvferry.router.shared.crash_records import DOUBT_SECONDS, KEPT_MINUTES, MAX_CRASHES, SHARING_SECONDS, CrashRecords

log = logging.getLogger(__name__)

_QUICK_CHECK_SECONDS = 0.5
_CHECK_SECONDS = 5.0  # Long enough for a connection to a lost host to fail.
_POLL_SECONDS = 0.05


class Subject(Protocol):
    """A request to vLLM or SGLang."""

    @property
    def tenant(self) -> str: ...

    def compute_digest(self) -> bytes:
        """Return a hash that a client's retry has too."""

    def count_streamed(self) -> int:
        """Return the tokens that each sample has streamed."""


@dataclass(slots=True)
class Samples:
    """The samples of one request that run separately. They share their instances, their turn and their verdict.

    Attributes:
        key: That of the first sample in the crash records. The others may have other seeds.
        pair: Where a sample was last placed.
        failed: The samples that have lost a call to an instance.
    """

    key: str = ""
    pair: Pair | None = None
    failed: list[Suspicion] = field(default_factory=list)
    turn: asyncio.Lock = field(default_factory=asyncio.Lock)


class Suspicion:
    """The evidence that one request ends engines. A request without a ``subject`` is never a suspect."""

    def __init__(
        self,
        machine: Attempts,
        position: Position,
        *,
        clock: Clock,
        crash_records: CrashRecords,
        metrics: Metrics,
        peers: Peers,
        registry: Registry,
        spawn: Spawn,
        trials: Trials,
    ) -> None:
        self.subject: Subject | None = None
        self._clock = clock
        self._crash_records = crash_records
        self._metrics = metrics
        self._peers = peers
        self._registry = registry
        self._spawn = spawn
        self._trials = trials
        self._machine = machine
        self._position = position
        self._visits: dict[str, Visit] = {}  # The latest on each instance, unless it has failed.
        self._silent_visits: dict[str, Visit] = {}  # The same on instances that did not respond when the request was sent.
        self._failed: list[Visit] = []
        self._failed_at = -math.inf
        self._has_relayed_crash = False
        self._unexplained: tuple[Visit, KvferryError] | None = None  # A crash that rules out a retry, unless it is another's.
        self._key = ""
        self._num_recorded = 0  # The crashes of the client's earlier tries.
        self._recording: asyncio.Future[None] | None = None
        self._samples: Samples | None = None

    @property
    def is_suspect(self) -> bool:
        return bool(self._num_recorded or (self._failed and self._list_crashes(Fate.DEAD, Fate.SILENT)))

    @property
    def is_confined(self) -> bool:
        return self._samples is not None or self.is_suspect

    @property
    def must_stay(self) -> bool:
        """Whether a recall could take the request to more engines than it may end."""
        return self.is_confined or (not self._failed and self._crash_records.is_known(self._key))

    def join(self, samples: Samples) -> None:
        """Make the request one of several samples, before it runs."""
        if self.subject is not None:
            samples.key = samples.key or self._build_key(self.subject)
            self._key = samples.key
            self._samples = samples

    # For attempts.

    async def enter(self, name: str, engine: Engine, pair: Pair) -> None:
        """Record that the request is about to be sent to an instance, unless that is already down."""
        self.excuse(name)
        record = self._registry.records.get(name)
        needs_check = self.is_suspect or (record is not None and not record.is_ready)
        if self.subject is None:
            return
        is_alive = await engine.check_alive(_CHECK_SECONDS) if needs_check else True
        if is_alive is False:
            return
        if is_alive and self._failed:  # The instance has survived these, and one death must not count twice.
            self._failed = [each for each in self._failed if each.name != name or each.fate is Fate.DEAD]
        attempt = self._machine.attempt
        point = Point(attempt, _find_work(name, pair), self._count_streamed() if attempt > 1 else 0)
        has_rivals = record is not None and _is_shared(record)
        last_chosen = record.last_chosen if record else 0
        visits = self._visits if is_alive else self._silent_visits
        visits[name] = Visit(name, engine, self._clock.now(), point, had_rivals=has_rivals, last_chosen=last_chosen)

    def excuse(self, name: str) -> None:
        """Forget the latest call to an instance, because it has not arrived or the instance is shutting down."""
        self._visits.pop(name, None)
        self._silent_visits.pop(name, None)

    def note_error_response(self, name: str) -> None:
        if visit := self._visits.get(name):
            visit.has_error_response = True

    def note_reported_crash(self, name: str, *, is_relayed: bool = False) -> None:
        """Record that an instance has reported its crash. With ``is_relayed``, that report ends the client's stream."""
        self._has_relayed_crash |= is_relayed
        if visit := self._visits.get(name) or self._silent_visits.get(name):
            visit.fate = Fate.DEAD
            self._fail_visit(name)

    def request_trial(self, name: str, error: KvferryError) -> bool:
        """Return whether the request may go on, although the instance ``name`` has crashed before its first known step there.

        It may if another request could be the cause, and the model can spare a second instance. Otherwise news from other
        routers must show such a request, or one whose second crash it was, or :meth:`check` raises ``error``.
        """
        demand = self._position.demand
        if demand is None:
            return False
        record = self._registry.records.get(name)
        if name not in self._visits or record is None:
            return True
        # The errors of other routers' requests may have arrived first, and those then no longer count as load.
        visit = self._visits[name]
        had_rivals = visit.had_rivals or record.last_chosen != visit.last_chosen
        has_rivals = had_rivals or _is_shared(record) or bool(self._trials.suspects)
        num_others = self._count_others(demand, name)
        if has_rivals and num_others > 1:
            return True
        if not num_others or self.is_suspect or self._machine.is_mid_stream or self._position.is_moving:
            return False
        if self._crash_records.is_empty and not (self._trials.suspects or self._peers.has_any()):
            return False  # No request has had a first crash.
        self._unexplained = visit, error
        return True

    # For the driver.

    def note_failure(self, pair: Pair, part: Part, error: KvferryError) -> None:
        """Record how far the request had got on the instances whose death would explain a failure."""
        instance = pair.prefill if part is Part.PREFILL else pair.decode
        for name in pair.key if error.where.stage is Stage.HANDOFF else (instance.name,):
            self._fail_visit(name)

    def note_standstill(self, name: str) -> None:
        """Record that the request leaves an engine that is in a long step. If that step is its own, the engine may yet die."""
        self._fail_visit(name)

    def note_placement(self, pair: Pair) -> None:
        if self._samples:
            self._samples.pair = pair

    def note_abandonment(self) -> None:
        """Watch the engines that may yet die of a request which is about to end without their response."""
        pair = self._position.pair
        if self.subject is None or pair is None:
            return
        # One instance of each attempt is enough, and a pair that is lost together must not count twice.
        visits = {each.point.attempt: each for each in self._failed if not each.has_error_response}
        working = next(filter(self._position.feedback.find_part, pair.key), "")
        if visit := self._visits.get(working) or self._take_silent_visit(working):
            visits[visit.point.attempt] = visit
        with contextlib.suppress(ValueError):  # The buffer of the request may have been released.
            key = self._build_key(self.subject)
            for visit in visits.values():
                if visit.fate is not Fate.DEAD:
                    watch = watch_instance(
                        visit,
                        key,
                        self.subject.tenant,
                        self._num_recorded,
                        clock=self._clock,
                        crash_records=self._crash_records,
                        registry=self._registry,
                    )
                    self._trials.add_watch(self._spawn(watch))

    async def check(self) -> None:
        """Examine the instances on which the request has failed. Raises KvferryError if it must not run again."""
        records = self._crash_records
        if self.subject is None:
            return
        is_placed = self._position.pair or (self._samples and self._samples.pair)
        if not (is_placed or records.is_empty):
            await hold_retry(self._build_key(self.subject), crash_records=self._crash_records, peers=self._peers)
        self.check_record()
        if not self._failed:
            return
        key = self._build_key(self.subject)
        if self.is_suspect or self.list_resets():
            records.mark(key)
        # An earlier try's engine may have died only after this try began.
        if not self._num_recorded and records.has_crash_outside(key, [each.name for each in self._failed]):
            self._num_recorded = 1
        await self._judge()
        if self._unexplained:
            await self._wait_for_culprit(*self._unexplained)
            self._unexplained = None

    async def _wait_for_culprit(self, visit: Visit, error: KvferryError) -> None:
        """Return once another request can explain a visit's crash. Raises ``error`` if no router reports one in time."""
        deadline = self._failed_at + _QUICK_CHECK_SECONDS + SHARING_SECONDS
        while not self._crash_records.find_culprits(visit.name, visit.started_at) - {self._key}:
            if self._has_late_rival(visit):
                return
            if self._clock.now() >= deadline:
                raise error
            await asyncio.sleep(_POLL_SECONDS)

    def _has_late_rival(self, visit: Visit) -> bool:
        """Return whether a request that the directory has reported late allows a trial, as in :meth:`request_trial`."""
        demand = self._position.demand
        record = self._registry.records.get(visit.name)
        if demand is None or record is None:
            return False
        return record.last_chosen != visit.last_chosen and self._count_others(demand, visit.name) > 1

    def _count_others(self, demand: Demand, name: str) -> int:
        """Return the number of a model's ready instances besides one."""
        registry = self._registry
        ready = {*registry.list_ready(demand.model, demand.engine, 0), *registry.list_ready(demand.model, demand.engine, 1)}
        return len(ready - {name})

    async def _judge(self) -> None:
        await self._examine(_QUICK_CHECK_SECONDS)
        if self._is_guilty(Fate.DEAD, Fate.SILENT) and not self._is_guilty(Fate.DEAD):
            await self._examine(DOUBT_SECONDS)
        if self._is_guilty(Fate.DEAD):
            names = " and ".join(each.name for each in self._failed if each.fate is Fate.DEAD)
            error = self._refuse("ended", f"it was on {names} when {'that' if self._num_recorded else 'they'} died")
            log.warning("%s", error)
            raise error

    def check_record(self) -> None:
        """Apply what routers remember of the client's earlier tries. Raises FatalRequestError if the request is refused."""
        records = self._crash_records
        if self.subject is None or self._position.pair is not None or records.is_empty:
            return
        key = self._build_key(self.subject)
        if records.is_refused(key):
            raise self._refuse("refused", "they died while they ran an identical request")
        self._num_recorded = records.count_crashes(key)
        if self._num_recorded:
            self._failed_at = self._clock.now()
            self._trials.suspects.add(self)

    async def confine(self, demand: Demand, failures: Failures, expires_at: float) -> set[str]:
        """Return the instances that a suspect or a sample must avoid. Raises FatalRequestError if another sample is fatal."""
        samples = self._samples
        if samples is None:
            return await self.take_turn(demand, failures, expires_at)
        async with samples.turn:
            if samples.pair and samples.pair.key not in failures.pairs:
                registry = self._registry
                others = registry.records.keys() - samples.pair.key
                if has_alternative(registry, demand, {*others, *failures.prefills, *failures.decodes, *failures.excluded}):
                    return others
            taken = await self.take_turn(demand, failures, expires_at) if self.is_suspect else set()
            for sample in samples.failed:
                if sample._is_guilty(Fate.DEAD, Fate.SILENT):
                    await sample._judge()
            return taken

    async def take_turn(self, demand: Demand, failures: Failures, expires_at: float) -> set[str]:
        """Wait until a suspect can run apart from the others, and return the instances that it must avoid."""
        self._metrics.counter("suspects").labels("tried").inc()
        # The last request to arrive before a crash is its likeliest cause. A long one that starts over would block the queue.
        seconds = self._failed[-1].seconds if self._failed else 0.0
        rank = seconds if demand.streams or seconds < MAX_WAIT_SECONDS else math.inf
        until = self._failed_at + min(MAX_WAIT_SECONDS, (expires_at - self._failed_at) / 2)
        return await self._trials.take_turn(demand, failures, rank, self._failed_at, until)

    def list_endangered(self) -> list[str]:
        """Return the instances on which the request is at a critical point."""
        pair = self._position.pair
        if pair is None or not self.is_suspect:
            return []
        names = [name for name in set(pair.key) if self._position.feedback.find_part(name)]
        if self._num_recorded:
            return names
        crashes = self._list_crashes(Fate.DEAD, Fate.SILENT)
        return [name for name in names if is_critical(crashes, self._find_point(name, pair))]

    def list_resets(self) -> list[str]:
        """Return the instances that have dropped the request's connection, but have not died."""
        return [each.name for each in self._failed if each.fate is not Fate.DEAD and not each.has_error_response]

    def close(self, *, is_complete: bool) -> None:
        """Update the routers' record of a request that has ended, and release its body."""
        subject = self.subject
        self.subject = None
        self._samples = None
        if subject is None or not (self._key or self._failed_at > -math.inf):
            return
        self._trials.suspects.discard(self)
        if is_complete and not self._has_relayed_crash:
            self._crash_records.remove(self._key)
        elif self._failed:
            with contextlib.suppress(ValueError):  # A cancelled sample can outlive the buffer of its request.
                self._recording = self._spawn(self._record(self._build_key(subject), subject.tenant))

    async def wait_until_recorded(self, deadline: float) -> None:
        """Return once the client of a failed request can be told, because any router would recognize its retry."""
        if self._recording is None:
            return
        now = self._clock.now
        await asyncio.wait((self._recording,), timeout=min(_CHECK_SECONDS, deadline - now()))
        if self.is_suspect and self._peers.has_any():
            await asyncio.sleep(min(SHARING_SECONDS, deadline - now()))

    def _fail_visit(self, name: str) -> None:
        visit = self._visits.pop(name, None) or self._take_silent_visit(name)
        if visit is None or visit.engine.is_leaving or self.subject is None:
            return
        self._failed_at = self._clock.now()
        visit.point = self._advance(visit.point)
        visit.seconds = self._failed_at - visit.started_at
        self._failed.append(visit)
        if self._samples and self not in self._samples.failed:
            self._samples.failed.append(self)
        self._trials.suspects.add(self)

    def _take_silent_visit(self, name: str) -> Visit | None:
        """Return the call to an instance that was silent, if it has worked again. Otherwise it was dying already."""
        visit = self._silent_visits.pop(name, None)
        if visit is None or visit.fate is Fate.DEAD:  # It has reported the crash itself, and so had recovered.
            return visit
        has_worked = visit.engine.progressed_after > visit.started_at or self._count_streamed() > visit.point.num_tokens
        return visit if has_worked else None

    async def _record(self, key: str, tenant: str) -> None:
        await self._examine(_QUICK_CHECK_SECONDS)
        if lost := [each.name for each in self._failed if each.fate is not Fate.ALIVE]:
            num_crashes = max(MAX_CRASHES, self._num_recorded + 1) if self._is_guilty(Fate.DEAD) else 1
            self._crash_records.put(key, tenant, lost[-1], num_crashes)

    async def _examine(self, seconds: float) -> None:
        await asyncio.gather(*(each.examine(seconds) for each in self._failed))

    def _is_guilty(self, *fates: Fate) -> bool:
        crashes = self._list_crashes(*fates)
        return bool(crashes) if self._num_recorded else has_repeat(crashes)

    def _list_crashes(self, *fates: Fate) -> list[Point]:
        return [each.point for each in self._failed if each.fate in fates]

    def _find_point(self, name: str, pair: Pair) -> Point:
        visit = self._visits.get(name)
        if visit and self._machine.is_mid_stream:
            return self._advance(visit.point)
        return Point(self._machine.attempt, _find_work(name, pair), self._count_streamed())

    def _advance(self, start: Point) -> Point:
        num_tokens = self._count_streamed()
        return start._replace(num_tokens=num_tokens, num_tokens_here=num_tokens - start.num_tokens)

    def _count_streamed(self) -> int:
        return self.subject.count_streamed() if self.subject else 0

    def _build_key(self, subject: Subject) -> str:
        self._key = self._key or self._crash_records.build_key(subject.tenant, subject.compute_digest())
        return self._key

    def _refuse(self, outcome: str, why: str) -> FatalRequestError:
        self._metrics.counter("suspects").labels(outcome).inc()
        hint = f"Do not repeat it; routers refuse it for {KEPT_MINUTES} minutes. The engines' logs may name the cause."
        return FatalRequestError("the request may have crashed two engines", where=Where(Stage.ADMISSION), why=why, hint=hint)


def _is_shared(record: Record) -> bool:
    return record.load + record.backlog.decodes.num_foreign > 1


def _find_work(name: str, pair: Pair) -> Work:
    if pair.is_aggregated:
        return Work.BOTH
    return Work.PREFILL if name == pair.prefill.name else Work.DECODE
