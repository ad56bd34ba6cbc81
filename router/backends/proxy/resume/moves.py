"""Keeps the requests that can move, and moves those of a leaving decode instance to others that have room for them.

On a plain SGLang server, and with SGLang's pipeline stages, a request that does not stream can move only once it has 50 tokens.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Collection, Mapping
from typing import Any

import msgspec

from kvferry.clock import Clock
from kvferry.common.backoff import compute_delay
from kvferry.common.protocol.trails import Action, Feature, Offer
from kvferry.common.supervisor import Spawn
from kvferry.errors import Stage
from kvferry.router.admission.peers import Peers
from kvferry.router.backends.proxy.monitor import ProxyMonitor
from kvferry.router.backends.proxy.resume.handover import Handover
from kvferry.router.backends.proxy.resume.movable import Movable, has_media_url
from kvferry.router.backends.proxy.resume.rebalancing import Rebalancer
from kvferry.router.fleet.lag import running_timeout
from kvferry.router.fleet.registry import Registry
from kvferry.router.request.failover import cannot_continue
from kvferry.router.request.move import Move
from kvferry.router.request.run import Run
from kvferry.router.scheduling.scheduler import Scheduler

# How long a target has to take over, during which a stream pauses. It doubles with each try, in case the KV must be recomputed.
_FIRST_MOVE_SECONDS = 15.0
_MAX_MOVE_SECONDS = 40.0  # Load balancers commonly close a stream after 50 or 60 s of silence.
_OFFER_SECONDS = 5.0  # The engine's scheduler answers between two steps.
_CATCH_UP_SECONDS = 2.0
_POLL_SECONDS = 0.01
# The backoff before a request retries a move to the same instance. It doubles, because each try pauses the stream.
_FIRST_BACKOFF_SECONDS = 4.0
# The delay applies to all instances after this many tries, and doubles after as many more, because a whole fleet may differ.
_TRIES_PER_BACKOFF = 3


class Mover:
    """Knows the attempts that can be moved between the instances of ``monitors``."""

    def __init__(
        self,
        monitors: Mapping[str, ProxyMonitor],
        *,
        clock: Clock,
        peers: Peers,
        registry: Registry,
        scheduler: Scheduler,
        spawn: Spawn,
    ) -> None:
        self._clock = clock
        self._registry = registry
        self._spawn = spawn
        self._monitors = monitors
        self._leaving: Collection[str] = ()
        self._attempts: dict[Movable, float] = {}  # When each started, or last failed to move.
        self._handover = Handover(monitors, peers=peers, registry=registry)
        self._rebalancer = Rebalancer(
            monitors, self._attempts, clock=clock, peers=peers, registry=registry, scheduler=scheduler, spawn=spawn
        )

    def add(self, attempt: Movable) -> None:
        self._attempts[attempt] = self._clock.now()

    def remove(self, attempt: Movable) -> None:
        del self._attempts[attempt]
        self._rebalancer.forget(attempt)

    def rebalance(self, name: str) -> None:
        """Start the moves that an instance's duty calls for. Call this after each health check that it has passed."""
        self._rebalancer.relieve(name)

    def sweep(self, leaving: Collection[str]) -> None:
        """Start moving whatever can be moved now. Call this again for requests that had no output or no place to go."""
        self._leaving = leaving
        self._rebalancer.leaving = leaving
        for attempt in [each for each in self._attempts if each.name in leaving] if leaving else ():
            if attempt.must_stay is None:
                attempt.must_stay = has_media_url(attempt.body)
            if attempt.must_stay or attempt.is_asking:
                continue
            if targets := self._list_targets(attempt, needs_output=attempt.is_stream):
                attempt.is_asking = True
                num_reserved = self._handover.reserve(attempt, targets[0])
                _ = self._spawn(self._move(attempt, targets[0], num_reserved))

    async def move_one(self, run: Run[Any]) -> Move | None:
        """Move a run to its ``destination``, although its instance stays. Return the ended move, or None if none could start."""
        attempt = next((each for each in self._attempts if each.run is run), None)
        if attempt is None or attempt.is_asking or run.position.destination is None:
            return None
        attempt.is_asking = True
        target = run.position.destination.decode.name
        attempt.tried[target] = _TRIES_PER_BACKOFF  # No client waits, so the target gets the longest time.
        return await self._move(attempt, target, num_reserved=0)

    async def _move(self, attempt: Movable, target: str, num_reserved: float) -> Move | None:
        """Try to move an attempt with its KV, and then without if only the hand-off has failed."""
        try:
            await self._handover.fetch_prompt(attempt)
            offer = await self._request_offer(attempt) if self._handover.has(target, Feature.OFFERS) else None
            await self._update_trail(attempt, offer)
            if target in self._monitors:  # Its room is checked again, now that the trail has the request's length.
                self._monitors[target].free_tokens += num_reserved
            move = await self._hand_over(attempt, target, offer)
            if offer and (move is None or move.has_stayed) and self._handover.has(attempt.name, Feature.PROOF):
                await self._handover.ask(attempt, attempt.name, Action.WITHDRAW)
            if move and move.offer and move.error and move.error.where.stage is Stage.HANDOFF:
                await self._update_trail(attempt, None)
                move = await self._hand_over(attempt, target, None) or move
            if move and not move.has_stayed:
                attempt.tried.clear()
            elif (move or offer) and attempt in self._attempts:
                attempt.tried[target] = attempt.tried.get(target, 0) + 1
                self._attempts[attempt] = self._clock.now()
        finally:
            attempt.is_asking = False
        return move

    async def _request_offer(self, attempt: Movable) -> Offer | None:
        if self._handover.has(attempt.name, Feature.OFFERS):
            with contextlib.suppress(msgspec.DecodeError):
                return msgspec.json.decode(
                    await self._handover.ask(attempt, attempt.name, Action.OFFER, _OFFER_SECONDS), type=Offer
                )
        return None

    async def _update_trail(self, attempt: Movable, offer: Offer | None) -> None:
        """Bring the trail up to the source's output. A request that does not stream has none if there is no snapshot."""
        if not attempt.is_stream:
            await self._handover.fetch_snapshot(attempt)
        elif offer and offer.is_suspended:
            await self._catch_up(attempt, offer.num_output_tokens)

    async def _hand_over(self, attempt: Movable, target: str, offer: Offer | None) -> Move | None:
        """Start a move, and return it once it has ended. Return None if the attempt cannot move now."""
        run = attempt.run
        if attempt not in self._attempts or target not in self._list_targets(attempt, needs_output=True):
            return None
        seconds = compute_delay(attempt.tried.get(target, 0) + 1, _FIRST_MOVE_SECONDS, _MAX_MOVE_SECONDS)
        run.move(target, offer, seconds)
        if (move := run.position.move) is None:
            return None
        await self._handover.supervise(attempt, target, move)
        return move

    async def _catch_up(self, attempt: Movable, num_tokens: int) -> None:
        """Wait briefly until a stream's trail has ``num_tokens``. If it does not, the hand-off is refused."""
        with contextlib.suppress(TimeoutError):
            async with running_timeout(_CATCH_UP_SECONDS):
                while attempt in self._attempts:
                    attempt.run.progress.recall()
                    if attempt.trail.read_last().num_output_tokens >= num_tokens:
                        return
                    await asyncio.sleep(_POLL_SECONDS)

    def _list_targets(self, attempt: Movable, *, needs_output: bool) -> list[str]:
        """Return where an attempt can go now, best first. One that does not stream shows its output only in a snapshot."""
        attempt.run.progress.recall()
        trail = attempt.trail
        if not attempt.run.may_move or trail.obstacle or (needs_output and not trail.read_last().num_output_tokens):
            return []
        # After a failover, the trail has output before the instance has the KV. A move ends the prefill, so it could not stay.
        if attempt.is_stream and attempt.run.awaits_handoff:
            return []
        targets = self._rank_instances(attempt, attempt.count_room())
        if not targets or trail.count_finished() >= attempt.num_samples:
            return []
        if trail.has_stale_kv():
            attempt.must_stay = True
            return []
        return targets

    def _rank_instances(self, attempt: Movable, num_tokens: float) -> list[str]:
        """Return the instances that can continue an attempt at once, best first.

        Staying is safe, so an instance that announces other weights is not worth the pause of a try.
        """
        if destination := attempt.run.position.destination:
            return [destination.decode.name] if destination.decode.name in self._registry.records else []
        if (origin := self._monitors.get(attempt.name)) is None or attempt.name not in self._leaving:
            return []
        now = self._clock.now()
        waited = now - self._attempts[attempt]
        min_tries = sum(attempt.tried.values()) // _TRIES_PER_BACKOFF
        unusable = attempt.find_without_rank().union(self._leaving)
        ranks: dict[str, tuple[bool, int, bool, bool, int]] = {}
        for record in self._registry.find_decodes(attempt.model, origin.instance.kv_format.engine):
            instance = record.instance
            if not record.is_ready or record.is_paused or record.cooldown_until > now or instance.name in unusable:
                continue
            if cannot_continue(origin.instance, instance) or self._monitors[instance.name].free_tokens <= num_tokens:
                continue
            num_tries = attempt.tried.get(instance.name, 0)
            num_backoffs = max(num_tries, min_tries)
            if not num_backoffs or waited >= compute_delay(num_backoffs, _FIRST_BACKOFF_SECONDS, math.inf):
                must_recompute = not origin.instance.kv_format.can_move_to(instance.kv_format)
                must_recompute |= self._registry.stalled_links.separates(origin.instance, instance)
                ranks[instance.name] = (not instance.can_prove, num_tries, must_recompute, not record.is_decoding, record.load)
        return sorted(ranks, key=ranks.__getitem__)
