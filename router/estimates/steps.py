"""Learns the speed of engines from the steps that they have timed themselves. Pure.

All instances of a model train one curve for decode steps and one for prefills, and each has a factor for how much slower it is.
An instance that has only prefilled so far thus has an estimate for decoding too.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from operator import sub

from kvferry.common.protocol.steps import StepTotals
from kvferry.router.estimates.engines import Profile, step_features
from kvferry.router.estimates.prefills import PrefillQueue
from kvferry.router.estimates.slowdown import Speed

# vLLM's lowest default for --max-num-batched-tokens. Smaller steps may only have had short prompts.
_MIN_CHUNK_TOKENS = 2048


def learn_steps(profile: Profile, speed: Speed, queue: PrefillQueue, totals: Mapping[int, StepTotals], now: float) -> None:
    """Train the estimates with the steps that an instance has run since its previous report."""
    decodes = []
    prefills = []
    for steps in _list_new(totals, speed.reported_steps):
        count = steps.num_steps
        # A first report covers the engine's whole life, and says little about how slow it is now.
        weight = count if speed.reported_steps else 1 / len(totals)
        features = step_features(steps.num_sequences / count, steps.num_context_tokens / count)
        if steps.num_generated:
            profile.tokens_per_step.add(steps.num_generated, steps.num_sequences)
        if steps.num_prompt_tokens:
            num_tokens = steps.num_prompt_tokens / count
            profile.chunk_tokens = max(profile.chunk_tokens, num_tokens, _MIN_CHUNK_TOKENS)
            seconds = steps.seconds / count
            # The sequences that such a step decodes add only their own part, because the prompt needs all weights anyway.
            decode_seconds = profile.step.predict(0.0, *features[1:3]) * speed.get_step_slowdown(now)
            prefills.append(((1.0, num_tokens, steps.num_pairs / count), max(seconds - decode_seconds, seconds / 2), weight))
        elif steps.num_sequences:
            decodes.append((features, steps.seconds / count, weight))
    speed.reported_steps = dict(totals)
    if decodes:
        speed.steps_timed_at = now
        speed.learn_steps(profile.step, decodes, now)
    if prefills:
        speed.prefills_timed_at = now
        queue.learn_prefills(profile.prefill, prefills, now)


def _list_new(totals: Mapping[int, StepTotals], earlier: Mapping[int, StepTotals]) -> Iterator[StepTotals]:
    """Yield the growth of each class. One that has shrunk belongs to an engine that has restarted, and is skipped once."""
    for key, steps in totals.items():
        before = earlier.get(key)
        if steps != before:
            new = StepTotals._make(map(sub, steps, before)) if before else steps
            if new.num_steps and new.seconds and min(new) >= 0:
                yield new
