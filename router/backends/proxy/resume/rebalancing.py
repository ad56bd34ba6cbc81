"""Moves streams to instances of their pool on which they cost much less.

:mod:`kvferry.router.scheduling.moves` decides which should move, and where to. Such a move is optional, so a stream
stays unless it can take its KV along, to an instance that proves the same computation.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Hashable, Mapping

from kvferry.clock import Clock
from kvferry.common.backoff import double_delay
from kvferry.common.protocol.features import OptionalFeature
from kvferry.common.supervisor import Spawn
from kvferry.router.admission.peers import Peers
from kvferry.router.backends.proxy.monitor import ProxyMonitor
from kvferry.router.backends.proxy.resume.handover import Handover
from kvferry.router.backends.proxy.resume.movable import Movable, has_media_url
from kvferry.router.fleet.records import Record
from kvferry.router.fleet.registry import Registry
from kvferry.router.request.move import Move
from kvferry.router.scheduling.flight import MOVE_SECONDS
from kvferry.router.scheduling.moves import Round
from kvferry.router.scheduling.scheduler import Scheduler

# Between two moves of a round, the scheduler counts the first on its target.
_STAGGER_SECONDS = 0.01
_FIRST_BACKOFF_SECONDS = 4.0
_MAX_BACKOFF_SECONDS = 300.0


class _Backoffs:
    """Delays that double with each failure. One is forgotten once it has been over for the longest delay."""

    def __init__(self) -> None:
        self._delays: dict[Hashable, tuple[float, float]] = {}  # The length and the end of each.

    def is_waiting(self, key: Hashable, now: float) -> bool:
        return key in self._delays and now < self._delays[key][1]

    def extend(self, key: Hashable, now: float, first_seconds: float) -> None:
        if not self.is_waiting(key, now):  # Moves that fail together count once.
            previous, _ = self._delays.get(key, (0.0, now))
            seconds = double_delay(previous, first_seconds, _MAX_BACKOFF_SECONDS)
            self._delays[key] = seconds, now + seconds

    def clear(self, key: Hashable) -> None:
        self._delays.pop(key, None)

    def expire(self, now: float) -> None:
        self._delays = {key: delay for key, delay in self._delays.items() if now < delay[1] + _MAX_BACKOFF_SECONDS}


class Rebalancer:
    """Moves some of ``attempts`` in rounds, of which each instance has at most one at a time.

    Attributes:
        leaving: The instances that are being emptied. They take no part, and their requests get the room first.
    """

    def __init__(
        self,
        monitors: Mapping[str, ProxyMonitor],
        attempts: Collection[Movable],
        *,
        clock: Clock,
        peers: Peers,
        registry: Registry,
        scheduler: Scheduler,
        spawn: Spawn,
    ) -> None:
        self.leaving: Collection[str] = ()
        self._clock = clock
        self._registry = registry
        self._scheduler = scheduler
        self._spawn = spawn
        self._monitors = monitors
        self._attempts = attempts
        self._handover = Handover(monitors, peers=peers, registry=registry)
        self._backoffs = _Backoffs()  # For attempts, and for the names of a source and a target.
        self._relieving: set[Record] = set()

    def forget(self, attempt: Movable) -> None:
        self._backoffs.clear(attempt)

    def relieve(self, name: str) -> None:
        """Start a round if an instance, whose load has just been read, has streams that should move."""
        source = self._registry.records.get(name)
        if source is None or source.duty is None or source in self._relieving:
            return
        if not self._can_send(source) or self._is_draining():
            return
        now = self._clock.now()
        moves = Round(self._scheduler, source, lambda target: self._can_receive(source, target, now), now)
        if not moves.is_over:
            self._backoffs.expire(now)
            self._relieving.add(source)
            _ = self._spawn(self._run_round(moves))

    async def _run_round(self, moves: Round) -> None:
        source = moves.source
        attempts = [each for each in self._attempts if each.name == source.instance.name]
        endings = []
        try:
            for attempt in reversed(attempts):
                if moves.is_over:
                    break
                if attempt.is_asking or not self._choose_target(moves, attempt):
                    continue
                moves.count_move()
                if move := await self._start(moves, attempt):
                    endings.append(self._spawn(self._finish(attempt, move)))
                    await asyncio.sleep(_STAGGER_SECONDS)
            if endings:
                await asyncio.wait(endings)
        finally:
            self._relieving.discard(source)

    async def _start(self, moves: Round, attempt: Movable) -> Move | None:
        """Bring the trail up to date and start a move, unless the attempt then turns out to be unfit for one."""
        move = None
        attempt.is_asking = True
        try:
            await self._handover.fetch_prompt(attempt)
            if not attempt.is_stream:
                await self._handover.fetch_snapshot(attempt)
            has_output = attempt.trail.read_last().num_output_tokens > 0
            may_start = has_output and self._can_send(moves.source) and not self._is_draining()
            target = self._choose_target(moves, attempt) if may_start else None
            if target and attempt.run.move(target.instance.name, seconds=MOVE_SECONDS, is_optional=True):
                moves.reserve_link(target, self._clock.now())
                move = attempt.run.position.move
        finally:
            attempt.is_asking = move is not None
        if move is None:
            self._postpone(attempt)
        return move

    async def _finish(self, attempt: Movable, move: Move) -> None:
        target = move.target or ""
        try:
            if not move.ended.done():
                await self._handover.supervise(attempt, target, move)
        finally:
            attempt.is_asking = False
        if not move.has_stayed:
            self._backoffs.clear((attempt.name, target))
            return
        self._postpone(attempt)
        if move.error:
            self._backoffs.extend((attempt.name, target), self._clock.now(), _FIRST_BACKOFF_SECONDS)

    def _postpone(self, attempt: Movable) -> None:
        """An attempt waits for longer than its instances, so that one which is always refused does not hold up the others."""
        if attempt in self._attempts:
            self._backoffs.extend(attempt, self._clock.now(), 2 * _FIRST_BACKOFF_SECONDS)

    def _choose_target(self, moves: Round, attempt: Movable) -> Record | None:
        """Return the instance to which an attempt should move now, if any."""
        demand = attempt.run.position.demand
        if demand is None or not self._may_move(attempt):
            return None
        now = self._clock.now()
        suspended = self._registry.ledger.find_suspended(attempt.model, now)
        num_needed = attempt.count_room()
        without_rank = attempt.find_without_rank()
        allowed = []
        for target in moves.targets:
            name = target.instance.name
            if name in without_rank or attempt.model not in target.instance.models:
                continue
            if not self._can_receive(moves.source, target, now):
                continue
            if name not in suspended and (attempt.name, name) not in suspended and self._monitors[name].free_tokens > num_needed:
                allowed.append(target)
        num_generated = attempt.trail.read_last().num_output_tokens / attempt.num_samples
        num_left = attempt.trail.read_limit() - num_generated
        return moves.choose_target(demand, attempt.count_tokens(), num_generated, num_left, allowed, now)

    def _may_move(self, attempt: Movable) -> bool:
        run = attempt.run
        if attempt not in self._attempts or not (attempt.follows_duties and run.may_move) or run.awaits_handoff:
            return False
        if self._backoffs.is_waiting(attempt, self._clock.now()):
            return False
        if attempt.must_stay is None:
            attempt.must_stay = has_media_url(attempt.body)
        run.progress.recall()
        trail = attempt.trail
        # The trail of a slow client is behind, and the target would have to generate the difference again.
        if attempt.is_stream and not (run.is_flowing and trail.read_last().num_output_tokens):
            return False
        return not (attempt.must_stay or trail.obstacle or trail.read_last().has_finished or trail.has_stale_kv())

    def _is_draining(self) -> bool:
        """Return whether requests are waiting to move off a leaving instance."""
        return bool(self.leaving) and any(each.name in self.leaving and not each.must_stay for each in self._attempts)

    def _can_send(self, source: Record) -> bool:
        """Return whether an instance hands off a running request's KV without computing it again."""
        monitor = self._monitors.get(source.instance.name)
        if monitor is None or not monitor.has_prefix_cache or monitor.has_states or monitor.has_other_connector:
            return False
        return self._takes_part(source) and not any(each.feature == OptionalFeature.MOVES_WITH_KV for each in source.features_off)

    def _can_receive(self, source: Record, target: Record, now: float) -> bool:
        key = source.instance.name, target.instance.name
        if target.cooldown_until > now or self._backoffs.is_waiting(key, now):
            return False
        if not self._takes_part(target) or self._registry.is_blocked(key):
            return False
        return source.instance.kv_format.can_move_to(target.instance.kv_format)

    def _takes_part(self, record: Record) -> bool:
        name = record.instance.name
        is_listed = self._registry.records.get(name) is record and name not in self.leaving
        return is_listed and record.is_ready and record.instance.can_prove and not (record.is_paused or record.is_isolated)
