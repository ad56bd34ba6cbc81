"""Predicts the latency of one request on given instances. Pure."""

from __future__ import annotations

from typing import NamedTuple

from kvferry.common.protocol.restores import PEER_READ_SECONDS
from kvferry.router.estimates.caches import Eviction
from kvferry.router.estimates.engines import Profile
from kvferry.router.estimates.stalls import predict_end
from kvferry.router.fleet.records import Record
from kvferry.router.scheduling.demand import Demand
from kvferry.router.scheduling.network import Network
from kvferry.router.scheduling.occupancy import count_adapters, has_adapter, measure_occupancy
from kvferry.router.scheduling.terms import Terms

# Sending the KV of this many tokens to a decode instance costs as much as one more request in its batch.
_TOKENS_PER_REQUEST = 16_000
MAX_HIT_WEIGHT = 8.0
TOKENS_PER_MEDIUM = 1024
# Steps go on between the chunks of prompts, so prefills take at most this part of a response's time.
MAX_BUSY_SHARE = 0.9
# Until a hand-off has been reported, KV is assumed to take this part of the time to compute it.
_UNKNOWN_WIRE_SHARE = 0.15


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
        terms: Its cost, if the policy has priced it.
    """

    plan: PrefillPlan
    decode: Record
    transfer: float
    first_step: float
    tpot: float
    wire: float = 0.0
    terms: Terms | None = None

    @property
    def ttft(self) -> float:
        return self.plan.queue + self.plan.fetch + self.plan.compute + self.transfer + self.first_step

    @property
    def uncached_tokens(self) -> int:
        return self.plan.uncached_tokens


class Outlook(NamedTuple):
    """How a request would fare in one instance's batch. Times are in seconds.

    Attributes:
        queue: The prefills ahead of it.
        room_wait: Its wait for a slot, KV blocks or an adapter slot. ``prefill_wait`` is that of its prefill alone.
        tpot: Includes the prefills that take ``busy_share`` of the time.
        added_tpot: What it adds to the TPOT of the ``num_others`` sequences there, whose mean length is ``mean_tokens``.
    """

    queue: float
    room_wait: float
    prefill_wait: float
    step: float
    tpot: float
    added_tpot: float
    busy_share: float
    fill: float
    num_others: float
    mean_tokens: float


class Forecast:
    """Predictions for one request at one moment. They do not change any estimate.

    Attributes:
        num_tokens: The prompt's length, which is estimated if the router could not tokenize it.
    """

    __slots__ = (
        "_computes",
        "_outlooks",
        "_source",
        "_unstored",
        "demand",
        "network",
        "now",
        "num_tokens",
        "profile",
        "response",
    )

    def __init__(self, demand: Demand, profile: Profile, network: Network, source: Record | None, now: float) -> None:
        self.demand = demand
        self.profile = profile
        self.network = network
        num_estimated = max(round(demand.prompt_bytes * profile.tokens_per_byte.value), demand.num_media * TOKENS_PER_MEDIUM)
        self.num_tokens = demand.prompt_tokens or num_estimated or 1
        self.response = profile.lengths.predict(demand.min_output_tokens, demand.max_output_tokens, profile.prompt_cost)
        self._source = source
        self._unstored = self._count_rest(demand.stored_ratios[source.instance.name]) if source else 0
        self.now = now
        self._computes: dict[int, float] = {}
        self._outlooks: dict[Record, Outlook] = {}

    def get_hit_ratio(self, record: Record) -> float:
        return self.demand.hit_ratios.get(record.instance.name, 0.0)

    def count_sent(self, decode: Record) -> int:
        """Return the prompt tokens whose KV a hand-off to an instance would carry."""
        return self._count_rest(self.get_hit_ratio(decode) * self.profile.decode_reuse.value)

    def weigh_decode_hit(self) -> float:
        """Return the number of requests in flight that a full hit on the receiver of a hand-off outweighs.

        It grows with the prompt, so a long conversation stays on its instance, while a shared system prompt soon reaches all.
        """
        return min(self.num_tokens / _TOKENS_PER_REQUEST, MAX_HIT_WEIGHT) * self.profile.decode_reuse.value

    def plan_prefill(self, record: Record) -> PrefillPlan:
        """Predict a prefill that recomputes whatever the instance does not cache."""
        instance = record.instance
        demand = self.demand
        ratio = demand.hit_ratios.get(instance.name, 0.0)
        stored = demand.stored_ratios.get(instance.name, 0.0)
        if ratio:
            ratio *= (self.profile.prefill_reuse if instance.role.prefills else self.profile.decode_reuse).value
        missing = self._count_rest(max(ratio, stored)) if ratio or stored else self.num_tokens
        queue = self._predict_queue(record)
        if instance.role.decodes:
            queue = max(queue, self.assess(record).prefill_wait)
        queue += record.batch.predict_delay(self.now)
        return PrefillPlan(record, queue, 0.0, self._predict_compute(record, missing), missing)

    def plan_fetch(self, plan: PrefillPlan) -> PrefillPlan | None:
        """Return the variant of ``plan`` that reads the longest stored prefix from another instance, if there is one."""
        record, queue, _, _, uncached, _ = plan
        source = self._source
        missing = self._unstored
        fetchers = self.demand.fetchers
        if source is None or missing >= uncached or (fetchers is not None and record.instance.name not in fetchers):
            return None
        num_bytes = (uncached - missing) * (self.demand.stored_bytes_per_token or self.profile.kv_bytes_per_token.value)
        seconds = self.network.predict_seconds(source.instance, record.instance, num_bytes, self.now, self.now, is_fetch=True)
        if PEER_READ_SECONDS < seconds < plan.compute:  # It would only seem to pay, because the sidecar aborts it.
            return None
        fetch = seconds - queue
        return PrefillPlan(record, queue, fetch if fetch > 0 else 0.0, self._predict_compute(record, missing), missing, source)

    def predict(self, plan: PrefillPlan, decode: Record) -> Prediction:
        """Predict the latency if ``decode`` continues after ``plan``. On the same instance, that is a local prefill."""
        profile = self.profile
        now = self.now
        record, queue, fetch, compute, _, _ = plan
        outlook = self.assess(decode)
        if record is decode:
            stall = compute / self.response.num_tokens if outlook.num_others and self.response.tpot_price else 0.0
            return Prediction(plan, decode, 0.0, max(0.0, outlook.room_wait - queue), outlook.tpot + stall)
        missing = self.count_sent(decode) if decode.instance.name in self.demand.hit_ratios else self.num_tokens
        ready = queue + fetch + compute
        transfer = 0.0
        wire = 0.0
        if num_bytes := missing * profile.kv_bytes_per_token.value:
            overlap = profile.overlap[queue > 0].value
            wire = self.network.predict_seconds(record.instance, decode.instance, num_bytes, now + ready - overlap * compute, now)
            transfer = wire - overlap * min(wire, compute)
        fixed, per_token = profile.handoff.coefficients
        first_step = fixed + per_token * missing + decode.batch.predict_delay(now)
        if outlook.room_wait or outlook.queue:
            # The KV is taken up between two chunks of a prompt.
            chunk_wait = min(
                outlook.queue - ready - transfer, profile.prefill.predict(1.0, profile.chunk_tokens or self.num_tokens)
            )
            if self.demand.has_right_of_way:  # Another tenant keeps refilling that queue, so the request would wait twice.
                chunk_wait = outlook.queue
            first_step += max(0.0, chunk_wait, outlook.room_wait - ready - transfer)
        return Prediction(plan, decode, transfer, first_step, outlook.tpot, wire)

    def guess_wire_seconds(self, sender: Record, receiver: Record, delay: float = 0.0) -> float:
        """Return the likely duration of a hand-off that starts after ``delay``, and whose size in bytes is unknown."""
        seconds = _UNKNOWN_WIRE_SHARE * self.predict_cold_seconds() * self.count_sent(receiver) / self.num_tokens
        return self.network.guess_seconds(sender.instance, receiver.instance, seconds, self.now + delay, self.now)

    def predict_work(self, plan: PrefillPlan) -> float:
        """Return the time that a prefill adds to steps which run anyway, and which already pay a step's fixed time."""
        seconds = self._computes.get(plan.uncached_tokens) or self._predict_typical(plan.uncached_tokens)
        shared = min(self.profile.prefill.coefficients[0], self.profile.step.coefficients[0])
        return plan.compute * (1 - shared / seconds) if seconds else 0.0

    def predict_step(self, record: Record) -> float:
        """Return the time of a decode step on an instance once this request has joined its batch."""
        return self.assess(record).step

    def has_room(self, decode: Record) -> bool:
        """Return whether the request fits into an instance's batch and KV cache."""
        return self.assess(decode).fill <= 1

    def assess(self, record: Record) -> Outlook:
        outlook = self._outlooks.get(record)
        if outlook is None:
            outlook = self._outlooks[record] = self._assess(record, 1)
        return outlook

    def assess_member(self, record: Record) -> Outlook:
        """Assess the instance on which the request already runs."""
        return self._assess(record, 0)

    def predict_misses(self, plan: PrefillPlan, objective: float, limit: float) -> float:
        """Return how many responses on its instance a prefill would push beyond a TPOT bound, or any number above ``limit``."""
        decodes = plan.record.backlog.decodes
        lengths = self.profile.output_steps
        step = self.predict_step(plan.record) / self.profile.tokens_per_step.value
        if not 0 < step < objective:
            return decodes.num_decodes + decodes.num_foreign
        now = self.now
        slack = objective - step
        start = now + plan.queue
        misses = decodes.streams.predict_misses(lengths, start, plan.compute, step=step, slack=slack, limit=limit, now=now)
        if decodes.num_foreign and plan.record.instance.role.decodes:
            # Other routers' responses have unknown ages. A shorter one is less likely to be running.
            num_needed = plan.compute / slack
            weight = min(1.0, num_needed / self.profile.output_tokens.value)
            misses += decodes.num_foreign * weight * predict_end(lengths, 0, 0, num_needed)
        return misses

    def predict_eviction(self, record: Record) -> Eviction | None:
        num_new_tokens = self._count_rest(self.get_hit_ratio(record))
        return record.cache.predict_eviction(num_new_tokens, record.backlog.kv.max_cached_tokens)

    def predict_lost_tokens(self, record: Record) -> float:
        """Return the tokens that later requests will recompute because this prompt has taken their room in an instance's cache.

        An evicted prompt that is continued evicts as much again, and so on. If each is continued with probability p, that chain
        has p / (1 - p) links, which are the odds. On a crowded instance, a whole session is lost too, because admission defers
        the displaced one until nothing of it is cached.
        """
        num_lost = self.num_tokens if record.instance.name in self.demand.crowded else 0.0
        reuse = self.profile.reuse
        eviction = self.predict_eviction(record) if reuse.has_seen_reuse else None
        if eviction is not None:
            num_lost += eviction.num_tokens * reuse.estimate_odds(eviction.used_at, self.num_tokens, self.now)
        return num_lost

    def predict_cold_seconds(self) -> float:
        """Return the time of the prefill on a typical instance that caches none of the prompt."""
        return self._computes.get(self.num_tokens) or self._predict_typical(self.num_tokens)

    def _count_rest(self, ratio: float) -> int:
        count = round(self.num_tokens * (1 - ratio))
        return count if count > 0 else 1  # The last token is always computed.

    def _predict_typical(self, missing: int) -> float:
        seconds = self._computes[missing] = self.profile.prefill.predict(*self.profile.describe_prefill(self.num_tokens, missing))
        return seconds

    def _predict_compute(self, record: Record, missing: int) -> float:
        return (self._computes.get(missing) or self._predict_typical(missing)) * record.backlog.speed.get_slowdown(self.now)

    def _predict_queue(self, record: Record) -> float:
        queue = record.backlog.prefills.busy_until - self.now
        if queue >= 0:
            return queue
        # The longer a prefill is overdue, the longer it is likely to go on.
        return -queue / 2 if record.backlog.prefills.num_prefills else 0.0

    def _assess(self, record: Record, num_added: int) -> Outlook:
        profile = self.profile
        prefills = record.backlog.prefills
        decodes = record.backlog.decodes
        num_samples = self.demand.num_samples
        length = self.response.num_tokens
        occupancy = measure_occupancy(record, profile)
        prompt_kv = record.backlog.kv.kv_share * decodes.measure_unshared(self.demand.prefixes) * self.num_tokens
        fill = occupancy.measure_fill(num_added * num_samples, num_added * (prompt_kv + num_samples * length / 2))
        own_context = num_samples * (self.num_tokens + length / 2)
        num_sequences = occupancy.num_sequences + num_added * num_samples
        context = occupancy.context_tokens + num_added * own_context
        num_others = max(0.0, num_sequences - num_samples)

        num_batches: float = record.num_ranks
        if fill > 1:  # The requests take turns, but its own samples run together.
            num_batches *= min(fill, 1 + num_others / num_samples)
        slowdown = record.backlog.speed.get_step_slowdown(self.now)
        step = slowdown * profile.predict_step(num_sequences / num_batches, context / num_batches)
        step_before = slowdown * profile.predict_step(num_others / num_batches, (context - own_context) / num_batches)
        busy_share = min(prefills.get_utilization(self.now), MAX_BUSY_SHARE) if prefills.total_prefill_seconds else 0.0
        tokens_per_step = profile.tokens_per_step.value * (1 - busy_share)

        num_known = occupancy.num_sequences - decodes.num_foreign
        mean_tokens = max(1.0, decodes.responses.num_tokens / num_known) if num_known > 0 else length
        room_wait = 0.0
        prefill_wait = 0.0
        if (fill > 1 or self.demand.is_adapter) and record.load + decodes.num_foreign + num_added > 1:
            # The same length applies to all instances. One with shorter predictions would otherwise draw the whole queue.
            lifetime = profile.expected_tokens.value * step / profile.tokens_per_step.value
            oldest = None if decodes.num_foreign else next(iter(decodes.streams), None)
            if oldest:  # The responses may be much longer than predicted.
                lifetime = max(lifetime, self.now - max(oldest.start, decodes.freed_at))
            # An adapter keeps its slot until its last response has ended, so long ones on this instance do count there.
            adapter_lifetime = max(lifetime, mean_tokens * step / profile.tokens_per_step.value)
            adapter_wait = adapter_lifetime * self._count_adapter_rounds(record)
            done = min(max(0.0, self.now - oldest.start) / lifetime, 0.5) if oldest else 0.5
            room_wait = adapter_wait + lifetime * _count_rounds(fill, done)
            prefill_wait = adapter_wait + lifetime * _count_rounds(occupancy.measure_fill(1, prompt_kv), done)
        tpot = step / tokens_per_step
        added_tpot = (step - step_before) / tokens_per_step
        queue = self._predict_queue(record)
        return Outlook(queue, room_wait, prefill_wait, step, tpot, added_tpot, busy_share, fill, num_others, mean_tokens)

    def _count_adapter_rounds(self, record: Record) -> float:
        """Return for how many responses in a row the request would wait for an adapter slot."""
        if not self.demand.is_adapter:
            return 0.0
        num_slots = record.batch.max_adapters
        if has_adapter(record, self.demand.model):  # It may have a slot already, and otherwise shares the next one.
            return max(0.0, count_adapters(record) / num_slots - 1) / 2
        # A slot is free only when the last response of its adapter has ended.
        return 2 * _count_rounds((count_adapters(record) + 1 / record.num_ranks) / num_slots)


def _count_rounds(fill: float, done: float = 0.5) -> float:
    """Return for how many responses in a row a request waits for room.

    Those that run may end together. They are half ``done``, unless even the oldest is younger, as in the waves of a burst.
    """
    return 1 - done + (fill - 1) / 2 if fill > 1 else 0.0
