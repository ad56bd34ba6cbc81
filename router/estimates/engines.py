"""The speed of a model's engines, and the work that each instance has. Pure."""

from __future__ import annotations

import math
from operator import mul

from kvferry.router.estimates.decodes import DecodeLoad, Handoffs, KvUsage
from kvferry.router.estimates.fits import EXPIRY_SECONDS, FADE_SECONDS, MIN_SECONDS, LinearFit, Ratio, Samples
from kvferry.router.estimates.lengths import Lengths
from kvferry.router.estimates.prefills import PrefillQueue
from kvferry.router.estimates.reuse import Reuse
from kvferry.router.estimates.slowdown import Speed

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


class Backlog:
    """The unfinished work of one instance, and its speed. Code that reads one part takes only that part."""

    __slots__ = ("decodes", "handoffs", "kv", "prefills", "speed")
    speed: Speed
    prefills: PrefillQueue
    decodes: DecodeLoad
    kv: KvUsage
    handoffs: Handoffs

    def __init__(self) -> None:
        self.speed = Speed()
        self.prefills = PrefillQueue(self.speed)
        self.decodes = DecodeLoad()
        self.kv = KvUsage()
        self.handoffs = Handoffs()

    @property
    def prompt_kv_tokens(self) -> float:
        """The KV that the prompts of all its responses need, whether they run or wait."""
        return self.kv.kv_share * self.decodes.unique_fraction * self.decodes.decode_tokens

    def note_usage(self, used_tokens: float) -> None:
        """Compare the KV that the engine has in use with the prompts of its flights."""
        kv = self.kv
        decodes = self.decodes
        kv.unseen_tokens = max(0.0, used_tokens - decodes.unique_fraction * decodes.decode_tokens - kv.sending_tokens)
        num_running = decodes.unique_fraction * (decodes.decode_tokens - decodes.awaiting_tokens)
        if used_tokens and num_running:
            kv.kv_share = min(1.0, used_tokens / num_running)
