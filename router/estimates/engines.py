"""The speed of a model's engines, and the work that each instance has. Pure."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import InitVar, dataclass, field
from operator import mul

from kvferry.common.protocol.steps import StepTotals
from kvferry.router.estimates.activity import Activity
from kvferry.router.estimates.fits import EXPIRY_SECONDS, FADE_SECONDS, MIN_SECONDS, LinearFit, Ratio, Samples
from kvferry.router.estimates.lengths import Lengths, Responses
from kvferry.router.estimates.reuse import Reuse
from kvferry.router.estimates.slowdown import RESPONSE_WEIGHT, Slowdown, Timing
from kvferry.router.estimates.stalls import Streams

__all__ = ["Backlog", "Profile", "prefill_features"]

# Engines batch prefills, so only the total time of consecutive ones is meaningful. A sample has this many, or all that were
# queued when it began: dozens of short prompts end together, and part of such a batch would seem to have taken no time.
_PREFILLS_PER_SAMPLE = 6
# An instance's utilization is measured over this many prefills, within a second and FADE_SECONDS, so that it follows bursts.
_NUM_WINDOW_PREFILLS = 10
_HANDOFF_PRIOR = 0.02, 1e-7


def step_features(num_sequences: float, num_context_tokens: float) -> tuple[float, float, float, float]:
    """Return the factors of a decode step's time. The last stands for experts, of which each further sequence adds fewer."""
    return 1.0, num_sequences, num_context_tokens, math.log(num_sequences) if num_sequences > 1 else 0.0


def prefill_features(num_tokens: float, num_uncached: float) -> tuple[float, float, float]:
    """Return the factors of the fixed cost, the cost per token and the cost per attended pair of tokens."""
    return 1.0, num_uncached, num_uncached * (num_tokens - num_uncached / 2)


class Profile:
    """What has been learnt about one model on one kind of engine. Times are in seconds.

    Attributes:
        prefill: Prefill time by :func:`prefill_features`.
        step: Time of a decode step of one data-parallel rank, by :func:`step_features`.
        tokens_per_step: What a sequence gains in a step. It exceeds 1 with speculation.
        chunk_tokens: The most prompt tokens that a step computes, or 0 if no engine has reported its steps.
        handoff: Time from the end of prefill to the first token that no hand-off report explains, by (1, tokens sent).
        has_handed_off: A response has ended after a hand-off, whether or not that was reported.
        overlap: The fraction of the shorter of prefill and transfer that the other hides, on an idle and on a busy instance.
        kv_bytes_per_token: 0 until a hand-off has been reported.
        prefill_reuse: The fraction of an expected hit that a prefill instance really has. Routing history misses evictions.
        decode_reuse: The same for a decode instance, as the size of a hand-off shows.
        grown_tokens: The output that a running stream has on average. Long responses weigh more, because they run for longer.
        expected_tokens: The predicted length of the response that holds a slot, with the same weights.
        output_steps: The tokens of recent responses after their first.
        tpots: The time per output token of recent streams.
        stall_seconds: The mean time of the prefill that a busy instance is running. Long ones weigh more.
        min_prefill_latency: The shortest time so far from dispatch to the end of a prefill.
        reuse: How likely a cached prompt is to be continued.
    """

    def __init__(self) -> None:
        self.num_requests = 0
        self.prefill = LinearFit(0.02, 6e-5, 2e-9)
        self.step = LinearFit(0.015, 1e-4, 2e-8, 1e-3)
        self.tokens_per_step = Ratio(1.0)
        self.chunk_tokens = 0.0
        self.lengths = Lengths()
        self.handoff = LinearFit(*_HANDOFF_PRIOR)
        self.handed_off_at = -math.inf
        self.has_handed_off = False
        self.overlap = Ratio(0.0), Ratio(0.0)
        self.kv_bytes_per_token = Ratio(0.0)
        self.prefill_reuse = Ratio(1.0)
        self.decode_reuse = Ratio(1.0)
        self.tokens_per_byte = Ratio(0.25)
        self.prompt_tokens = Ratio(1024.0)
        self.output_tokens = Ratio(256.0)
        self.grown_tokens = Ratio(256.0)
        self.expected_tokens = Ratio(256.0)
        self.output_steps = Samples()
        self.tpots = Samples()
        self.prefill_seconds = Ratio(0.1)
        self.stall_seconds = Ratio(0.1)
        self.min_prefill_latency = math.inf
        self.reuse = Reuse()

    @property
    def fixed_step_seconds(self) -> float:
        """The time of a step on an idle instance."""
        return self.predict_step(1, 0)

    @property
    def prompt_cost(self) -> float:
        """How many output tokens an idle instance generates in the time that a mean prompt takes without a cached prefix."""
        num_tokens = self.prompt_tokens.value
        seconds = self.prefill.predict(*self.describe_prefill(num_tokens, num_tokens))
        return seconds * self.tokens_per_step.value / self.fixed_step_seconds

    @property
    def brief_prefill_seconds(self) -> float:
        """The longest prefill that gains nothing from a hand-off, which itself takes one more step."""
        return 2 * self.fixed_step_seconds

    @property
    def window_seconds(self) -> float:
        return max(1.0, min(_NUM_WINDOW_PREFILLS * self.stall_seconds.value, FADE_SECONDS))

    def describe_prefill(self, num_tokens: float, num_uncached: float) -> tuple[float, float, float]:
        """Return the features of a whole prefill, each of whose steps has the fixed cost."""
        _, _, num_pairs = prefill_features(num_tokens, num_uncached)
        return max(1.0, num_uncached / self.chunk_tokens) if self.chunk_tokens else 1.0, num_uncached, num_pairs

    def predict_step(self, num_sequences: float, num_context_tokens: float) -> float:
        seconds: float = sum(map(mul, self.step.coefficients, step_features(num_sequences, num_context_tokens)))
        return max(seconds, MIN_SECONDS)

    def fade(self, retention: float, now: float) -> None:
        """Forget with time, however few requests there are. Hand-offs that were too slow to be chosen get another try."""
        self.lengths.fade(retention)
        for mean in (self.stall_seconds, self.output_tokens, self.expected_tokens, self.prompt_tokens, self.prefill_seconds):
            mean.fade(retention)
        if self.handoff.num_samples and now > self.handed_off_at + EXPIRY_SECONDS:
            self.handoff = LinearFit(*_HANDOFF_PRIOR)


@dataclass(slots=True)
class Backlog:
    """The unfinished work of one instance.

    Attributes:
        busy_until: When its prefill queue is expected to be empty.
        num_prefills: The flights in that queue, of this router and mirrored.
        num_decodes: The flights that decode there, or will after their prefill.
        decode_tokens: Their prompt tokens.
        num_foreign: Requests that are no flight here, when the engine's metrics were last read.
        capacity_tokens: The size of the engine's KV cache.
        total_prefill_seconds: The predicted time of all prefills that were ever sent there.
        streams: The responses of ``num_decodes``.
        used_tokens: The KV tokens of all running requests when the engine's metrics were last read, or None before that.
        num_mirrored_decodes: The other routers' part of ``num_decodes``, which has ``mirrored_tokens``.
        mirrored_prefill_seconds: The predicted time of their flights in the prefill queue.
        activity: The recent history of the prefill queue.
        num_awaiting_prefill: The part of ``num_decodes`` that is still in a prefill queue. It has ``awaiting_tokens``.
        unseen_tokens: By how much ``used_tokens`` exceeded the prompts of its flights, as by their output.
        total_separable_seconds: The part of ``total_prefill_seconds`` that was for other instances.
        total_received_seconds: The time for which the KV of all its hand-offs would have filled a typical NIC.
        mirrored_decode_at: When another router last sent it a new stream.
        num_distant: The part of ``num_awaiting_prefill`` that will start only after the present responses have ended. It has
            ``distant_tokens``.
        responses: What is expected of ``num_decodes``, without the distant part.
        sending_tokens: The prompts that it computes for other instances.
        kv_share: The KV that a prompt token took in its last report. Shared prefixes and sliding windows make it less than 1.
        adapters: The number of flights that use each adapter there.
        reported_steps: Its last report of its steps.
        num_recent_handoffs: A fading count of its prefills for others. ``num_recent_responses`` counts its other requests.
        receiving_until: When the KV of the streams that move there should have arrived.
        max_cached_tokens: The size of its prefix cache or of its store's memory, whichever is larger. Infinity is unknown.
        freed_at: When a response last left it.
    """

    busy_until: float = -math.inf
    num_prefills: int = 0
    num_decodes: int = 0
    decode_tokens: int = 0
    num_foreign: int = 0
    capacity_tokens: float = math.inf
    total_prefill_seconds: float = 0.0
    _queued_seconds: float = 0.0
    _foreign_until: float = -math.inf
    _recent_seconds: float = 0.0
    _recent_at: float = -math.inf
    _recent_window: float = 1.0
    _log_slowdown: InitVar[float] = 0.0  # This and the next keep the signature of earlier releases.
    _slowdown_at: InitVar[float] = -math.inf
    _sample_since: float = 0.0
    _sample_size: int = 0
    _sample: tuple[float, float, float] | None = (0.0, 0.0, 0.0)  # The summed features of the prefills in the current sample.
    streams: Streams = field(default_factory=Streams)
    used_tokens: float | None = None
    num_mirrored_decodes: int = 0
    mirrored_tokens: int = 0
    mirrored_prefill_seconds: float = 0.0
    activity: Activity = field(default_factory=Activity)
    _num_queued_at_sample: int = 0
    num_awaiting_prefill: int = 0
    awaiting_tokens: int = 0
    unseen_tokens: float = 0.0
    total_separable_seconds: float = 0.0
    total_received_seconds: float = 0.0
    mirrored_decode_at: float = -math.inf
    num_distant: float = 0.0
    distant_tokens: float = 0.0
    responses: Responses = field(default_factory=Responses)
    sending_tokens: int = 0
    kv_share: float = 1.0
    adapters: Counter[str] = field(default_factory=Counter)
    reported_steps: Mapping[int, StepTotals] = field(default_factory=dict)
    steps_timed_at: float = -math.inf
    prefills_timed_at: float = -math.inf
    num_recent_handoffs: float = 0.0
    num_recent_responses: float = 0.0
    _prefill_slowdown: Slowdown = field(default_factory=Slowdown)
    _step_slowdown: Slowdown = field(default_factory=Slowdown)
    receiving_until: float = -math.inf
    max_cached_tokens: float = math.inf
    freed_at: float = -math.inf
    _typical_seconds: float = 0.0  # What ``_queued_seconds`` would be without the queue scale of each prefill's prediction.
    _correction: float = 1.0  # By how much the shared curve has grown while it had a queue.
    _detached: list[tuple[float, float]] = field(default_factory=list)  # The predicted end and the time of each such prefill.

    def times_steps(self, now: float) -> bool:
        """Return whether the engine times its own decode steps. Otherwise the router times its responses."""
        return now < self.steps_timed_at + EXPIRY_SECONDS

    def times_prefills(self, now: float) -> bool:
        return now < self.prefills_timed_at + EXPIRY_SECONDS

    def note_usage(self, used_tokens: float) -> None:
        """Compare the KV that the engine has in use with the prompts of its flights."""
        self.unseen_tokens = max(0.0, used_tokens - self.decode_tokens - self.sending_tokens)
        num_running = self.decode_tokens - self.awaiting_tokens
        if used_tokens and num_running:
            self.kv_share = min(1.0, used_tokens / num_running)

    def predict_batch(self, mean_prompt_tokens: float) -> tuple[float, float]:
        """Return the requests with which a response that starts soon would share its steps, and their prompt tokens."""
        num_requests = self.num_decodes - self.num_distant + self.num_foreign
        num_tokens = self.decode_tokens - self.distant_tokens + self.num_foreign * mean_prompt_tokens
        return num_requests, num_tokens

    def add_awaiting(self, count: int, num_tokens: int, distant_fraction: float) -> None:
        """Add or remove a request that will decode here after its prefill."""
        self.num_awaiting_prefill += count
        self.awaiting_tokens += count * num_tokens
        self.num_distant += count * distant_fraction
        self.distant_tokens += count * distant_fraction * num_tokens
        if not self.num_awaiting_prefill:  # Rounding errors must not outlast the queue.
            self.num_distant = 0.0
            self.distant_tokens = 0.0

    def get_slowdown(self, now: float) -> float:
        """Return its prefill time relative to the other instances of the model."""
        return self._prefill_slowdown.get(now)

    def get_step_slowdown(self, now: float) -> float:
        """Return the same for its decode steps."""
        return self._step_slowdown.get(now)

    def learn_prefills(self, fit: LinearFit, timings: Sequence[Timing], now: float) -> None:
        """Train the estimates, and correct the predictions of the prefills that are queued."""
        earlier = self.get_queue_scale(now)
        before = sum(count * fit.predict(*features) for features, _, count in timings)
        self._prefill_slowdown.learn(fit, timings, now)
        after = sum(count * fit.predict(*features) for features, _, count in timings)
        if self.busy_until <= now and not self.num_prefills:
            return
        if before > 0 and after > 0:
            self._correction *= after / before
        growth = self.get_queue_scale(now) / earlier - 1
        self.busy_until += growth * max(0.0, self.busy_until - now)
        self._foreign_until += growth * self.get_foreign_seconds(now)
        if not self.num_prefills:
            self._correction = 1.0

    def get_queue_scale(self, now: float) -> float:
        """Return a factor that grows as much as the predictions of queued prefills do."""
        return self._correction * self.get_slowdown(now)

    def learn_steps(self, fit: LinearFit, timings: Sequence[Timing], now: float) -> None:
        self._step_slowdown.learn(fit, timings, now)

    def get_recent_prefill_seconds(self, window: float, now: float) -> float:
        """Return the prefill time that it received within about the last ``window`` seconds."""
        return self._recent_seconds * math.exp((self._recent_at - now) / window)

    def has_prefill_since(self, since: float) -> bool:
        """Return whether a prefill that it may still have was sent there at this time or later."""
        return self._recent_at >= since and (self.num_prefills > 0 or self.busy_until > since)

    def get_utilization(self, now: float) -> float:
        """Return the fraction of the recent time for which it has received prefills, at most 1."""
        share = self._recent_seconds * math.exp((self._recent_at - now) / self._recent_window) / self._recent_window
        return min(share, 1.0)

    def add_prefill(self, seconds: float, window: float, now: float) -> None:
        if not self.num_prefills:
            self._sample_since = now
            self._queued_seconds = 0.0
            self._typical_seconds = 0.0
        self.num_prefills += 1
        self._queued_seconds += seconds
        self._typical_seconds += seconds / self.get_queue_scale(now)
        self.total_prefill_seconds += seconds
        self.activity.add_prefill(max(0.0, self.busy_until - now), now)
        self.busy_until = max(self.busy_until, now) + seconds
        self._recent_seconds = self.get_recent_prefill_seconds(window, now) + seconds
        self._recent_at = now
        self._recent_window = window

    def remove_prefill(self, seconds: float, now: float, *, is_complete: bool, slowdown: float = 1.0) -> None:
        """Remove a prefill that was predicted at the queue scale ``slowdown``. If it completed, the next starts now."""
        self.num_prefills -= 1
        self._queued_seconds -= seconds
        self._typical_seconds -= seconds / slowdown
        if not is_complete:
            self._recent_seconds = max(0.0, self._recent_seconds - seconds)
        # Detached prefills that were queued behind this one have made no progress meanwhile.
        detached_seconds = sum(min(length, end - now) for end, length in self._detached if end > now)
        self._foreign_until = max(self._foreign_until, now + detached_seconds)
        restarted = self._foreign_until + self._typical_seconds * self.get_queue_scale(now)
        if not self.num_prefills:
            self._correction = 1.0
        self.busy_until = restarted if is_complete else min(self.busy_until, restarted)
        self._update_activity(now)

    def lengthen_prefill(self, seconds: float, slowdown: float, now: float, *, is_detached: bool) -> None:
        """Add to the predicted time of a prefill that has not started."""
        self.total_prefill_seconds += seconds
        self.busy_until = max(self.busy_until, now) + seconds
        if is_detached:
            self._foreign_until = max(self._foreign_until, now) + seconds
        else:
            self._queued_seconds += seconds
            self._typical_seconds += seconds / slowdown

    def detach_prefill(self, seconds: float, now: float) -> None:
        """Let a prefill whose end will not be reported leave the queue at its predicted time."""
        self.num_prefills -= 1
        self._queued_seconds -= seconds
        self._typical_seconds -= seconds / self.get_queue_scale(now)
        self._foreign_until = max(now, self._foreign_until) + seconds
        self._detached = [(end, length) for end, length in self._detached if end > now]
        self._detached.append((self.busy_until, seconds))
        self._update_activity(now)

    def cancel_detached(self, seconds: float, now: float) -> None:
        """Remove what is left of a detached prefill whose request has ended."""
        seconds_left = seconds
        while seconds_left > 0 and self._detached:  # The last ones end that much sooner, whichever request it was.
            end, length = self._detached.pop()
            if length > seconds_left:
                self._detached.append((end - seconds_left, length - seconds_left))
            seconds_left -= length
        seconds = min(seconds, self.get_foreign_seconds(now))
        self._foreign_until -= seconds
        self.busy_until -= seconds
        self._update_activity(now)

    def get_foreign_seconds(self, now: float) -> float:
        """Return what is left of the prefills whose end this router will not see."""
        return max(0.0, self._foreign_until - now)

    def get_mirrored_seconds(self, now: float) -> float:
        """Return what is left of the prefills that other routers have reported."""
        if not self.num_prefills or self._queued_seconds <= 0:
            return 0.0
        seconds = max(0.0, self.busy_until - now - self.get_foreign_seconds(now))
        return seconds * self.mirrored_prefill_seconds / self._queued_seconds

    def set_foreign_prefills(self, seconds: float, now: float) -> None:
        """Replace the prefill time that requests from elsewhere add to the queue."""
        self.busy_until = max(now, self.busy_until - max(0.0, self._foreign_until - now)) + seconds
        self._foreign_until = now + seconds
        self._update_activity(now)

    def _update_activity(self, now: float) -> None:
        if not self.num_prefills:  # Otherwise it is busy until the last one ends, whatever was predicted.
            self.activity.update(self.busy_until, now)

    def spoil_sample(self) -> None:
        """Report that one of several prefills was aborted. Another may be half done, so no sample can start until one ends."""
        self._sample = None
        self._sample_size += 1

    def learn(self, fit: LinearFit, features: tuple[float, float, float] | None, now: float) -> None:
        """Train ``fit`` with the prefill that was just removed. Pass None if its time does not reflect the engine's speed."""
        total = self._sample
        total = self._sample = total and features and (total[0] + features[0], total[1] + features[1], total[2] + features[2])
        self._sample_size += 1
        num_needed = max(min(_PREFILLS_PER_SAMPLE, fit.num_samples), self._num_queued_at_sample)
        if self.num_prefills and self._sample_size < num_needed:
            return
        if total and now > self._sample_since and not self.times_prefills(now):
            self.learn_prefills(fit, [(total, now - self._sample_since, RESPONSE_WEIGHT)], now)
        self._sample = (0.0, 0.0, 0.0)
        self._sample_size = 0
        self._num_queued_at_sample = self.num_prefills
        self._sample_since = now
