"""Trains a model's estimates with the sizes and timings of one flight. Pure."""

from __future__ import annotations

from kvferry.router.estimates.engines import step_features
from kvferry.router.estimates.slowdown import RESPONSE_WEIGHT
from kvferry.router.scheduling.demand import MIN_HIT_RATIO
from kvferry.router.scheduling.forecast import Forecast, Prediction
from kvferry.router.scheduling.occupancy import measure_occupancy


class Training:
    """Compares what happens to a request with its prediction.

    Attributes:
        num_sent: The prompt tokens whose KV its hand-off is expected to carry.
        has_queued: It has waited on the receiver of its hand-off, whose delay then says nothing about hand-offs.
        tail_seconds: The time from the end of its prefill to the end of its hand-off.
    """

    def __init__(self, forecast: Forecast, prediction: Prediction) -> None:
        self.num_sent = forecast.count_sent(prediction.decode)
        self.has_queued = False
        self.tail_seconds = 0.0
        self._demand = forecast.demand
        self._profile = forecast.profile
        self._num_tokens = forecast.num_tokens
        self._expected_tokens = forecast.response.num_tokens
        self._plan = prediction.plan
        self._decode = prediction.decode
        self._is_local = prediction.plan.record is prediction.decode
        self._decode_hit = forecast.get_hit_ratio(prediction.decode)
        self._number = 0  # Among the requests of its profile.
        self._batch_at_start = 0.0, 0.0, 0.0

    def learn_request(self, queued_seconds: float) -> None:
        profile = self._profile
        profile.num_requests += 1
        self._number = profile.num_requests
        profile.stall_seconds.add(queued_seconds**2, queued_seconds)
        profile.expected_tokens.add(self._expected_tokens**2, self._expected_tokens)
        profile.prompt_tokens.add(self._num_tokens)
        profile.prefill_seconds.add(self._plan.compute)

    def retract_stall(self, queued_seconds: float) -> None:
        self._profile.stall_seconds.retract(queued_seconds**2, queued_seconds, self._profile.num_requests - self._number)

    def learn_prompt(self, prompt_tokens: int, cached_tokens: int | None) -> tuple[float, float, float] | None:
        """Apply the engine's counts. Return the prefill's features, or None if its time does not reflect the engine's speed."""
        plan = self._plan
        num_tokens = prompt_tokens or self._num_tokens
        if prompt_tokens:
            self._profile.tokens_per_byte.add(prompt_tokens, self._demand.prompt_bytes)
        if cached_tokens is not None:
            hit = self._demand.hit_ratios.get(plan.record.instance.name, 0.0) * num_tokens
            self._profile.prefill_reuse.add(min(cached_tokens, hit), hit)
        is_local_hit = self._is_local and self._decode_hit >= MIN_HIT_RATIO
        is_guess = cached_tokens is None and (is_local_hit or bool(self._demand.sibling_prefill))
        if is_guess or plan.fetch > 0.1 * plan.compute:
            return None
        expected = plan.uncached_tokens * num_tokens / self._num_tokens
        num_computed = expected if cached_tokens is None else max(1, num_tokens - cached_tokens)
        return self._profile.describe_prefill(num_tokens, num_computed)

    def learn_transfer(self, num_tokens: int, num_bytes: int, seconds: float, tail_seconds: float) -> None:
        hideable = min(seconds, self._plan.compute)
        self._profile.overlap[self._plan.queue > 0].add(min(max(0.0, seconds - tail_seconds), hideable), hideable)
        size = self._profile.kv_bytes_per_token
        is_underestimated = num_bytes > 2 * size.value * num_tokens  # As after hits that were not expected.
        # A hand-off without a hit trains the KV size per token. The others train how much of a hit is real.
        if self._decode_hit < MIN_HIT_RATIO or is_underestimated:
            trusts_hit = size.value or self._demand.prompt_tokens  # Without token IDs, the hit is only the history's guess.
            size.add(num_bytes, num_tokens * self.num_sent / self._num_tokens if trusts_hit else num_tokens)
        else:
            expected = self._decode_hit * num_tokens
            self._profile.decode_reuse.add(min(max(0.0, num_tokens - num_bytes / size.value), expected), expected)

    def note_batch(self, now: float) -> None:
        """Remember the batch in which the response starts."""
        if not self._decode.backlog.speed.times_steps(now):
            self._batch_at_start = self._measure_batch()

    def learn_response(self, output_tokens: float, prefilled_at: float | None, first_token_at: float | None, now: float) -> None:
        """Apply a complete response with ``output_tokens`` in each sample. A time is None if it was not reported."""
        profile = self._profile
        if not 0 < self._demand.max_output_tokens <= max(1, self._demand.min_output_tokens):
            profile.lengths.add(self._demand.max_output_tokens, output_tokens)
        profile.output_tokens.add(output_tokens)
        profile.grown_tokens.add(output_tokens**2 / 2, output_tokens)
        profile.output_steps.add(output_tokens - 1)
        if first_token_at is not None and output_tokens > 1:
            profile.tpots.add((now - first_token_at) / (output_tokens - 1))
        if prefilled_at is None:
            return
        if first_token_at is None:
            first_token_at = prefilled_at + self.tail_seconds
        elif not (self._is_local or self.has_queued):
            profile.handoff.add((1.0, self.num_sent), first_token_at - prefilled_at - self.tail_seconds)
            profile.handed_off_at = now
        if output_tokens > 1 and self._batch_at_start[0] and not self._decode.backlog.speed.times_steps(now):
            self._learn_steps(now - first_token_at, (output_tokens - 1) / profile.tokens_per_step.value, now)

    def _measure_batch(self) -> tuple[float, float, float]:
        """Return the sequences and the context of one rank of the decode instance, and all its prefill time so far."""
        occupancy = measure_occupancy(self._decode, self._profile)
        num_batches = self._decode.num_ranks * max(1.0, occupancy.measure_fill())
        num_sequences = occupancy.num_sequences / num_batches
        return num_sequences, occupancy.context_tokens / num_batches, self._decode.backlog.prefills.total_prefill_seconds

    def _learn_steps(self, seconds: float, num_steps: float, now: float) -> None:
        """Infer the step time of an engine that does not report it from the duration of the response."""
        before = self._batch_at_start
        after = self._measure_batch()
        stalled = max(0.0, after[2] - before[2])
        if stalled < seconds / 2:
            features = step_features((before[0] + after[0]) / 2, (before[1] + after[1]) / 2)
            timing = features, (seconds - stalled) / num_steps, RESPONSE_WEIGHT
            self._decode.backlog.speed.learn_steps(self._profile.step, [timing], now)
