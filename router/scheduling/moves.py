"""Decides which running streams should move to another instance of their pool, by the cost that placed them. Pure.

A move pauses its stream for a KV transfer. That pays if the instance has become overfull or slow, or now mostly prefills.
Staying must cost clearly more, so that no stream moves back and forth.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable

from kvferry.router.estimates.fits import MIN_CLEAR_RATIO
from kvferry.router.fleet.records import Record
from kvferry.router.scheduling.cost import PrefillLoad, Pricing
from kvferry.router.scheduling.demand import Demand
from kvferry.router.scheduling.flight import MOVE_SECONDS
from kvferry.router.scheduling.forecast import Forecast
from kvferry.router.scheduling.scheduler import Scheduler
from kvferry.router.scheduling.shortlists import Shortlists

# The streams that one router tries to move off an instance between two of its reports. It also stops once as many stay.
_MAX_MOVES = 8
# A move takes about this many steps besides its transfer. It is not worth that near a stream's end.
_PAUSE_STEPS = 8
_MIN_TOKENS_LEFT = 4 * _PAUSE_STEPS


class Round:
    """The moves off one instance after one of its reports. Offer it the newest streams first, which have the most to gain.

    Attributes:
        targets: The instances to which a typical one of its streams should move, among those that ``can_receive`` it.
    """

    def __init__(self, scheduler: Scheduler, source: Record, can_receive: Callable[[Record], bool], now: float) -> None:
        self.source = source
        self.targets: list[Record] = []
        self._scheduler = scheduler
        self._num_moves = 0
        self._num_kept = 0
        self._load = PrefillLoad()
        self._wire_seconds: dict[Record, float] = {}
        self._sending_until = now
        decodes = source.backlog.decodes
        # An engine preempts its newest streams, which then have no KV to move. They go on once older ones have made room.
        num_own = decodes.num_decodes - decodes.num_mirrored_decodes - decodes.num_awaiting_prefill
        mean_samples = 1 + decodes.responses.num_extra_samples / max(1, decodes.num_decodes)
        self._num_preempted = min(source.batch.num_waiting - decodes.num_awaiting_prefill, num_own * mean_samples // 2)
        pool = scheduler.pools.find(source)
        if pool is None or source.duty is None or source.is_isolated or decodes.num_decodes <= decodes.num_mirrored_decodes:
            return
        others = [each for each in pool.records if each is not source and _may_receive(each)]
        length = round(decodes.responses.num_tokens / (decodes.num_decodes + decodes.responses.num_extra_samples))
        typical = Demand(pool.model, prompt_tokens=decodes.decode_tokens // decodes.num_decodes, min_output_tokens=length)
        forecast = self._create_forecast(typical, now)
        if others:
            shortlists = Shortlists(pool.records, others, forecast, 0.0)
            self._load = shortlists.load
            self.targets = list(filter(can_receive, self._rank(forecast, shortlists.decodes, 1.0)))

    @property
    def is_over(self) -> bool:
        return not self.targets or max(self._num_moves, self._num_kept) >= _MAX_MOVES

    def count_move(self) -> None:
        self._num_moves += 1

    def reserve_link(self, target: Record, now: float) -> None:
        """Note the start of the move that :meth:`choose_target` has just proposed. Later ones on its links wait for it."""
        self._sending_until = now + self._wire_seconds[target]
        target.backlog.handoffs.receiving_until = self._sending_until

    def choose_target(
        self, demand: Demand, num_tokens: int, num_generated: float, num_left: float, targets: Iterable[Record], now: float
    ) -> Record | None:
        """Return the one of ``targets`` to which a stream with ``num_tokens`` of KV should move, if any.

        Each of its samples has ``num_generated`` tokens, and ``num_left`` until its limit.
        """
        if self._num_preempted > 0:
            self._num_preempted -= demand.num_samples
            return None
        if num_left < _MIN_TOKENS_LEFT:
            return None
        forecast = self._create_forecast(demand, now)
        forecast.num_tokens = max(1, num_tokens)
        # Lengths have a long tail, so a response that has run for long will probably go on for as long again.
        num_expected = min(num_left, max(forecast.response.num_tokens, num_generated))
        ranked = self._rank(forecast, targets, num_expected / (num_expected + num_generated))
        self._num_kept += not ranked
        return ranked[0] if ranked else None

    def _create_forecast(self, demand: Demand, now: float) -> Forecast:
        return Forecast(demand, self._scheduler.get_profile(self.source.instance), self._scheduler.network, None, now)

    def _rank(self, forecast: Forecast, targets: Iterable[Record], share_left: float) -> list[Record]:
        """Return the targets that are worth a move, best first. ``share_left`` is the part of the response that is to come."""
        source = self.source
        now = forecast.now
        pricing = Pricing(forecast, (source,), (source,), self._load, has_objective=self._scheduler.has_tpot_objective)
        stall_price = forecast.response.stall_price
        here = forecast.assess_member(source)
        staying = share_left * sum(pricing.price_stream(source, here)) + stall_price * here.queue + here.room_wait
        num_bytes = forecast.num_tokens * forecast.profile.kv_bytes_per_token.value
        costs = {}
        for target in targets:
            there = forecast.assess(target)
            cost = share_left * sum(pricing.price_stream(target, there)) + target.batch.predict_delay(now)
            if there.room_wait or target.batch.num_reported > target.batch.num_running or MIN_CLEAR_RATIO * cost >= staying:
                continue
            wire = forecast.network.predict_seconds(source.instance, target.instance, num_bytes, now, now)
            if not num_bytes:
                wire = forecast.guess_wire_seconds(source, target)
            wire += max(0.0, target.backlog.handoffs.receiving_until - now, self._sending_until - now)
            self._wire_seconds[target] = wire
            cost += stall_price * (there.queue + wire + _PAUSE_STEPS * there.step)
            if MIN_CLEAR_RATIO * wire < MOVE_SECONDS and MIN_CLEAR_RATIO * cost < staying:
                costs[target] = cost
        return sorted(costs, key=costs.__getitem__)


def _may_receive(record: Record) -> bool:
    """An instance gets no stream before its first step, which can take many seconds."""
    has_worked = record.batch.worked_at > -math.inf or bool(record.backlog.speed.reported_steps)
    return has_worked and record.instance.role.decodes and not record.is_isolated
