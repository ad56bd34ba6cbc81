"""Predicts the latency of one request on given instances. Pure."""

from __future__ import annotations

from typing import NamedTuple

from kvferry.router.records import Record
from kvferry.router.scheduling.demand import Demand
from kvferry.router.scheduling.estimates.engines import Profile, prefill_features
from kvferry.router.scheduling.estimates.network import Network
from kvferry.router.scheduling.estimates.stalls import predict_end

__all__ = ["Forecast", "Prediction", "PrefillPlan"]


class PrefillPlan(NamedTuple):
    """How an instance would obtain a prompt's KV. Times are in seconds.

    Attributes:
        fetch: The time to read a stored prefix from ``source``, beyond the time in the queue.
    """

    record: Record
    queue: float
    fetch: float
    compute: float
    uncached_tokens: int
    source: Record | None = None

    @property
    def seconds(self) -> float:
        return self.queue + self.fetch + self.compute


class Prediction(NamedTuple):
    """The predicted latency of one option, in seconds.

    Attributes:
        transfer: The part of ``wire`` that prefill does not hide.
        first_step: From the arrival of the KV to the first token, including any wait for the decode instance.
        wire: The duration of the hand-off.
    """

    plan: PrefillPlan
    decode: Record
    transfer: float
    first_step: float
    tpot: float
    wire: float = 0.0

    @property
    def ttft(self) -> float:
        return self.plan.queue + self.plan.fetch + self.plan.compute + self.transfer + self.first_step

    @property
    def uncached_tokens(self) -> int:
        return self.plan.uncached_tokens


class Forecast:
    """Predictions for one request at one moment. They do not change any estimate.

    Attributes:
        num_tokens: The prompt's length, which is estimated if the router could not tokenize it.
    """

    def __init__(self, demand: Demand, profile: Profile, network: Network, source: Record | None, now: float) -> None:
        self.demand, self.profile, self.network = demand, profile, network
        estimate = demand.prompt_bytes * profile.tokens_per_byte.value
        self.num_tokens = demand.prompt_tokens or demand.num_tokens or max(1, round(estimate))
        self._source = source
        self._now = now
        self._computes: dict[int, float] = {}
        self._decodes: dict[Record, tuple[int, float, float, float]] = {}

    def get_hit_ratio(self, record: Record) -> float:
        return self.demand.hit_ratios.get(record.instance.name, 0.0)

    def count_sent(self, decode: Record) -> int:
        """Return the prompt tokens whose KV a hand-off to an instance would carry."""
        return self._count_rest(self.get_hit_ratio(decode) * self.profile.decode_reuse.value)

    def plan_prefill(self, record: Record) -> PrefillPlan:
        """Predict a prefill that recomputes whatever the instance does not cache."""
        backlog, stored = record.backlog, self.demand.stored_ratios.get(record.instance.name, 0.0)
        trust = (self.profile.prefill_reuse if record.instance.role.prefills else self.profile.decode_reuse).value
        missing = self._count_rest(max(trust * self.get_hit_ratio(record), stored))
        queue = backlog.busy_until - self._now
        if queue < 0:  # The longer a prefill is overdue, the longer it is likely to go on.
            queue = -queue / 2 if backlog.num_prefills else 0.0
        return PrefillPlan(record, queue, 0.0, self._predict_compute(record, missing), missing)

    def plan_fetch(self, plan: PrefillPlan) -> PrefillPlan | None:
        """Return the variant of ``plan`` that reads the longest stored prefix from another instance, if there is one."""
        record, demand, source, now = plan.record, self.demand, self._source, self._now
        if source is None or (demand.fetchers is not None and record.instance.name not in demand.fetchers):
            return None
        missing = self._count_rest(demand.stored_ratios[source.instance.name])
        if missing >= plan.uncached_tokens:
            return None
        num_bytes = (plan.uncached_tokens - missing) * self.profile.kv_bytes_per_token.value
        seconds = self.network.predict_seconds(source.instance, record.instance, num_bytes, now, now)
        fetch = max(0.0, seconds - plan.queue)
        return PrefillPlan(record, plan.queue, fetch, self._predict_compute(record, missing), missing, source)

    def predict(self, plan: PrefillPlan, decode: Record) -> Prediction:
        """Predict the latency if ``decode`` continues after ``plan``. On the same instance, that is a local prefill."""
        profile, now = self.profile, self._now
        missing, wait, handoff, tpot = self._decodes.get(decode) or self._assess_decode(decode)
        ready = plan.seconds
        if plan.record is decode:
            stall = plan.compute / profile.output_tokens.value if decode.backlog.num_decodes + decode.backlog.num_foreign else 0.0
            return Prediction(plan, decode, 0.0, max(0.0, wait - plan.queue), tpot + stall)
        num_bytes, overlap = missing * profile.kv_bytes_per_token.value, profile.overlap[plan.queue > 0].value
        start = now + ready - overlap * plan.compute
        wire = self.network.predict_seconds(plan.record.instance, decode.instance, num_bytes, start, now) if num_bytes else 0.0
        transfer = wire - overlap * min(wire, plan.compute)
        return Prediction(plan, decode, transfer, handoff + max(0.0, wait - ready - transfer), tpot, wire)

    def predict_step(self, record: Record) -> float:
        """Return the time of a decode step on an instance once this request has joined its batch."""
        backlog = record.backlog
        return self.profile.step.predict(
            1.0, backlog.num_decodes + backlog.num_foreign + 1, self._count_held(record) + self.num_tokens
        )

    def predict_misses(self, plan: PrefillPlan, objective: float, limit: float) -> float:
        """Return how many responses on its instance a prefill would push beyond a TPOT bound, or any number above ``limit``."""
        backlog, lengths, step = plan.record.backlog, self.profile.output_steps, self.predict_step(plan.record)
        if not 0 < step < objective:
            return backlog.num_decodes + backlog.num_foreign
        now, slack = self._now, objective - step
        misses = backlog.streams.predict_misses(
            lengths, now + plan.queue, plan.compute, step=step, slack=slack, limit=limit, now=now
        )
        if backlog.num_foreign:  # Their ages are unknown. The shorter a response, the less likely it is to be running.
            num_needed = plan.compute / slack
            weight = min(1.0, num_needed / self.profile.output_tokens.value)
            misses += backlog.num_foreign * weight * predict_end(lengths, 0, 0, num_needed)
        return misses

    def predict_cold_seconds(self) -> float:
        """Return the time of the prefill on a typical instance that caches none of the prompt."""
        return self.profile.prefill.predict(*prefill_features(self.num_tokens, self.num_tokens))

    def _count_rest(self, ratio: float) -> int:
        return max(1, round(self.num_tokens * (1 - ratio)))  # The last token is always computed.

    def _count_held(self, record: Record) -> float:
        return record.backlog.decode_tokens + record.backlog.num_foreign * self.profile.prompt_tokens.value

    def _predict_compute(self, record: Record, missing: int) -> float:
        if (seconds := self._computes.get(missing)) is None:
            seconds = self._computes[missing] = self.profile.prefill.predict(*prefill_features(self.num_tokens, missing))
        return seconds * record.backlog.get_slowdown(self._now)

    def _assess_decode(self, record: Record) -> tuple[int, float, float, float]:
        """Return the tokens to send there, the wait for its prefills and for KV blocks, the hand-off overhead, and the TPOT."""
        profile, backlog, step = self.profile, record.backlog, self.predict_step(record)
        missing, held, lifetime = self.count_sent(record), self._count_held(record), step * profile.output_tokens.value
        capacity = min(backlog.capacity_tokens, record.instance.max_tokens)
        wait = max(0.0, backlog.busy_until - self._now, lifetime * ((held + missing) / capacity - 1))
        tpot = step + backlog.get_recent_prefill_seconds(lifetime, self._now) / profile.output_tokens.value
        result = self._decodes[record] = missing, wait, profile.handoff.predict(1.0, missing), tpot
        return result
