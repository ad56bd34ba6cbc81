"""Prices the options of one request by the waiting that each adds over all requests. Pure.

A prefill is cheapest where it stalls few responses, and a response where few prompts are computed. Instances thus specialize by
themselves where that pays, and otherwise serve whole requests as behind a balancer. ``terms`` says what each term stands for.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from kvferry.router.estimates.fits import MIN_CLEAR_RATIO
from kvferry.router.fleet.records import Record
from kvferry.router.scheduling.flight import MOVE_SECONDS
from kvferry.router.scheduling.forecast import MAX_BUSY_SHARE, MAX_HIT_WEIGHT, Forecast, Outlook, Prediction, PrefillPlan
from kvferry.router.scheduling.terms import Terms

# A response that has run for a while is less likely to be a short one, so a stall costs it this part of what it did at first.
STALL_WEIGHT = 0.33
# Under a TPOT objective, a young response bars all prompts from its instance. Mixing then costs this many times as much.
_OBJECTIVE_WEIGHT = 8.0
# The cost of sending a prefix that another decode instance caches, for each second that it takes to compute.
_DECODE_COPY_WEIGHT = 0.1
_WIRE_WEIGHT = 4.0


class PrefillLoad(NamedTuple):
    """The part of their time for which ``num_instances`` of a model, or a sample of them, have recently prefilled."""

    busy_share: float = 0.0
    num_instances: int = 1
    num_idle: int = 0
    is_pooled: bool = False  # Some of them have the role both.
    num_prefilling: int = 0

    @property
    def expected_share(self) -> float:
        """The ``busy_share`` that a new response will meet. At the start of a burst, the recent one is much too low."""
        return max(self.busy_share, self.num_prefilling / self.num_instances)

    @property
    def crowding(self) -> float:
        """A prompt rarely meets a response, or queues because of one, while several instances are idle."""
        return 1 / max(1, self.num_idle) ** 2


def measure_exposure(busy_share: float, num_others: float, load: PrefillLoad) -> float:
    """Return how many prefills a new response meets on an instance. Each stalls it, or queues elsewhere because of it.

    An instance that has no other response would get the prompts of its whole pool next.
    """
    return busy_share + load.expected_share * (load.num_instances - 1) / (1 + num_others)


def weigh_later_prompts(busy_share: float, load: PrefillLoad) -> float:
    """Return the wait of later prompts for each second of a prefill. In a pool, it pays to keep a few instances busy."""
    return 1.0 if load.is_pooled else _predict_busy_period(busy_share)


def _predict_busy_period(busy_share: float) -> float:
    """Return for how long a queue stays busy because of one more second of work, since other work arrives meanwhile."""
    return 1 / (1 - min(busy_share, MAX_BUSY_SHARE))


class Pricing:
    """The costs of one request at one moment.

    Args:
        prefills: The instances that may compute its prompt, including those with the longest hits.
        decodes: The same for its response.
        urgency: How many times its usual cost a second of TTFT has, as when other requests queue behind this one.
        has_objective: The operator has set a TPOT objective.
    """

    def __init__(
        self,
        forecast: Forecast,
        prefills: Sequence[Record],
        decodes: Sequence[Record],
        load: PrefillLoad,
        urgency: float = 1.0,
        *,
        has_objective: bool = False,
    ) -> None:
        self._forecast = forecast
        self._load = load
        self._urgency = urgency
        self._cold_seconds = forecast.predict_cold_seconds()
        self._holder = max(prefills, key=forecast.get_hit_ratio)
        self._at_holder = forecast.plan_prefill(self._holder)
        self._prefill_hit = forecast.get_hit_ratio(self._holder)
        self._decode_holder = max(decodes, key=forecast.get_hit_ratio)
        self._decode_hit = forecast.get_hit_ratio(self._decode_holder)
        # A response among prefills could later move away, so that costs no more than the longest pause of a move.
        max_price = MOVE_SECONDS / measure_exposure(1.0, 0, load)
        self._exposure_price = min(forecast.response.stall_price * forecast.profile.stall_seconds.value, max_price)
        self._exposure_price *= min(1.0, _count_arrivals(forecast, load)) * load.crowding
        # With fixed roles, an objective already bars the stalls that matter, and decode instances should use their slack.
        self._stall_weight = 0.0 if has_objective and not load.is_pooled else STALL_WEIGHT
        if has_objective:
            self._exposure_price *= _OBJECTIVE_WEIGHT
        self._streams: dict[Record, tuple[float, float, float]] = {}
        self._prefills: dict[PrefillPlan, tuple[float, float, float, float]] = {}
        self._evictions: dict[Record, float] = {}

    def price(self, option: Prediction) -> Terms:
        forecast = self._forecast
        plan = option.plan
        decode = option.decode
        outlook = forecast.assess(decode)
        tpot, batch, mixing = self._streams.get(decode) or self.price_stream(decode, outlook)
        if outlook.room_wait:  # Later requests will wait for the room that it takes.
            batch += outlook.room_wait * decode.backlog.decodes.measure_unshared(forecast.demand.prefixes)
        stall, compute, copy, spreading = self._price_prefill(plan)
        missed = self._decode_hit and self._decode_hit - forecast.get_hit_ratio(decode)
        decode_copy = _DECODE_COPY_WEIGHT * self._cold_seconds * missed
        copy += decode_copy
        transfer = _WIRE_WEIGHT * plan.fetch
        eviction = self._price_eviction(plan.record)
        if plan.record is not decode:
            eviction += self._price_eviction(decode)
            # A guess is cautious already. With the weight, it could keep a link from ever being measured.
            wire_cost = _WIRE_WEIGHT * option.wire or forecast.guess_wire_seconds(plan.record, decode, plan.seconds)
            transfer += outlook.step + wire_cost
            if plan.record.instance.role.decodes:  # The sender's own responses lack that KV until the receiver has room.
                transfer += _WIRE_WEIGHT * outlook.room_wait
            if missed > 0 and self._is_batch_underused(decode, missed):
                spreading -= decode_copy + (wire_cost + option.transfer) * missed / (1 - forecast.get_hit_ratio(decode))
        return Terms(option.ttft, tpot, batch, mixing, stall, compute, copy, spreading, transfer, eviction)

    def rank_plan(self, plan: PrefillPlan) -> float:
        """Return the part of an option's cost that does not depend on its decode instance."""
        return plan.seconds + _WIRE_WEIGHT * plan.fetch + sum(self._price_prefill(plan)) + self._price_eviction(plan.record)

    def rank_receiver(self, record: Record) -> float:
        """Return the least that a hand-off to an instance adds to the rank of its plan."""
        outlook = self._forecast.assess(record)
        stream_cost = sum(self._streams.get(record) or self.price_stream(record, outlook))
        return outlook.step + stream_cost + self._price_eviction(record)

    def price_stream(self, record: Record, outlook: Outlook) -> tuple[float, float, float]:
        """Return the terms ``tpot``, ``batch`` and ``mixing``."""
        forecast = self._forecast
        response = forecast.response
        decodes = record.backlog.decodes
        tpot = response.tpot_price * outlook.tpot
        others_price = decodes.responses.tpot_price + decodes.num_foreign * response.tpot_price
        overlap = min(1.0, response.num_tokens / outlook.mean_tokens)
        batch = others_price * overlap * outlook.added_tpot
        mixing = 0.0
        if record.instance.role.prefills:
            exposure = measure_exposure(outlook.busy_share, outlook.num_others, self._load)
            mixing = self._exposure_price * exposure
        urgency = self._urgency
        terms = self._streams[record] = tpot / urgency, batch / urgency, mixing / urgency
        return terms

    def weigh_hits(self, option: Prediction) -> tuple[float, float]:
        """Return the requests on a data-parallel rank that cost as much as a full miss, for prefill and for decode."""
        forecast = self._forecast
        record = option.plan.record
        # A request slows the others on its rank as much as they slow it.
        request_cost = 2 * forecast.response.tpot_price * forecast.assess(option.decode).added_tpot * option.decode.num_ranks
        queued_cost = request_cost if record is option.decode else forecast.profile.prefill_seconds.value
        prefill_miss = self._cold_seconds * (1 + _predict_busy_period(record.backlog.prefills.get_utilization(forecast.now)))
        decode_miss = self._cold_seconds * _DECODE_COPY_WEIGHT
        return _divide_capped(prefill_miss, queued_cost), _divide_capped(decode_miss, request_cost)

    def _price_prefill(self, plan: PrefillPlan) -> tuple[float, float, float, float]:
        """Return the terms ``stall``, ``compute``, ``copy`` and ``spreading``."""
        if known := self._prefills.get(plan):
            return known
        forecast = self._forecast
        record = plan.record
        decodes = record.backlog.decodes
        seconds = forecast.predict_work(plan)
        stall = 0.0
        if record.instance.role.decodes:
            stall_price = decodes.responses.stall_price + decodes.num_foreign * forecast.response.stall_price
            outlook = forecast.assess(record)
            # Data-parallel ranks step together, so a prefill stalls them all. Those that prefill meanwhile share the blame.
            num_prefilling = 1 + (record.num_ranks - 1) * outlook.busy_share
            stall = self._stall_weight * seconds * stall_price / num_prefilling / max(1.0, outlook.fill) / self._urgency
        compute_weight = weigh_later_prompts(record.backlog.prefills.get_utilization(forecast.now), self._load)
        copy = 0.0
        spreading = 0.0
        own_hit = max(forecast.get_hit_ratio(record), forecast.demand.stored_ratios.get(record.instance.name, 0.0))
        if own_hit < self._prefill_hit:
            copied_seconds = (self._prefill_hit - own_hit) * forecast.profile.prefill_reuse.value * self._cold_seconds
            if not self._relieves_holder(record):
                copy = _predict_busy_period(self._load.busy_share) * copied_seconds
            if plan.queue <= 0 < self._at_holder.queue and self._is_worth_spreading(record, copied_seconds):
                extra_seconds = max(0.0, plan.compute - self._at_holder.compute)
                others_cost = copy + compute_weight * extra_seconds + _WIRE_WEIGHT * plan.fetch
                spreading = -(others_cost + extra_seconds + plan.fetch)
        terms = self._prefills[plan] = stall, compute_weight * seconds, copy, spreading
        return terms

    def _price_eviction(self, record: Record) -> float:
        """Return the term ``eviction`` for one instance. A recomputation counts twice, as its ``ttft`` and ``compute`` will."""
        if record not in self._evictions:
            forecast = self._forecast
            self._evictions[record] = 2 * self._cold_seconds * forecast.predict_lost_tokens(record) / forecast.num_tokens
        return self._evictions[record]

    def _relieves_holder(self, record: Record) -> bool:
        """Return whether a copy would take only free room, while the prefix's holder would evict live conversations."""
        is_known = record.backlog.kv.max_cached_tokens < math.inf
        return is_known and self._price_eviction(self._holder) > 0 and self._forecast.predict_eviction(record) is None

    def _is_batch_underused(self, record: Record, missed: float) -> bool:
        """Return whether an instance has few responses, even if the part of the prefix that it lacks counts as some."""
        forecast = self._forecast
        holder = self._decode_holder
        num_at_holder = forecast.assess(holder).num_others / holder.num_ranks - 1 - forecast.weigh_decode_hit() * missed
        return MIN_CLEAR_RATIO * forecast.assess(record).num_others / record.num_ranks < num_at_holder

    def _is_worth_spreading(self, record: Record, copied_seconds: float) -> bool:
        """Return whether the waiting at the prefix's holder has paid for a copy on an underused instance.

        This is the rule for renting or buying, because the router cannot know how many requests will follow.
        """
        now = self._forecast.now
        holder = self._holder.backlog.prefills.activity
        activity = record.backlog.prefills.activity
        if holder.get_waited_seconds(now) < 2 * copied_seconds:
            return False
        return MIN_CLEAR_RATIO * activity.get_busy_seconds(now) < holder.get_busy_seconds(now)


def _count_arrivals(forecast: Forecast, load: PrefillLoad) -> float:
    """Return how many prompts reach the pool while the response runs. A response of a few tokens usually meets none."""
    profile = forecast.profile
    seconds = forecast.response.num_tokens * profile.fixed_step_seconds / profile.tokens_per_step.value
    work_seconds = seconds * load.expected_share * load.num_instances
    return work_seconds / max(profile.prefill_seconds.value, profile.fixed_step_seconds)


def _divide_capped(miss_cost: float, request_cost: float) -> float:
    return miss_cost / request_cost if miss_cost < MAX_HIT_WEIGHT * request_cost else MAX_HIT_WEIGHT
